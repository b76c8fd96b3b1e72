"""Messages that tell the runs of a node apart, and show how far its disks have got (level 8).

An *incarnation* is one run of a node's process. An *opening* is one use of a disk by such a run.
Both have random ids, so a copy of a machine diverges from the original as soon as either starts.
A disk that is closed in order ends its history with the opening's *closure*.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.levels import INCARNATIONS

ID_BYTES = 8


class DiskMark(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A point in the history of a storage disk."""

    LEVEL: ClassVar[int] = INCARNATIONS

    disk_id: bytes
    opening: bytes
    position: int
    """The synced end of the fragment log. It only rises."""


class Incarnation(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A node's process and the state of its disks."""

    LEVEL: ClassVar[int] = INCARNATIONS

    process: bytes
    address: tuple[str, int]
    """The address in the node's own configuration."""
    disks: tuple[DiskMark, ...] = ()


class Stamp(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """How far the root group had got when its leader answered a heartbeat."""

    leadership: bytes
    """A random id of that leader's term, because a reverted group uses its terms again."""
    epoch: int
    index: int
    term: int = 0
    """The term of the entry at `index`."""


class IncarnationReport(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The part of a heartbeat that describes its sender."""

    incarnation: Incarnation
    number: int
    """Counts the heartbeats of the process."""
    earlier: tuple[DiskMark, ...] = ()
    """Where the disks' earlier openings ended; sent until the leader has recorded the new ones."""
    copy_at: str = ""
    """The address of a copy of the node that has called this process."""
    seen: Stamp | None = None
    """The stamp of the last reply."""


class CheckNode(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a node which process it is, and whether it knows the calling node."""

    caller: int
    process: bytes = b""
    moves_to: str = ""
    """With `process`, describes a caller that looks for itself at its former address."""


class NodeCheck(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to `CheckNode`."""

    node_id: int
    process: bytes
    epoch: int
    knows_caller: bool
    """Whether the caller is in the node's cluster map of that epoch."""
    committed: dict[int, int] = {}
    """The commit index of each Raft group that has a replica here."""


def gone_back(known: Incarnation, report: IncarnationReport) -> list[bytes]:
    """Return the ids of the reported disks whose history does not include their known marks."""
    disks = report.incarnation.disks
    present = {mark.disk_id for mark in disks}
    ends = {(mark.disk_id, mark.opening): mark.position for mark in (*report.earlier, *disks)}
    return [
        mark.disk_id
        for mark in known.disks
        if mark.disk_id in present and ends.get((mark.disk_id, mark.opening), -1) < mark.position
    ]


def closure_of(opening: bytes) -> bytes:
    """Return the id of the history entry which says that an opening took no further writes."""
    return opening + b"\0"


def left_open(known: Incarnation, report: IncarnationReport) -> list[bytes]:
    """Return the ids of the reported disks that were reopened without closing their known opening.

    Such a disk looks the same after a crash as a copy of it that lacks the last writes.
    """
    new = report.incarnation
    current = {mark.disk_id: mark.opening for mark in new.disks}
    ends = {(mark.disk_id, mark.opening): mark.position for mark in (*report.earlier, *new.disks)}
    reopened = [
        (mark.disk_id, mark.opening)
        for mark in known.disks
        if mark.disk_id in current
        # A running process begins its first opening when the feature level is raised.
        and (known.process != new.process or mark.opening not in (b"", current[mark.disk_id]))
    ]
    return [
        disk_id
        for disk_id, opening in reopened
        # A copy that was made during the shutdown can have the closure, and a shorter log.
        if ends.get((disk_id, closure_of(opening)), -1) < ends.get((disk_id, opening), 0)
    ]
