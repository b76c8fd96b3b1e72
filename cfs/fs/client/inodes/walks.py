"""Detects sequential traversal of a directory and chooses the entries to prefetch."""

from __future__ import annotations

import stat
from collections import OrderedDict

import msgspec

from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.name import CachedEntry

WINDOW_MIN = 8
WINDOW_MAX = 64
"""Maximum prefetch window in directory entries; the window doubles up to this size."""
SKIPPED_MAX = 8
"""Largest step between accessed directory entries that still counts as sequential."""
STEPS_IF_SHUFFLED = 4
"""The sequential steps in a row that are put down to chance in a directory read at random."""
DIRECTORIES_MAX = 16
ENTRIES_MAX = 8_192
"""Largest directory, in entries, in which sequential access is detected for prefetching."""


class _Walk(msgspec.Struct):
    """The position and prefetch window of one directory traversal."""

    listing: list[CachedEntry]
    names: list[CachedEntry]
    positions: dict[int, int]
    last: int = -1
    reached: int = 0
    window: int = 0
    steps: int = 0


class Walks:
    """Tracks the most recent traversals of directories in listing order.

    An instance tracks either subdirectories or all other entries.
    """

    def __init__(self, cache: Cache, *, directories: bool) -> None:
        self._cache = cache
        self._inodes = cache.inodes
        self._directories = directories
        self._walks: OrderedDict[int, _Walk] = OrderedDict()

    def ahead(
        self, parent: int, ino: int, *, linked: bool = False, shuffled: bool = False
    ) -> list[CachedEntry]:
        """Record an access to a directory entry.

        Return the entries to prefetch if it is sequential.

        `linked` means that the inode may have another hard link in the same directory, and
        `shuffled` that the directory has been read in another order.
        """
        walk = self._walk(parent)
        position = walk.positions.get(ino) if walk is not None else None
        if (
            walk is None
            or position is None
            or position == walk.last
            or (linked and position < walk.last)
        ):
            return []
        sequential = walk.last < position <= walk.last + SKIPPED_MAX
        walk.last = position
        walk.steps = walk.steps + 1 if sequential else 0
        if walk.steps <= shuffled * STEPS_IF_SHUFFLED:
            walk.window, walk.reached = 0, position + 1
            return []
        walk.reached = max(walk.reached, position + 1)
        if walk.reached - position - 1 > walk.window // 2:
            return []
        walk.window = min(max(WINDOW_MIN, 2 * walk.window), WINDOW_MAX)
        names = walk.names[walk.reached : walk.reached + walk.window]
        walk.reached += len(names)
        return names

    def is_prefetching(self, parent: int) -> bool:
        """Return whether the last access to a directory was sequential."""
        return parent in self._walks and self._walks[parent].window > 0

    def _walk(self, parent: int) -> _Walk | None:
        """Return the sequential-access tracker of a directory whose listing is cached."""
        inode = self._inodes.get(parent) if parent else None
        if inode is None or not inode.complete or len(inode.entries) > ENTRIES_MAX:
            return None
        listing = self._cache.listing(parent)
        if listing is None:
            return None
        walk = self._walks.get(parent)
        if walk is None or walk.listing is not listing:
            names = [n for n in listing if (n.kind == stat.S_IFDIR) == self._directories]
            positions: dict[int, int] = {}
            for position, name in enumerate(names):
                positions.setdefault(name.ino, position)
            walk = self._walks[parent] = _Walk(listing, names, positions)
            if len(self._walks) > DIRECTORIES_MAX:
                self._walks.popitem(last=False)
        self._walks.move_to_end(parent)
        return walk
