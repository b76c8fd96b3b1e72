"""Administrative commands for snapshots and the trash."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.ids import ROOT_INO


class SnapshotCreated(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to a snapshot creation request: the new snapshot's number and time."""

    epoch: int
    created_ms: int
    local: bool = False


class SnapshotCreate(Request[SnapshotCreated], frozen=True, kw_only=True):
    """Take a snapshot. Raises Refused when the name is taken, or there are too many."""

    RULES = Rules("snapshot_create", role="operator")

    name: str
    scope: int = ROOT_INO
    """The inode number of the directory to snapshot, which decides the snapshot's volume."""
    path: str = "/"
    """The directory's path from the root of the file system."""
    local: bool = False
    """Whether the snapshot stays at this site instead of being replicated.

    At a secondary every new snapshot is local.
    """


class SnapshotDelete(Request[Done], frozen=True, kw_only=True):
    """Delete a snapshot. Raises NotFound, and Refused while it is being taken or read."""

    RULES = Rules("snapshot_delete")

    name: str


class VolumeSnapshotDelete(Request[Done], frozen=True, kw_only=True):
    """Like `SnapshotDelete`, for a volume other than the default one.

    An older leader would ignore a new field, and delete the default volume's snapshot.
    """

    RULES = Rules("volume_snapshot_delete", level=levels.VOLUMES, feature="a volume")

    volume: str
    name: str


def snapshot_deletion(name: str, volume: str) -> Request[Done]:
    """Return the request that deletes a snapshot of any volume."""
    if volume == DEFAULT_NAME:
        return SnapshotDelete(name=name)
    return VolumeSnapshotDelete(volume=volume, name=name)


class ScheduleReply(msgspec.Struct, frozen=True, kw_only=True):
    """The number of scheduled snapshots to keep per period, such as hourly or daily."""

    keep: dict[str, int]
    local: bool = False
    local_remains: bool = False
    """Whether the directory also has a site-local snapshot schedule, which was not changed.

    Reported when a replicated schedule is set or removed.
    """


class SnapshotSchedule(Request[ScheduleReply], frozen=True, kw_only=True):
    """Set a directory's snapshot schedule. Raises Refused if there are too many schedules."""

    RULES = Rules("snapshot_schedule")

    scope: int = ROOT_INO
    path: str = "/"
    keep: dict[str, int]
    """Snapshots to keep per period (`hourly`, `daily`, ...); empty removes the schedule."""
    local: bool = False
    """Whether the scheduled snapshots stay at this site; see `SnapshotCreate.local`."""


class Schedule(msgspec.Struct, frozen=True, kw_only=True):
    """The snapshot schedule of a directory."""

    scope: int
    path: str
    keep: dict[str, int]
    local: bool = False
    volume: str = DEFAULT_NAME


class Schedules(msgspec.Struct, frozen=True, kw_only=True):
    """All snapshot schedules."""

    schedules: tuple[Schedule, ...]


class ScheduleList(Request[Schedules], frozen=True, kw_only=True):
    """List the snapshot schedules."""

    RULES = Rules("schedule_list", role="operator", audited=False)


class TrashRetention(msgspec.Struct, frozen=True, kw_only=True):
    """The trash retention time in seconds; 0 means that the trash is disabled."""

    keep_s: int


class TrashKeep(Request[TrashRetention], frozen=True, kw_only=True):
    """Set the trash retention time, or only return it if `keep_s` is None."""

    RULES = Rules("trash_keep", primary_only=True)

    keep_s: int | None = None

    @property
    def rules(self) -> Rules:
        return (
            self.RULES._replace(role="operator", audited=False)
            if self.keep_s is None
            else self.RULES
        )
