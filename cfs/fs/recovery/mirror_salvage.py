"""Gets the most out of a copy of a mirror that has unreadable frames.

All copies get a record under the same position, so the others can fill the gaps. Failing that, the
frames before the first gap are what a power failure would have left at that time.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise

from cfs.core.errors import Corrupt
from cfs.core.mirror.proof import Position
from cfs.fs.meta.mirror.copy_format import HEADER_BYTES, Frame, Reader
from cfs.fs.meta.mirror.ending import Readable, read_ending
from cfs.fs.meta.mirror.replay import Replay

Open = Callable[[Readable], Reader]


def salvage(
    copy: Readable, others: Sequence[Readable], open_copy: Open, master_key: bytes
) -> tuple[Readable, Replay] | None:
    """Return a checked replay of a copy or of its beginning, with its ending. Raises OSError."""
    file = open_copy(copy)
    gaps: list[tuple[Position, Position]] = []
    previous, end, intact_end = (0, 0), HEADER_BYTES, 0
    for frame, start, stop in copy.cipher.valid_frames(file, copy.end):
        if start != end:
            gaps.append((previous, frame.position))
            intact_end = intact_end or end
        previous, end = frame.position, stop
    if not gaps:
        return None
    found = {
        frame.position: frame
        for other in others
        for frame, _, _ in other.cipher.valid_frames(open_copy(other), other.end)
        if copy.header.copy_id in frame.copies and any(a < frame.position < b for a, b in gaps)
    }
    patches = sorted(found.values(), key=_position)

    def frames() -> Iterator[Frame]:
        own = (frame for frame, _, _ in copy.cipher.valid_frames(file, copy.end))
        return heapq.merge(own, patches, key=_position)

    is_filled = all(_is_bridge([a, *(p for p in sorted(found) if a < p < b), b]) for a, b in gaps)
    if is_filled and _is_intact(replay := Replay(frames)):
        return copy, replay
    file.size = intact_end
    with suppress(Corrupt):
        beginning = read_ending(file, copy.header, master_key)
        replay = Replay.of(copy.cipher, file, intact_end)
        if beginning.last.is_complete and _is_intact(replay):
            return beginning, replay
    return None


def _is_bridge(positions: list[Position]) -> bool:
    """Return whether positions bridge a gap: within each of the node's runs, none is missing."""
    steps = pairwise(positions)
    return len(positions) > 2 and all(a[0] != b[0] or a[1] + 1 == b[1] for a, b in steps)


def _is_intact(replay: Replay) -> bool:
    for _ in replay.check():
        pass
    return bool(replay.files.disks) and not replay.damage


def _position(frame: Frame) -> Position:
    return frame.position
