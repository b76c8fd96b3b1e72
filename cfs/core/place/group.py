"""The mapping from segments to placement groups; frozen, as stored data depends on it."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b

from cfs.core.ids import PlacementGroupId, class_of_segment


def placement_group_of(
    segment: bytes, group_count: int, classes: Sequence[int] = ()
) -> PlacementGroupId:
    """Return a data segment's placement group: a uniform hash of its id, within its class's groups.

    The `group_count` groups are divided equally between the default storage class, which comes
    first, and the classes with the numbers `classes`. Any other number means the default class.
    """
    assert group_count > 0
    hashed = int.from_bytes(blake2b(segment, digest_size=8).digest(), "big")
    if not classes:
        return PlacementGroupId(hashed % group_count)
    count, number = group_count // (len(classes) + 1), class_of_segment(segment)
    position = classes.index(number) + 1 if number in classes else 0
    return PlacementGroupId(position * count + hashed % count)
