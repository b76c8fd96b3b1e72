"""Decides which fragments a node lacks, and where a fragment that lies on the wrong node belongs.

Rules of a placement group with an ordered list of members:

    coded k+m     fragment i belongs to the member at position i
    replicated    any m + 1 positions hold a copy each, under distinct indexes 0..m

A node can have several positions (`stacking`), and then holds as many fragments or copies.

The functions are pure: they take fragment listings and return the required actions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import msgspec

from cfs.core.api.moving import Fetch, Held
from cfs.core.api.store import FragmentInfo


class Copies(msgspec.Struct, kw_only=True, gc=False):
    """The stored fragments of one segment, as `(node, fragment)` in listing order."""

    held: list[tuple[int, Held]]

    @property
    def is_on_failed_disks(self) -> bool:
        """Whether only failed disks have the segment. They delete nothing, so no job may wait."""
        return not any(row.sound for _, row in self.held)

    def sound(self, node: int, index: int) -> Held | None:
        """Return a fragment if the node holds it on a healthy disk."""
        for holder, row in self.held:
            if holder == node and row.index == index and row.sound:
                return row
        return None


def lacking(
    copies: Copies, members: Sequence[int], position: int, source: int, *, source_answers: bool
) -> list[int]:
    """Return the indexes of a segment's fragments that the member at `position` is missing."""
    target = members[position]
    geometry = copies.held[0][1]
    total = geometry.data + geometry.parity
    if geometry.data > 1:
        own = (index for index, node in enumerate(members[:total]) if node == target)
        return [index for index in own if not copies.sound(target, index)]
    leaving = [row.index for row in misplaced(copies, members, source)] if source_answers else []
    if leaving and members.count(target) == 1:
        return [i for i in leaving if copies.sound(target, i) is None]
    having = _counted(copies, members)
    held = [index for node, index in having if node == target]
    unused = [i for i in range(total) if all(i != index for _, index in having)]
    count = min(members.count(target) - len(held), total - len(having))
    return [i for i in dict.fromkeys((*leaving, *unused)) if i not in held][: max(0, count)]


def room_in_stack(copies: Copies, members: Sequence[int], node: int, devices: int) -> int:
    """Return how many more fragments of a segment a node with so many devices can keep apart."""
    held = sum(holder == node and row.sound for holder, row in copies.held)
    return max(0, devices - held + len(misplaced(copies, members, node)))


def misplaced(copies: Copies, members: Sequence[int], node: int) -> list[Held]:
    """Return the fragments of a segment that a node has, but that do not belong there."""
    rows = [row for holder, row in copies.held if holder == node]
    if node not in members:
        return rows
    if copies.held[0][1].data > 1:
        return [row for row in rows if row.sound and node not in members[row.index : row.index + 1]]
    counted = _counted(copies, members)
    return [row for row in rows if row.sound and (node, row.index) not in counted]


def owner_of(copies: Copies, index: int, members: Sequence[int], holder: int) -> tuple[int, int]:
    """Return the node and fragment index to verify before a misplaced fragment may be deleted.

    `(0, 0)`: no member can hold it, so it stays.
    """
    geometry = copies.held[0][1]
    if geometry.data > 1:
        return (members[index], index) if index < len(members) else (0, 0)
    others = [node for node in members if node != holder]
    for node, row in copies.held:
        if node in others and row.sound and row.index == index:
            return node, index
    having = _counted(copies, members)
    if len(having) > geometry.parity:
        return having[0]
    holding = Counter(node for node, _ in having)
    vacant = [node for node in others if holding[node] < members.count(node)]
    return (min(vacant, key=holding.__getitem__), index) if vacant else (0, 0)


def _counted(copies: Copies, members: Sequence[int]) -> list[tuple[int, int]]:
    """Return the sound copies on members, at most as many on each as it has positions."""
    left = Counter(members)
    counted = []
    for node, row in copies.held:
        if row.sound and left[node] > 0:
            left[node] -= 1
            counted.append((node, row.index))
    return counted


def is_unrecoverable(copies: Copies, index: int) -> bool:
    """Return whether too few of a segment's fragments survive to copy or rebuild a given one."""
    geometry = copies.held[0][1]
    if any(row.tiered for _, row in copies.held):
        return False  # one stub is enough
    indexes = {row.index for _, row in copies.held}
    return geometry.data > 1 and index not in indexes and len(indexes) < geometry.data


def is_readable(held: Sequence[tuple[int, FragmentInfo]]) -> bool:
    """Return whether the fragments that some nodes list for a segment suffice to read it."""
    indexes = {info.index for _, info in held}
    return any(info.tiered or len(indexes) >= info.data for _, info in held)


def fetch_of(copies: Copies, index: int) -> Fetch:
    """Build a fetch request that prefers exact copies, then healthy disks.

    Ties go by fragment index, which spreads the reads of a rebuild evenly over the nodes.
    """
    geometry = copies.held[0][1]
    ordered = sorted(
        copies.held, key=lambda pair: (pair[1].index != index, not pair[1].sound, pair[1].index)
    )
    return Fetch(
        segment=geometry.segment,
        index=index,
        data=geometry.data,
        parity=geometry.parity,
        segment_length=geometry.segment_length,
        raw_bytes=geometry.raw_bytes,
        sealed_bytes=geometry.sealed_bytes,
        holders=tuple((node, row.index) for node, row in ordered),
        tiered=all(row.tiered for _, row in ordered),
    )
