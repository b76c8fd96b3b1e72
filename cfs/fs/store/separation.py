"""Keeps the fragments of one segment on distinct devices of a node.

A placement group may name a node several times (`cfs.core.place.stacking`), and the redundancy then
rests on this rule. A put is refused rather than stored beside another fragment that belongs here.
A leftover of an earlier membership is only avoided, because a node with one disk must serve too.

The fragments of a segment arrive at the same time. So each put *claims* its disk, and the claims
last until no put of that segment is in progress. A put that began later finds them in the indexes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import CfsError, NoSpace, Unavailable
from cfs.core.place import stacking
from cfs.core.place.classes import group_of_segment
from cfs.fs.store.committer import Committer

Place = tuple[Committer, int]
"""A disk, and the index of a segment's fragment that is on it or on its way there."""


@dataclass(slots=True)
class _Entry:
    puts: int = 0
    places: list[Place] = field(default_factory=list)


class Claims:
    """The disks that puts in progress have chosen, by segment."""

    def __init__(self) -> None:
        self._entries: dict[bytes, _Entry] = {}

    @contextmanager
    def of(self, segment: bytes) -> Iterator[list[Place]]:
        """Return the list to read and extend, from before a put's lookup until it is durable."""
        entry = self._entries.setdefault(segment, _Entry())
        entry.puts += 1
        try:
            yield entry.places
        finally:
            entry.puts -= 1
            if not entry.puts:
                del self._entries[segment]


class Stack:
    """A node's positions in a segment's placement group, including one that is moving to it."""

    def __init__(self, cluster_map: ClusterMap | None, node_id: int, segment: bytes) -> None:
        self.positions: list[int] = []
        self.group = self._length = 0
        self._applies = cluster_map is not None and cluster_map.level >= levels.STACKS
        if cluster_map is not None and cluster_map.placement:
            self.group = group = group_of_segment(cluster_map, segment)
            members = cluster_map.placement[group]
            moves = (m for m in cluster_map.moves if (m.group, m.target) == (group, node_id))
            own = (position for position, member in enumerate(members) if member == node_id)
            self.positions = sorted({*own, *(move.position for move in moves)})
            self._length = len(members)

    def barred(self, index: int, data: int, beside: Iterable[Place]) -> set[str]:
        """Return the devices that a fragment must avoid. `data` is 1 if it is a copy."""
        if not self._applies or not self.positions or (data == 1 and len(self.positions) == 1):
            return set()
        return devices_of(
            committer
            for committer, other in beside
            # A position beyond the list's end comes from a writer with a newer map.
            if other != index and (data == 1 or other in self.positions or other >= self._length)
        )

    def collides(self, place: Place, data: int, places: Iterable[Place]) -> bool:
        """Return whether a stored fragment shares its device with another that belongs here."""
        committer, index = place
        is_leftover = data > 1 and index not in self.positions
        return not is_leftover and device_of(committer) in self.barred(index, data, places)

    def require_devices(self, data: int, total: int, disks: Iterable[Committer]) -> None:
        """Refuse a part of a new segment if the node cannot take all the parts that it must.

        The writer tries again under a new id, so a part that was stored would be garbage.
        """
        needed = sum(position < total for position in self.positions)
        if data == 1:  # the other members may take any of the copies
            needed = min(len(self.positions), total - self._length + len(self.positions))
        if needed > 1:
            count = len(devices_of(disk for disk in disks if not disk.draining))
            if 0 < count < needed:
                raise _too_few(count)

    def is_surplus(self, index: int, data: int, staying: Collection[int]) -> bool:
        """Return whether a fragment may be dropped, given the indexes that the node would keep.

        `data` is 0 if the node has nothing of the segment.
        """
        if not self._applies:
            return not self.positions
        if data == 1:
            return len(staying) >= len(self.positions)
        return index not in self.positions


def devices_of(committers: Iterable[Committer]) -> set[str]:
    """Return the identities of the devices under some disks."""
    return set(map(device_of, committers))


def device_of(committer: Committer) -> str:
    """Return the identity of the device under a disk, as in `DiskStat.hardware`."""
    measured = committer.disk.measured
    if isinstance(measured, OSError):
        return committer.disk.disk_id.hex()
    return committer.disk.drive or measured.device


def binding(disks: Iterable[Committer], count: int, span: int) -> set[str]:
    """Return the devices whose free space is usable only if they get a part of every segment.

    A segment has `count` fragments of `span` bytes on the node. Only whole ones fit on a disk.
    """
    if count < 2:
        return set()
    free: Counter[str] = Counter()
    for committer in disks:
        room = 0 if committer.draining else max(0, committer.disk.space()[1])
        free[device_of(committer)] += room // span
    writable = stacking.spread(free.values(), count)
    return {device for device, space in free.items() if space >= writable}


def refusal(barred: set[str], disks: Sequence[Committer]) -> CfsError:
    """Return the error for a fragment that fits none of the devices that are not barred."""
    if devices_of(disk for disk in disks if not disk.draining) - barred:
        message = f"only {len(barred)} devices of this node have space for the segment's fragments"
        return NoSpace(message, **{stacking.FITTING: len(barred)})
    return _too_few(len(barred))


def _too_few(count: int) -> Unavailable:
    message = f"this node has only {count} working devices for the segment's fragments: add a disk"
    return Unavailable(message, **{stacking.FITTING: count})
