"""Pieces a segment's fragments together from their good blocks, when too few are whole.

Each block has its own checksum, and the same range of any `k` fragments gives that range of the
others. So a segment survives damage in all its fragments, if no range has too much of it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from cfs.core.api.cluster import Profile
from cfs.core.code import erasure
from cfs.core.code.erasure import Bytes
from cfs.core.errors import CfsError, Corrupt, Malformed, NotFound
from cfs.core.segment.record import BLOCK_BYTES

Location = tuple[int, int]
"""A fragment location: (node, fragment index)."""
ReadRange = Callable[[Location, int, int], Awaitable[Bytes]]
"""A function that reads and verifies `(location, offset, length)`. It raises CfsError."""


def damaged_among(failed: Mapping[Location, CfsError]) -> list[Location]:
    """Return the fragments whose read failed a checksum, and which may have good blocks."""
    return [location for location, error in failed.items() if isinstance(error, Corrupt)]


async def salvage(
    read: ReadRange,
    whole: Mapping[int, Bytes],
    damaged: Sequence[Location],
    profile: Profile,
    segment_length: int,
) -> list[Bytes] | None:
    """Return all fragments of a segment, or None if a range has too few good blocks.

    `whole` has the intact fragments by index. Raises the transient errors of `read`.
    """
    if not damaged or len({*whole, *(index for _, index in damaged)}) < profile.data:
        return None
    length = erasure.fragment_length(segment_length, profile)
    parts: list[list[Bytes]] = [[] for _ in range(profile.data)]
    for at in range(0, length, BLOCK_BYTES):
        size = min(BLOCK_BYTES, length - at)
        blocks: dict[int, Bytes] = {index: data[at : at + size] for index, data in whole.items()}
        for location in damaged:
            if len(blocks) < profile.data and location[1] not in blocks:
                try:
                    block = await read(location, at, size)
                except (Corrupt, NotFound, Malformed):  # the last: it is too short
                    continue
                if len(block) == size:
                    blocks[location[1] if profile.data > 1 else 0] = block
        if len(blocks) < profile.data:
            return None
        for index, part in enumerate(parts):
            part.append(blocks.get(index) or erasure.reconstruct(index, blocks, profile))
    segment = b"".join(block for part in parts for block in part)
    return erasure.encode(segment[:segment_length], profile)
