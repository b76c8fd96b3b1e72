"""Declines the READ lease on a directory that another client changes between any two uses.

Such a lease serves no request, and its recall delays every change by a round trip. A path walk
fetches the directory's attributes and looks one name up. Any further use shows that a lease would
have paid, and the client asks for it again.

Without a lease, a delegation can be flushed instead of recalled. That makes each fetch wait for a
commit, so it pays only while the walks lead to the file that comes with the flush. Coherence does
not depend on any of this.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from cfs.core.api.meta import Attr

CHANGES_MIN = 4
"""The fetches in a row that must find a directory changed."""
PENALTY = 32
"""How many more are needed after declining has cost a request, or a flush was in vain."""
REPEATS = 2
"""The further fetches of one path walk: it may also look the directory up, and read its ACL."""
DIRECTORIES_MAX = 64


class _Watched:
    __slots__ = ("changes", "flushes_in", "lookups", "offered", "repeats", "version")

    def __init__(self) -> None:
        self.version = -1
        self.changes = 0
        self.lookups = 0
        """The lookups since the last fetch."""
        self.repeats = 0
        """How many more fetches may belong to the same walk, which a lookup ends."""
        self.offered = 0
        """The file that came with the last fetch, until it is looked up."""
        self.flushes_in = 0
        """The fetches that remain until one asks for a flush again."""

    def reused(self) -> None:
        """Note a use that a lease would have served."""
        self.changes = -PENALTY if self.changes > CHANGES_MIN else min(0, self.changes)


class BusyDirectories:
    """The directories whose attributes the client has fetched most recently."""

    def __init__(self) -> None:
        self._watched: OrderedDict[int, _Watched] = OrderedDict()

    def declines(self, ino: int) -> bool:
        """Return whether to fetch an inode's attributes without a lease."""
        watched = self._watched.get(ino)
        return watched is not None and watched.changes > CHANGES_MIN

    def wants_flush(self, ino: int) -> bool:
        """Return whether to have a directory's delegation flushed instead of recalled."""
        return self.declines(ino) and not self._watched[ino].flushes_in

    def offered(self, parent: int, ino: int) -> None:
        """Note the file that has come with a flush."""
        if (watched := self._watched.get(parent)) is not None:
            watched.offered = ino

    def found(self, parent: int, ino: int) -> None:
        """Note a lookup that a file's own lease has served."""
        if (watched := self._watched.get(parent)) is not None:
            watched.repeats = 0
            if watched.offered == ino:
                watched.offered = 0

    def fetched(self, attr: Attr, *, has_flushes: bool) -> None:
        """Note the attributes of a directory that the shard has sent."""
        watched = self._watched[attr.ino] = self._watched.pop(attr.ino, _Watched())
        if attr.version != watched.version:
            watched.changes += 1
            watched.repeats = REPEATS if has_flushes else 0
        elif watched.repeats:
            watched.repeats -= 1
            return
        else:
            watched.reused()
        watched.flushes_in = PENALTY if watched.offered else max(0, watched.flushes_in - 1)
        watched.version, watched.lookups, watched.offered = attr.version, 0, 0
        if len(self._watched) > DIRECTORIES_MAX:
            self._watched.popitem(last=False)

    def looking_up(self, parent: int) -> bool:
        """Note a lookup that goes to the shard; return whether it declines the directory."""
        if (watched := self._watched.get(parent)) is not None:
            watched.lookups += 1
            watched.repeats = 0
            if watched.lookups > 1:
                watched.reused()
        return self.declines(parent)

    def forget(self, inos: Iterable[int]) -> None:
        """Start again with directories that the client itself changes or lists."""
        for ino in inos:
            self._watched.pop(ino, None)
