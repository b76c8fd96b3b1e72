"""Decides how the fragments of a storage node should be divided between its devices.

A node is balanced when all devices have the same share of their space free. The exception is a
device that already holds a fragment of every segment, and so can take no more (`stacking`). In that
state the node has the most writable space that its devices allow.

The node reaches it without a plan. It moves single fragments from a fuller device to an emptier one
that has nothing of the segment (`Levels`). Each move makes the shares more equal, so the moves end.
The root leader only estimates, from the heartbeats, whether they are worth starting (`imbalance`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from cfs.core.api.store import DiskStat
from cfs.core.place import stacking

TOLERANCE = 0.01
"""The part by which the free shares of two devices may differ without a move."""
GAIN_SHARE = 0.02
"""The part of the writable space that is worth moves. It must exceed `TOLERANCE`."""
GAIN_BYTES = 32 << 20
GAIN_SIZE_SHARE = 0.005
"""A gain is too small if it is below both `GAIN_BYTES` and this part of the node's size."""


class Space(NamedTuple):
    """The bytes of fragments on a device, and the bytes that are free for more."""

    stored: int
    free: int

    @property
    def size(self) -> int:
        """The bytes that the device offers for fragments. Other files on it do not count."""
        return self.stored + self.free


class Imbalance(NamedTuple):
    """The distance of a node from its balanced state. Sizes are in bytes of fragments."""

    misplaced: int = 0
    deviation: float = 0.0
    """The largest difference of a device from its balanced contents, as a part of its size."""
    gain: int = 0
    """The writable space that the moves would add."""
    gain_min: int = 0
    """The gain that is too small for them."""

    @property
    def wastes_space(self) -> bool:
        """Whether the moves would add much writable space."""
        return self.gain > self.gain_min

    def beyond(self, accepted: Imbalance) -> Imbalance:
        """Return the part that has arisen since moves could improve nothing more."""
        return self._replace(
            deviation=self.deviation - accepted.deviation, gain=self.gain - accepted.gain
        )


class Levels:
    """The free shares of a node's devices, while moves between them are chosen.

    With a `depth` as for `balanced`, fragments move only from the devices that have more than they
    should end with to those that have less. That comes first, so that few fragments move twice.
    """

    def __init__(self, spaces: Mapping[str, Space], depth: int = 0) -> None:
        self._sizes = {device: space.size for device, space in spaces.items() if space.size}
        self._free = {device: spaces[device].free for device in self._sizes}
        self._wanted = balanced(spaces, depth) if depth else None

    def free_share(self, device: str, change: int = 0) -> float:
        """Return the free part of a device, after its free bytes have changed by some amount."""
        return (self._free[device] + change) / self._sizes[device] if device in self._sizes else 0.0

    def targets(self, source: str, size: int = 0) -> list[str]:
        """Return the devices to which a fragment of some size should move, the best one first."""
        floor = self.free_share(source, size) * (1 + TOLERANCE)
        emptier = [d for d in self._sizes if d != source and self.free_share(d, -size) > floor]
        if (wanted := self._wanted) is not None:
            has_surplus = source in self._free and self._free[source] < wanted[source].free
            emptier = [d for d in emptier if has_surplus and self._free[d] > wanted[d].free]
        return sorted(emptier, key=self.free_share, reverse=True)

    def move(self, source: str, target: str, size: int) -> None:
        """Account for a move."""
        self._free[source] = self._free.get(source, 0) + size
        self._free[target] -= size


def spaces_of(disks: Iterable[DiskStat], kept_share: float = 0.0) -> dict[str, Space]:
    """Return the space of each device that takes fragments. A file system counts once.

    `kept_share` is the part of each disk that does not count as free.
    """
    stored: Counter[str] = Counter()
    free: dict[str, dict[str, int]] = {}
    for disk in disks:
        if disk.usable and not (disk.draining or disk.hung):
            stored[disk.hardware] += disk.stored
            room = disk.free - int(kept_share * (disk.size - disk.reserve))
            free.setdefault(disk.hardware, {})[disk.device] = max(0, room)
    return {device: Space(stored[device], sum(free[device].values())) for device in free}


def balanced(spaces: Mapping[str, Space], depth: int) -> dict[str, Space]:
    """Return the spaces after the moves, if a segment has up to `depth` fragments on the node."""
    left = sum(space.stored for space in spaces.values())
    size = sum(space.size for space in spaces.values())
    most = _most_on_one([space.stored for space in spaces.values()], depth)
    result = {}
    for device, space in sorted(spaces.items(), key=lambda pair: -pair[1].size):
        stored = min(most, left * space.size // size) if size else 0
        result[device] = Space(stored, space.size - stored)
        left, size = left - stored, size - space.size
    return result


def imbalance(spaces: Mapping[str, Space], depth: int) -> Imbalance:
    """Estimate what the moves between a node's devices would cost and gain.

    With exactly `depth` devices, only replicas and data of a narrower profile can move. The devices
    hold different amounts only if there is such data.
    """
    if len(spaces) < max(2, depth):
        return Imbalance()
    wanted = balanced(spaces, depth)
    surplus = {device: space.stored - wanted[device].stored for device, space in spaces.items()}
    now, best = (_writable(each.values(), depth) for each in (spaces, wanted))
    size = sum(space.size for space in spaces.values())
    return Imbalance(
        misplaced=sum(max(0, count) for count in surplus.values()),
        deviation=max(abs(count) / (spaces[device].size or 1) for device, count in surplus.items()),
        gain=max(0, best - now),
        gain_min=int(max(GAIN_SHARE * best, min(GAIN_BYTES, GAIN_SIZE_SHARE * size))),
    )


def room_for(leaving: int, spaces: Collection[Space], depth: int) -> int:
    """Return the bytes that some devices can take over from another, which holds `leaving`."""
    most = _most_on_one([leaving, *(space.stored for space in spaces)], depth)
    return sum(
        space.free if depth == 1 else min(space.free, most - space.stored) for space in spaces
    )


def _most_on_one(stored: Collection[int], depth: int) -> int:
    """Estimate the bytes of one fragment of each segment. It is more if some have fewer."""
    return max(-(-sum(stored) // depth), *stored, 0)


def _writable(spaces: Iterable[Space], depth: int) -> int:
    return int(depth * stacking.spread([space.free for space in spaces], depth))
