"""Decides whether a copy of a mirror has every change that its node has acknowledged.

A node that goes on without a copy marks it if its disk allows that, and otherwise only leaves it
out of the frames of the other copies. So a copy cannot speak for itself: the proof needs the end of
every copy that might have outlived it. A node that loses all its copies can tell none of them. So
the proof needs `QUORUM` copies that are marked as current, and a node which may have left that many
behind acknowledges no change until it has a copy again, or has left a note that it has none.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from cfs.core.mirror.lineage import Tail

Position = tuple[int, int]
QUORUM = 2
"""The number of disks whose copies must agree on the last change."""


class Witness(NamedTuple):
    """The last valid frame of a copy."""

    path: str
    disk: str
    copy_id: bytes
    position: Position
    recent: Position
    """The position of a frame that is old enough to have been awaited in every copy."""
    time_s: int
    copies: tuple[bytes, ...]
    is_complete: bool
    is_marked_current: bool
    tail: Tail


class Unreadable(NamedTuple):
    """A copy without a valid frame. The id and the time are None if its header is damaged."""

    path: str
    copy_id: bytes | None
    created_s: int | None


class Evidence(NamedTuple):
    """All that is known about the copies of one process."""

    witnesses: Sequence[Witness]
    unreadable: Sequence[Unreadable]
    lost_disks: Sequence[str]


def is_outdated(copy: Witness, witnesses: Sequence[Witness]) -> bool:
    """Return whether the node is known to have gone on without a copy."""
    later = (other for other in witnesses if other.position > copy.position)
    return not copy.is_marked_current or any(copy.copy_id not in other.copies for other in later)


def doubts(copy: Witness, evidence: Evidence) -> Iterator[str]:
    """Yield the reasons why a copy that is not outdated may lack changes; none is a proof."""
    for disk in evidence.lost_disks:
        yield f"the lost disk {disk} may have had later changes"
    for file in evidence.unreadable:
        if file.created_s is None or file.created_s > copy.time_s or file.copy_id in copy.copies:
            yield f"{file.path} cannot be read, and may have later changes"
    partners = [other for other in evidence.witnesses if other.copy_id in copy.copies]
    for other in partners:
        if other.tail is Tail.UNREADABLE:
            yield f"the end of {other.path} is damaged, and may have later changes"
    abreast = [other for other in partners if other.position >= copy.recent]
    # One damaged frame is either in another copy as well, or was never acknowledged.
    if all(other.tail is Tail.ONE_FRAME for other in abreast):
        yield f"the last write to {copy.path} is damaged"
    # The frames that fill a new copy are later without being changes.
    is_confirmed = sum(other.is_complete for other in abreast) > 1
    for other in evidence.witnesses:
        if other.position > copy.position and (other.is_complete or not is_confirmed):
            yield f"{other.path} has later writes, but cannot be restored"
    disks = {other.disk for other in abreast if other.is_complete and other.is_marked_current}
    if len(disks) < QUORUM and not evidence.lost_disks:
        yield f"no other disk has a copy that confirms the end of {copy.path}"
