"""Declines the READ lease on a directory that another client changes between any two uses.

Such a lease serves no request, and its recall delays every change by a round trip. A path walk
fetches the directory's attributes and looks one name up. Any further use shows that a lease would
have paid, and the client asks for it again. Coherence does not depend on any of this.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

from cfs.core.api.meta import Attr

CHANGES_MIN = 4
"""The fetches in a row that must find a directory changed."""
PENALTY = 32
"""How many more are needed after declining has cost a request."""
DIRECTORIES_MAX = 64


class _Watched:
    __slots__ = ("changes", "lookups", "version")

    def __init__(self) -> None:
        self.version = -1
        self.changes = 0
        self.lookups = 0
        """The lookups since the last fetch."""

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

    def fetched(self, attr: Attr) -> None:
        """Note the attributes of a directory that the shard has sent."""
        watched = self._watched[attr.ino] = self._watched.pop(attr.ino, _Watched())
        if attr.version == watched.version:
            watched.reused()
        else:
            watched.changes += 1
        watched.version, watched.lookups = attr.version, 0
        if len(self._watched) > DIRECTORIES_MAX:
            self._watched.popitem(last=False)

    def looking_up(self, parent: int) -> bool:
        """Note a lookup that goes to the shard; return whether it declines the directory."""
        if (watched := self._watched.get(parent)) is not None:
            watched.lookups += 1
            if watched.lookups > 1:
                watched.reused()
        return self.declines(parent)

    def forget(self, inos: Iterable[int]) -> None:
        """Start again with directories that the client itself changes or lists."""
        for ino in inos:
            self._watched.pop(ino, None)
