"""Predicts which directory entries a traversal will visit next.

The prediction uses listing order or inode order (which `rm -r` sorts by). Both are sorted once and
reused while the directory changes: the caller skips removed entries, and new entries are missed.
Sorting is repeated when the misses have cost as much as a sort, so the cost per entry is about the
same for any directory size.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from operator import attrgetter, itemgetter

from cfs.core.meta import keys
from cfs.fs.client.inodes.name import UNKNOWN_COOKIE, CachedEntry

NAMES_PER_MISS = 2_048
"""Number of directory entries that take as long to sort as one metadata request: 1.5 ms."""


class EntryPredictor:
    """A possibly stale copy of a directory's entries, in listing order and inode order."""

    __slots__ = ("_count", "_misses", "_orders")

    def __init__(self, names: list[CachedEntry], among: int = 0) -> None:
        """Set up the prediction of the order in which a directory's entries will be accessed.

        `among` is the number of entries, negative ones included, scanned to find them.
        """
        self._count = max(len(names), among)
        self._misses = 0
        self._orders = [(key, sorted(names, key=key)) for key in _KEYS]

    @property
    def stale(self) -> bool:
        """Whether a directory's access order was mispredicted often enough to sort it again."""
        return self._misses * NAMES_PER_MISS > self._count

    def after(self, last: CachedEntry, entry: CachedEntry, count: int) -> list[CachedEntry]:
        """Predict up to `count` directory entries that a traversal visits after `entry`.

        They come in the order that best fits `last`.
        """
        candidates = []
        for key, names in self._orders:
            first = bisect_right(names, key(entry), key=key)
            since = first - bisect_right(names, key(last), key=key)
            candidates.append((since if since > 0 else self._count, names, first))
        _, names, first = min(candidates, key=itemgetter(0))
        return names[first : first + count]

    def missed(self) -> None:
        """Count a failure to predict which directory entries will be accessed next."""
        self._misses += 1


def cookie_of(name: CachedEntry) -> int:
    """Return a directory entry's readdir cookie, predicting it for a locally created entry."""
    return (
        name.cookie if name.cookie != UNKNOWN_COOKIE else keys.cookie(keys.name_hash(name.name), 0)
    )


_KEYS: tuple[Callable[[CachedEntry], int], ...] = (cookie_of, attrgetter("ino"))
