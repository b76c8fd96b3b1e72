"""The root leader's part in full backups; `cfs.fs.backup` does the copying.

catalog    the stored destinations, schedules and keys, and the problems that they imply
service    hands out keys, leases and snapshots, and records outcomes
scheduler  runs scheduled backups as jobs
restores   prepares an empty cluster for a restore, and applies the backup's settings
"""
