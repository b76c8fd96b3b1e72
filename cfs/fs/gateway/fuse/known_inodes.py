"""Tracks which inodes the kernel has cached, and whether their pages are still valid.

FUSE node ids equal CFS inode numbers, except that a mount's root is node 1. An inode's lookup count
rises with every entry returned to the kernel and falls with `forget`. At zero, the kernel has
evicted the inode and needs no invalidation.

Cached pages survive an open if the same lease has been held since they were read. Pages read
without a lease are *tainted*: no recall will invalidate them, so they are dropped before the kernel
next receives attributes, and for the sake of mappings also unprompted (`Invalidator.taint`).

After a short READ, the kernel pads the last page with zeroes (`ends`). Linux applies a larger file
size before it drops that page, so a concurrent reader would get zeroes instead of the new data. The
page must therefore be invalidated before the kernel learns a larger size.

The owner and sticky bit last reported to the kernel are recorded for `permissions`.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable
from itertools import islice

from cfs.core.api.meta import Attr
from cfs.core.meta.entries import DOTS
from cfs.fs.client.buffers.losses import Route
from cfs.fs.client.client import Client

UNKNOWN_COUNT = 1 << 62
"""Stands for a lookup count that is not known, as after a killed daemon; it never reaches zero."""
_KNOWN_BELOW = UNKNOWN_COUNT // 2


class Inodes:
    """The daemon's record of the kernel's inode cache, by inode number."""

    __slots__ = (
        "_counts",
        "_kept",
        "_names",
        "_owners",
        "_readers",
        "_root",
        "ends",
        "on_cache",
        "on_forget",
        "reowned",
        "set_here",
        "sized",
        "sticky",
        "tainted",
        "writes_back",
    )

    def __init__(self, root: int = 1) -> None:
        self._root = root
        self._counts: dict[int, int] = {}
        self._names: dict[int, tuple[int, bytes]] = {}
        """The directory and name under which the kernel last got each inode."""
        self._kept: dict[int, int | None] = {}
        """The inodes that have been opened, each with the lease of its last open."""
        self.set_here: set[int] = set()
        """The inodes that have had a reply to SETATTR since their last invalidation."""
        self.tainted: set[int] = set()
        self.ends: dict[int, int] = {}
        """The offset from which a cached page may hold zero padding, by inode."""
        self._readers: dict[int, int] = {}
        """By inode: the only thread that read the file's end-of-file page into the page cache.

        0 if several or unknown.
        """
        self._owners: dict[int, int] = {}
        """The last reported uid and gid in one integer, by inode; omitted for root."""
        self.reowned: set[int] = set()
        """Inodes whose owner another client changed while the kernel had them cached."""
        self.sized: dict[int, int] = {}
        """By file: the last lease under which the kernel certainly learned its size."""
        self.sticky: set[int] = set()
        self.writes_back = False
        """The write-back cache is enabled, so the kernel ignores sizes from the daemon."""
        self.on_cache: Callable[[int], None] = lambda _ino: None
        """Called with each inode that the kernel is about to refer to."""
        self.on_forget: list[Callable[[int], None]] = []
        """Called with each inode that the kernel no longer refers to."""

    def report_to(self, client: Client) -> None:
        """Let a client know which unlinked files the kernel refers to, and where lost ones are."""
        client.unlinked.referenced, client.ownership.losses.route_to = self.is_cached, self.route_to
        client.ownership.losses.may_be_below = self.may_be_below
        self.on_forget += client.unlinked.forgotten, client.ownership.losses.keep_route

    def __len__(self) -> int:
        return len(self._counts)

    def looked_up(self, ino: int) -> None:
        """Increment an inode's lookup count for an entry returned to the kernel."""
        count = self._counts[ino] = self._counts.get(ino, 0) + 1
        if count == 1:
            self.on_cache(ino)

    def named(self, ino: int, parent: int, name: bytes) -> None:
        """Record the name of an inode that the kernel has."""
        if name and name not in DOTS and ino in self._counts:
            self._names[ino] = parent, name

    def route_to(self, ino: int) -> Route:
        """Return the last known steps to an inode, from the root if all of them are known."""
        steps: dict[int, tuple[int, bytes]] = {}
        while ino in self._names and ino not in steps and ino != self._root:
            steps[ino] = self._names[ino]
            ino = steps[ino][0]
        return tuple(reversed(steps.values()))

    def may_be_below(self, ino: int, directory: int) -> bool:
        """Return whether a directory is on an inode's route, or a part of that is unknown.

        A new daemon knows no names until the kernel looks them up again.
        """
        above = [parent for parent, _ in self.route_to(ino)]
        return directory in above or (above[0] if above else ino) != self._root

    def forget(self, forgotten: Iterable[tuple[int, int]]) -> None:
        """Decrement lookup counts, and discard the state of inodes that reach zero."""
        for ino, count in forgotten:
            left = self._counts.get(ino, 0) - count
            if left > 0:
                self._counts[ino] = left
            else:
                self._counts.pop(ino, None)
                self._kept.pop(ino, None)
                self.tainted.discard(ino)
                self.ends.pop(ino, None)
                self._readers.pop(ino, None)
                self.sized.pop(ino, None)
                self.set_here.discard(ino)
                for callback in self.on_forget:
                    callback(ino)
                self._names.pop(ino, None)
                self._owners.pop(ino, None)
                self.reowned.discard(ino)
                self.sticky.discard(ino)

    def reported(self, attr: Attr, *, set_here: bool = False) -> None:
        """Record the inode attributes that a FUSE reply passes to the kernel.

        `set_here` marks a reply to SETATTR.
        """
        ino, owner = attr.ino, attr.uid << 32 | attr.gid
        before = self._owners.get(ino, 0)
        if before != owner:
            self._owners[ino] = owner
            if before and not set_here:
                self.reowned.add(ino)
        if set_here:
            self.set_here.add(ino)
        if attr.mode & stat.S_ISVTX:
            self.sticky.add(ino)
        elif self.sticky:
            self.sticky.discard(ino)

    def has_owner(self, attr: Attr) -> bool:
        """Return whether the kernel has an inode cached with this uid and gid."""
        return (
            self.is_cached(attr.ino) and self._owners.get(attr.ino, 0) == attr.uid << 32 | attr.gid
        )

    def padded(self, ino: int, end: int, reader: int = 0) -> None:
        """Record that the kernel has padded a cached page with zeroes from offset `end`."""
        if not self.writes_back:
            alone = ino not in self.ends or self._readers.get(ino) == reader
            self._readers[ino] = reader if alone else 0
            self.ends[ino] = min(end, self.ends.get(ino, end))

    def truncated(self, ino: int, size: int) -> None:
        """Record a local truncate, after which the kernel pads the last page with zeroes."""
        if size and not self.writes_back:
            self.ends[ino] = size
        else:
            self.ends.pop(ino, None)

    def dropped_by(self, ino: int, writer: int) -> bool:
        """Return whether a thread's direct write has evicted the cached page at end of file.

        The kernel drops the page before sending the write. Other threads may have read it again
        since, but the writer cannot have.
        """
        if not writer or self._readers.get(ino) != writer:
            return False
        self.ends.pop(ino, None)
        return True

    def filled(self, ino: int, end: int) -> None:
        """Record that a buffered write has made a file's cached pages valid up to `end`."""
        if ino in self.ends:
            self.ends[ino] = max(end, self.ends[ino])

    def rotate(self, number: int) -> list[int]:
        """Return the inodes that have been cached longest, and count them as the newest."""
        oldest = list(islice(self._counts, number))
        for ino in oldest:
            self._counts[ino] = self._counts.pop(ino)
        return oldest

    def counts(self) -> dict[int, int]:
        """Return the kernel's lookup count for each cached inode."""
        return dict(self._counts)

    def with_pages(self) -> tuple[int, ...]:
        """Return the inodes that may have pages in the kernel's cache."""
        return tuple(self.tainted | {i for i, lease in self._kept.items() if lease is not None})

    def may_have_pages(self, ino: int) -> bool:
        """Return False if the kernel has certainly cached no data or listing of an inode."""
        return ino in self._kept or ino in self.tainted or ino in self.ends

    def restore(self, counts: dict[int, int], tainted: Iterable[int]) -> None:
        """Restore lookup counts and the inodes with stale pages from the previous mount daemon."""
        self._counts = dict(counts)
        self._kept = dict.fromkeys((self._root, *counts))  # any of them may be open
        self.tainted = set(tainted)

    def is_cached(self, ino: int) -> bool:
        """Return whether the kernel may have an inode cached."""
        return ino in self._counts or ino == self._root

    def is_counted(self, ino: int) -> bool:
        """Return whether the kernel has an inode, is about to have it, or is about to forget it."""
        return 0 < self._counts.get(ino, 0) < _KNOWN_BELOW

    def lose_count(self, inos: Iterable[int]) -> None:
        """Record that these inodes' lookup counts may be wrong."""
        self._counts.update(dict.fromkeys(inos, UNKNOWN_COUNT))

    def may_cache_reply(self, ino: int, *, overwrites: bool = False) -> bool:
        """Return whether an invalidation is certain to reach the attributes in an inode's entry.

        It can wait for an entry to arrive only if the count is known. A reply that `overwrites`
        those of a cached inode is applied even after an invalidation, as for LINK.
        """
        if overwrites:
            return self.writes_back  # no other client changes anything
        return self._counts.get(ino, 0) < _KNOWN_BELOW

    def may_keep(self, ino: int, lease: int | None) -> bool:
        """Return whether an open may keep the page cache, because the lease was held throughout."""
        keep = lease is not None and self._kept.get(ino) == lease and ino not in self.tainted
        self._kept[ino] = lease
        return keep
