"""Administrative commands for backups and restores."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.backup import BACKUP_LEVEL, VERIFY_EVERY_S


class BackupDestination(msgspec.Struct, frozen=True, kw_only=True):
    """A backup destination. `number` and `taken_ms` describe its last good backup, or are 0."""

    location: str
    endpoint: str
    number: int
    taken_ms: int
    max_age_s: int
    stale: bool
    running: bool
    error: str
    every_s: int
    keep: dict[str, int]
    needs_old_key: dict[str, tuple[int, int]]
    """The first and last backup under each former master key, by its fingerprint."""
    damaged: dict[str, str] = {}
    """The faults of the damaged and lost backups, by their numbers."""
    verified_ms: int = 0
    verify_every_s: int = 0


class BackupDestinations(msgspec.Struct, frozen=True, kw_only=True):
    """All backup destinations, and the description of a backup that is being restored."""

    destinations: tuple[BackupDestination, ...]
    restoring: str


class BackupStatus(Request[BackupDestinations], frozen=True, kw_only=True):
    """List the backup destinations."""

    RULES = Rules("backup_status", role="viewer", audited=False)


class BackupSchedule(Request[Done], frozen=True, kw_only=True):
    """Set a destination's backup schedule, or without `every_s` remove it. Raises Refused."""

    RULES = Rules("backup_schedule", level=BACKUP_LEVEL, feature="cfs backup")

    location: str
    endpoint: str = ""
    every_s: int = 0
    keep: dict[str, int] = {}
    full_every_s: int = 0
    max_age_s: int = 0
    rate: int = 0
    region: str = "us-east-1"
    key_id: str = ""
    secret: str = ""
    token: str = ""
    ca_certificate: str = ""
    verify_every_s: int = VERIFY_EVERY_S
    """The interval of verifications, which need feature level 6; 0 disables them."""


class BackupForget(Request[Done], frozen=True, kw_only=True):
    """Remove a backup destination's record and snapshot. Raises NotFound, Refused."""

    RULES = Rules("backup_forget", level=BACKUP_LEVEL, feature="cfs backup")

    location: str
    endpoint: str = ""


class Released(msgspec.Struct, frozen=True, kw_only=True):
    """Whether there was a hold to release."""

    released: bool


class RestoreRelease(Request[Released], frozen=True, kw_only=True):
    """End the hold on replication and deletions that a metadata restore has left."""

    RULES = Rules("restore_release")


class Generation(msgspec.Struct, frozen=True, kw_only=True):
    """The number of a metadata backup that has begun."""

    generation: int


class MetadataBackupBegin(Request[Generation], frozen=True, kw_only=True):
    """Keep the data that background rewrites replace from now on."""

    RULES = Rules("metadata_backup_begin", level=levels.CHECKED_BACKUPS)


class MetadataBackupEnd(Request[Done], frozen=True, kw_only=True):
    """Report a durable metadata backup, which frees the data that only earlier ones need."""

    RULES = Rules("metadata_backup_end", level=levels.CHECKED_BACKUPS)

    generation: int


class MetadataBackupForget(Request[Done], frozen=True, kw_only=True):
    """Keep no data for metadata backups, until the next one begins."""

    RULES = Rules("metadata_backup_forget")


class Aborted(msgspec.Struct, frozen=True, kw_only=True):
    """Whether there was a restore to abort, and whether the request must be repeated."""

    found: bool
    more: bool = False


class RestoreAbort(Request[Aborted], frozen=True, kw_only=True):
    """Remove some more of an unfinished restore of the whole file system. Raises Refused."""

    RULES = Rules("restore_abort", level=levels.RESTORE_HOLD, feature="aborting a restore")

    only_failed: bool = False
    """Whether to leave a restore alone unless it has stopped at damage."""
