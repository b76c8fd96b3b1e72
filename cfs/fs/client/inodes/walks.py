"""Whoever goes through a directory entry by entry: how far they are, and what to have ready."""

from __future__ import annotations

import stat
from collections import OrderedDict

import msgspec

from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.name import Name

AHEAD_MIN = 8
AHEAD_MAX = 64
"""Entries given at once: as many as were gone through make it twice as many, up to this."""
SKIPPED_MAX = 8
"""Who leaves out so many entries still goes in order."""
DIRECTORIES_MAX = 16
ENTRIES_MAX = 8_192
"""Of larger directories the order is not worked out."""


class _Walk(msgspec.Struct):
    """How far somebody is in a directory."""

    listing: list[Name]
    names: list[Name]
    places: dict[int, int]
    last: int = -1
    reached: int = 0
    window: int = 0


class Walks:
    """The latest of them, in the order in which directories are listed.

    Either through the directories in a directory, or through everything else.
    """

    def __init__(self, cache: Cache, *, directories: bool) -> None:
        self._cache = cache
        self._inodes = cache.inodes
        self._directories = directories
        self._walks: OrderedDict[int, _Walk] = OrderedDict()

    def ahead(self, parent: int, ino: int, *, linked: bool = False) -> list[Name]:
        """Note that an entry is used; give those after it to ask for if it is one in a row.

        `linked`: it may have another name here.
        """
        walk = self._walk(parent)
        place = walk.places.get(ino) if walk is not None else None
        if walk is None or place is None or place == walk.last or (linked and place < walk.last):
            return []
        in_row = walk.last < place <= walk.last + SKIPPED_MAX
        walk.last = place
        if not in_row:
            walk.window, walk.reached = 0, place + 1
            return []
        walk.reached = max(walk.reached, place + 1)
        if walk.reached - place - 1 > walk.window // 2:
            return []
        walk.window = min(max(AHEAD_MIN, 2 * walk.window), AHEAD_MAX)
        names = walk.names[walk.reached : walk.reached + walk.window]
        walk.reached += len(names)
        return names

    def _walk(self, parent: int) -> _Walk | None:
        """Give how far somebody is in a directory whose order is known."""
        inode = self._inodes.get(parent) if parent else None
        if inode is None or not inode.complete or len(inode.entries) > ENTRIES_MAX:
            return None
        listing = self._cache.listing(parent)
        if listing is None:
            return None
        walk = self._walks.get(parent)
        if walk is None or walk.listing is not listing:
            names = [n for n in listing if (n.kind == stat.S_IFDIR) == self._directories]
            places: dict[int, int] = {}
            for place, name in enumerate(names):
                places.setdefault(name.ino, place)
            walk = self._walks[parent] = _Walk(listing, names, places)
            if len(self._walks) > DIRECTORIES_MAX:
                self._walks.popitem(last=False)
        self._walks.move_to_end(parent)
        return walk
