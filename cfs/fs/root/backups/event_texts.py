"""The events of restores of full backups."""

from __future__ import annotations

from cfs.core.root.event_texts import Wording

BACKUP_RESTORED = Wording("backup_restored", "backup", "{} was restored")
RESTORE_ABORTED = Wording("restore_aborted", "backup", "the restore of {} was aborted")
