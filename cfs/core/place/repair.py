"""Decides which fragments a node lacks, and where a fragment that lies on the wrong node belongs.

Rules of a placement group with an ordered list of members:

    coded k+m     fragment i belongs to the member at position i
    replicated    any m + 1 members hold a copy each, under distinct indexes 0..m

The functions are pure: they take fragment listings and return the required actions.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from cfs.core.api.moving import Fetch, Held
from cfs.core.api.store import FragmentInfo


class Copies(msgspec.Struct, kw_only=True, gc=False):
    """The stored fragments of one segment, as `(node, fragment)` in listing order."""

    held: list[tuple[int, Held]]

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
    if geometry.data > 1:
        if position >= geometry.data + geometry.parity or copies.sound(target, position):
            return []
        return [position]
    kept = [row.index for node, row in copies.held if node == source] if source_answers else []
    if kept:
        return [i for i in kept if copies.sound(target, i) is None]
    having = {node: row.index for node, row in copies.held if row.sound and node in members}
    if len(having) > geometry.parity or target in having:
        return []
    free = [i for i in range(geometry.parity + 1) if i not in having.values()]
    return free[:1]


def owner_of(
    copies: Copies, index: int, members: Sequence[int], non_member: int
) -> tuple[int, int]:
    """Return the node and fragment index to verify before a misplaced fragment may be deleted.

    `(0, 0)`: no member can hold it, so it stays.
    """
    geometry = copies.held[0][1]
    if geometry.data > 1:
        return (members[index], index) if index < len(members) else (0, 0)
    having = [(n, row.index) for n, row in copies.held if n in members and row.sound]
    for node, kept in having:
        if kept == index:
            return node, kept
    if len({node for node, _ in having}) > geometry.parity:
        return having[0]
    holding = {node for node, _ in having}
    for node in members:
        if node not in holding and node != non_member:
            return node, index
    return (0, 0)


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
