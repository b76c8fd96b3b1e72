"""The mapping from segments to placement groups; frozen, as stored data depends on it."""

from __future__ import annotations

from hashlib import blake2b

from cfs.core.ids import PlacementGroupId, SegmentId


def placement_group_of(segment: SegmentId, group_count: int) -> PlacementGroupId:
    """Return a data segment's placement group: a uniform hash of its id modulo `group_count`."""
    assert group_count > 0
    return PlacementGroupId(
        int.from_bytes(blake2b(segment, digest_size=8).digest(), "big") % group_count
    )
