"""Predicts what a program needs after a lookup that misses the cache, to fetch it at the same time.

    recent misses                              fetched in addition
    files that were then read                  the file's first extents
    the same, under one directory lease        the first extents of all its files
    names in the order of a recent listing     the attributes of the following entries
    absent names, under one directory lease    all names of the directory

Each prediction is earned by earlier misses, so a wrong one costs a small multiple of what they did.
Coherence does not depend on any of them.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import TypeVar

import trio

from cfs.core.api.meta import Lease
from cfs.core.meta import keys
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.kept_layouts import KEPT_MAX, LENGTH

_T = TypeVar("_T")

LAYOUTS_PER_READ = 8
"""How many lookups of files ask for a layout after one such file was read."""
LAYOUTS_PER_MISS = 16
READS_MAX = KEPT_MAX // LAYOUTS_PER_MISS
"""The layouts that a miss earns, and the misses that count: a larger data set would not be kept."""
FILES_MAX = 64
DIRECTORIES_MAX = 64
"""How many recently used files and directories are tracked."""
LISTED_S = 30.0
"""How long a listing makes lookups in its order look like `ls -l`."""
MISSES_MIN = 3
"""The misses in a row that make a pattern."""
FOLLOWING_MIN, FOLLOWING_MAX = 16, 256
"""The following entries that one lookup asks for; the number doubles."""
NAMES_PER_MISS = 64
"""How many names can be listed for the price of one request."""
NAMES_MAX = 4096


class _Walk:
    """The lookups in a directory since it was listed without attributes."""

    __slots__ = ("misses", "position", "used_at")

    def __init__(self) -> None:
        self.used_at = trio.current_time()
        self.position = -1
        self.misses = 0


class Intents:
    """The recent lookup misses of one client."""

    def __init__(self) -> None:
        self._files: OrderedDict[int, None] = OrderedDict()
        self._layouts = 0
        self._reads: deque[tuple[int, int] | None] = deque(maxlen=READS_MAX)
        """The directory and its lease epoch for each of the latest files that missed."""
        self._walks: OrderedDict[int, _Walk] = OrderedDict()
        self._absent: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """Each directory's lease epoch, and the lookups of absent names during that lease."""

    # --- layouts

    def layout_bytes(self) -> int:
        """Return the length of the layout that the next lookup asks for."""
        return LENGTH if self._layouts else 0

    def found_file(self, ino: int) -> None:
        """Note that a lookup has fetched a regular file that is not empty."""
        self._layouts = max(0, self._layouts - 1)
        _remember(self._files, ino, None, FILES_MAX)

    def reading(self, ino: int) -> bool:
        """Note a read at the start of a file; return whether its lookup has just missed."""
        if ino not in self._files:
            return False
        del self._files[ino]
        self._layouts = LAYOUTS_PER_READ
        return True

    def wants_layouts(self, directory: Inode, size: int) -> bool:
        """Note such a read in a leased directory; return whether to fetch all its layouts now."""
        lease = directory.ino, directory.epoch
        self._reads.append(lease)
        misses = self._reads.count(lease)
        if misses < MISSES_MIN or size > misses * LAYOUTS_PER_MISS:
            return False
        self._reads = deque((None if r == lease else r for r in self._reads), READS_MAX)
        return True

    # --- the following entries

    def listed(self, ino: int) -> None:
        """Note that a directory's names are listed without attributes."""
        if (walk := self._walks.get(ino)) is None:
            _remember(self._walks, ino, _Walk(), DIRECTORIES_MAX)
        else:
            walk.used_at = trio.current_time()

    def following(self, directory: Inode | None, name: bytes) -> int:
        """Note a lookup that missed, and return how many entries after it to ask for."""
        if directory is None or (walk := self._walks.get(directory.ino)) is None:
            return 0
        now, position = trio.current_time(), keys.name_hash(name)
        if now > walk.used_at + LISTED_S:
            return 0
        walk.misses = walk.misses + 1 if position > walk.position else 0
        walk.position = position
        is_changed = directory.modes & Lease.WRITE or directory.strides  # `entry_leases` prefetches
        if walk.misses < MISSES_MIN or self._layouts or is_changed:
            return 0
        walk.used_at = now
        return min(FOLLOWING_MAX, FOLLOWING_MIN << min(walk.misses - MISSES_MIN, 8))

    # --- all names

    def absent(self, directory: Inode) -> None:
        """Note that a lookup in a leased directory has found nothing."""
        misses = self._absent_count(directory) + 1
        _remember(self._absent, directory.ino, (directory.epoch, misses), DIRECTORIES_MAX)

    def wants_names(self, directory: Inode, size: int) -> bool:
        """Return whether to list a directory's names now, and start counting again if so."""
        misses = self._absent_count(directory)
        if misses < MISSES_MIN or size > min(NAMES_MAX, misses * NAMES_PER_MISS):
            return False
        del self._absent[directory.ino]
        return True

    def _absent_count(self, directory: Inode) -> int:
        epoch, misses = self._absent.get(directory.ino, (0, 0))
        return misses if epoch == directory.epoch else 0


def _remember(recent: OrderedDict[int, _T], ino: int, value: _T, count_max: int) -> None:
    recent[ino] = value
    recent.move_to_end(ino)
    if len(recent) > count_max:
        recent.popitem(last=False)
