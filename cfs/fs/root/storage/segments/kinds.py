"""The kinds of problems with the segments of a metadata backup or restore."""

from __future__ import annotations

from cfs.core.times import DAY_S, HOUR_S
from cfs.fs.root.runtime.problems import WARNING, Kind

BACKUP_KEEPS_SPACE = Kind(
    name="backup_keeps_space",
    severity=WARNING,
    after_s=DAY_S,
    fact="space is not freed, because the last metadata backup needs the old data",
    action="run cfs admin backup, or cfs admin forget-backup",
)
RESTORE_UNFINISHED = Kind(
    name="restore_unfinished",
    severity=WARNING,
    after_s=HOUR_S,
    fact="after a metadata restore, some files are unreadable until their data is located",
    action="start all storage nodes, and follow the progress with cfs admin jobs",
)
RESTORE_LOSSES = Kind(
    name="restore_losses",
    severity=WARNING,
    after_s=0,
    fact="restored metadata refers to data that is permanently lost",
    action="list the affected files with cfs admin scrub --deep",
)
