"""Administrative commands for full backups."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.backup import BACKUP_LEVEL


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


class BackupForget(Request[Done], frozen=True, kw_only=True):
    """Remove a backup destination's record and snapshot. Raises NotFound, Refused."""

    RULES = Rules("backup_forget", level=BACKUP_LEVEL, feature="cfs backup")

    location: str
    endpoint: str = ""
