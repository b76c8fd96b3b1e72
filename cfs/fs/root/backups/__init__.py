"""The root leader's part in backups and restores; `cfs.fs.backup` does the copying.

catalog    the stored destinations, schedules and keys, and the problems that they imply
checks     the stored damage and verifications of backups
service    hands out keys, leases and snapshots, and records outcomes
scheduler  runs scheduled backups as jobs
verifying  runs scheduled verifications as jobs
hold       reports and releases the hold after a metadata restore
restores   prepares an empty cluster for a restore, and applies the backup's settings
"""
