"""The root leader's part in backups and restores; `cfs.fs.backup` does the copying.

features      declares this package to the runtime
catalog       the stored destinations, schedules and keys, and the problems that they imply
checks        the stored damage and verifications of backups
service       hands out keys, leases and snapshots, and records outcomes
scheduler     runs scheduled backups as jobs
destinations  opens the destination of a schedule, and finds the jobs that use it
verifying     runs scheduled verifications as jobs
restores      prepares an empty cluster for a restore, and applies the backup's settings
kinds         the kinds of this package's problems in `cfs status`
event_texts   the wording of this package's events
"""
