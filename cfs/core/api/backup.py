"""Messages between the cluster and a process that writes or restores a full backup.

The root leader hands out keys, snapshots and leases. Records and file data never pass through it.
Times are wall-clock milliseconds.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

import msgspec

from cfs.core.ids import volume_of_key
from cfs.core.levels import RESTORE_HOLD, Since

BACKUP_LEVEL = 4
LEASE_S = 15.0
"""How long a backup destination stays reserved for a process that has stopped responding."""
VERIFY_EVERY_S = 7 * 86_400
"""The default interval at which the backups of a schedule are read back."""

Records = tuple[tuple[bytes, bytes], ...]


class ReadRecords(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard for the next records of a local snapshot. Raises ESTALE if it is deleted."""

    READ_ONLY: ClassVar[bool] = True
    shard: int
    snapshot: int
    base: int = 0
    """The epoch of an earlier local snapshot, to get only the differences; 0 gets everything."""
    after: bytes = b""
    data_bytes: int
    """The reply ends once its extents refer to this much file data."""


class RecordPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Records of a snapshot in key order. An empty value means that the record does not exist."""

    records: Records
    inline: dict[bytes, bytes]
    """The ciphertext of the inline chunks that these records use, by `inline_key`."""
    data_bytes: int
    more: bool


def inline_key(chunk_id: bytes, key_version: int) -> bytes:
    """Return the key of a chunk in `RecordPage.inline`. Volumes can share a chunk id."""
    volume = volume_of_key(key_version)
    return chunk_id + volume.to_bytes(2, "big") if volume else chunk_id


class LoadRecords(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="load"):
    """Add records from a backup to a shard that is being restored. Raises Refused, Condemned."""

    LEVEL: ClassVar[int] = BACKUP_LEVEL
    shard: int
    records: Records
    fence: Annotated[int, Since(RESTORE_HOLD)] = 0
    """`RestoreState.fence`."""


class Target(msgspec.Struct, frozen=True, array_like=True):
    """A backup destination: an absolute path, or an S3 URL with its endpoint."""

    location: str
    endpoint: str = ""


class Expected(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's record of a destination, to be compared with its contents."""

    newest: int = 0
    """The number of the last backup that the cluster has completed there."""
    damaged: dict[int, str] = {}
    """The faults of the backups that were found damaged or lost, by their numbers."""
    restored: bool = False
    """Whether the cluster is on hold after a restore, so the destination may be ahead of it."""
    may_be_behind: bool = False
    """Whether it is `restored` only in that its metadata mirror may have later changes."""


class GetBackupKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the keys that open this cluster's backups, and for its volume keys."""

    target: Target | None = None


class BackupKeys(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The keys that a backup needs. The master key itself never leaves the metadata nodes."""

    master: str
    """The fingerprint of the current master key."""
    manifest_keys: dict[str, bytes]
    """The keys of backup manifests, by the fingerprint of the master key they derive from."""
    volume_keys: dict[int, bytes]
    expected: Expected = msgspec.field(default_factory=Expected)
    """The cluster's knowledge of the request's `target`."""


class LeaseTarget(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Reserve a backup destination for `LEASE_S`. Raises Refused while another run has it."""

    READ_ONLY: ClassVar[bool] = True
    target: Target
    run: bytes


class TargetState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's state for one backup destination."""

    snapshots: dict[str, int]
    """The epochs of the snapshots that were taken for the destination, by name."""
    damaged_ms: int
    """When damage was last found there. Nothing that was written earlier may be reused."""
    now_ms: int


class FileSystemSettings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The root group's settings that belong to the file system, in their stored formats."""

    records: Records = ()
    """Volumes, quotas, snapshot schedules and the trash retention."""
    secrets: dict[str, bytes] = {}
    """The S3, NFS and SMB tables, the chunking seed and, from level 8, the tier's pins."""


class BeginBackup(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Take the snapshot for a backup, and delete the destination's snapshots other than `base`."""

    target: Target
    run: bytes
    base: str


class BackupPoint(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The point in time that a backup captures."""

    snapshot: str
    taken_ms: int
    settings: FileSystemSettings
    shard_count: int = 0
    """The number of shards, which the caller's cluster map may not show yet."""


class Completed(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A backup whose manifest is durable."""

    number: int
    snapshot: str
    taken_ms: int
    master: str


class ReportBackup(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Record the outcome of a backup, verification or prune. Unknown destinations are ignored."""

    target: Target
    run: bytes = b""
    """The run whose lease ends."""
    completed: Completed | None = None
    error: str = ""
    damaged: bool = False
    max_age_s: int = 0
    retained: tuple[int, ...] = ()
    """The numbers of the backups that are left after a prune."""
    findings: dict[int, str] = {}
    """The faults of damaged or lost backups. Older leaders use `error` and `damaged` instead."""
    cleared: tuple[int, ...] = ()
    """The backups that were read and found intact, or that were deleted."""
    verified: bool = False
    """Whether all the data of the newest backup was read."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Make an empty cluster read-only and give it a backup's volume keys, or resume doing so."""

    backup: str
    """A description that identifies the backup."""
    volume_keys: dict[int, bytes]


class RestoreState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The point from which a restore continues."""

    versions: dict[int, int]
    """The version of each volume key in this cluster, by its version in the backup."""
    cursor: bytes
    fence: int = 0
    """From level 6, the number that tells this restore's requests from those of an aborted one."""


class AdvanceRestore(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Apply settings from a backup and save the restore's cursor; `finish` allows writes."""

    backup: str
    cursor: bytes
    settings: FileSystemSettings | None = None
    finish: bool = False
    fence: int = 0
    failed: bool = False
    """Whether the restore has stopped at damage, so that another restore may replace it."""
