"""The kinds of problems with full backups."""

from __future__ import annotations

from cfs.core.times import MINUTE_S
from cfs.fs.root.runtime.problems import INFO, WARNING, Kind

BACKUP_STALE = Kind(
    name="backup_stale",
    severity=WARNING,
    fact="the last good backup is too old",
    action="see cfs backup status, then run cfs backup create",
)
BACKUP_FAILED = Kind(
    name="backup_failed",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="the last backup failed or is damaged",
    action="see the error in cfs backup status",
)
BACKUP_DAMAGED = Kind(
    name="backup_damaged",
    severity=WARNING,
    fact="a backup is damaged or lost, which can stop pruning",
    action="see cfs backup status; take a new backup, then remove the damaged one",
)
BACKUP_RESTORING = Kind(
    name="backup_restoring",
    severity=INFO,
    fact="the file system is read-only while a backup is restored",
    action="if cfs backup restore has stopped, run it again",
)
