"""Bounds the work that one log entry does for volumes other than the default one.

An entry blocks its shard on every replica, and a tenant could make short requests expensive: a hole
over millions of extents, or renames in a very deep tree. Work is counted in extents and ancestors,
each of which takes a few microseconds. The default volume's log is older than these limits.
"""

from __future__ import annotations

import errno
from itertools import islice

from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import keys
from cfs.core.meta.draft import Draft
from cfs.core.meta.pages import TILES_MAX

SHARED_MAX = 1 << 14
"""The work after which the remaining operations of a request are left to its retry."""
ALONE_MAX = 1 << 18
"""The most work of one operation. It is far above what any flush of buffered writes replaces."""


def check_left(draft: Draft) -> None:
    """Raise Unavailable if the entry may not start another operation."""
    if draft.work > SHARED_MAX:
        raise Unavailable("this log entry has done its share of work; send the rest again")


def spend(draft: Draft, volume: int, count: int) -> None:
    """Count work on a volume's inodes. Raises E2BIG."""
    if volume:
        draft.work += count
        if draft.work > SHARED_MAX + ALONE_MAX:
            raise FsError(errno.E2BIG, "the operation is too large: change less at a time")


def spend_on_range(draft: Draft, volume: int, ino: int, start: int, stop: int) -> None:
    """Count the extents that a write replaces, before they are loaded. Raises E2BIG."""
    if volume and stop - start > TILES_MAX:
        pages = draft.scan(keys.page(ino, start + 1), keys.page(ino, stop))
        count = sum(1 for _ in islice(pages, (SHARED_MAX + ALONE_MAX) // TILES_MAX + 1))
        spend(draft, volume, count * TILES_MAX)
