"""Goes through the files of a bucket in the order of their keys, from any point on.

A directory sorts as its name with `/` behind it, for so all keys in it begin. One that the
delimiter `/` folds into a common prefix is not entered. A directory that the user may not list is
an error, not a gap: who keeps two places alike would take a gap for removed objects. One
that was removed since its name was read is left out.
"""

from __future__ import annotations

import errno
import stat
from bisect import bisect_left
from typing import NamedTuple

from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.gate.s3.order import Order, Window
from cfs.fs.gate.s3.tree import Bucket, Place, Tree, unless

LAST = b"\xff"
"""Comes after every byte of a key in UTF-8."""


class Item(NamedTuple):
    """A key, and the name that leads to its file or (with `/` at the end) its directory."""

    key: bytes
    place: Place
    ino: int = 0
    """What the name led to a moment ago; 0: not known."""


class _Level:
    """A directory on the way."""

    __slots__ = ("at", "base", "fresh", "ino", "window")

    def __init__(self, ino: int, base: bytes, window: Window, at: int, *, fresh: bool) -> None:
        self.ino = ino
        self.base = base
        """What all keys in it begin with."""
        self.window = window
        self.at = at
        self.fresh = fresh
        """The directory is as it was when its names were read."""


class Walk:
    """One walk; `next` gives a key after the other."""

    def __init__(
        self, tree: Tree, order: Order, bucket: Bucket, *, prefix: bytes, after: bytes,
        folds: bool, going_on: bool, versions: bool = False,
    ) -> None:  # fmt: skip
        """List what begins with `prefix` and comes after `after`.

        `folds`: a directory below that of the prefix stands for all that is in it. `going_on`: see
        `order`. `versions`: an inode that lost its name may be there still, as an older version.
        """
        self._tree = tree
        self._order = order
        self._bucket = bucket
        self._prefix = prefix
        self._after = after
        self._folds = folds
        self._going_on = going_on
        self._versions = versions
        self._levels: list[_Level] = []

    async def begin(self) -> Item | None:
        """Go to where the prefix leads; give its directory if that is empty and so an object."""
        base, slash, _ = self._prefix.rpartition(b"/")
        base += slash
        if self._after > base and not self._after.startswith(base):
            return None
        if not base:
            await self._enter(self._bucket.ino, base)
            return None
        way, ino = await self._tree.follow(
            self._bucket.ino, base[:-1].split(b"/"), self._bucket.visitor
        )
        if ino is None:
            return None
        if base == self._prefix:
            return await self._try(ino, Item(base, way[-1]))
        await self._enter(ino, base)
        return None

    async def next(self) -> Item | None:
        """Give the next key; None at the end. Raises AccessDenied."""
        while self._levels:
            level = self._levels[-1]
            names = level.window.names
            if level.at == len(names):
                self._levels.pop()
                if not level.window.whole:
                    with unless(errno.ENOENT):
                        await self._read(level.ino, level.base, names[-1] + b"\0")
                continue
            name, ino = names[level.at], level.window.inos[level.at]
            if self._versions and not level.fresh:
                ino = 0
            level.at += 1
            key = level.base + name
            if not key.startswith(self._prefix):
                self._levels.pop()
                continue
            item = Item(key, Place(level.ino, name.removesuffix(b"/")), ino)
            if not name.endswith(b"/"):
                return item
            if self._folds and not self._after.startswith(key):
                return item
            if self._folds and self._after == key:
                continue
            with unless(errno.ENOENT):
                attr = await self._tree.files.lookup(*item.place)
                if stat.S_ISDIR(attr.mode) and (found := await self._try(attr.ino, item)):
                    return found
        return None

    def skip(self, prefix: bytes) -> None:
        """Leave out the other keys that begin with what the last one began with."""
        while self._levels:
            level = self._levels[-1]
            if not level.base.startswith(prefix):
                rest = prefix[len(level.base) :] + LAST
                level.at = max(level.at, bisect_left(level.window.names, rest))
                return
            self._levels.pop()

    async def _try(self, ino: int, item: Item) -> Item | None:
        """Enter a directory; give it back if it is empty, and so an object."""
        attr = await self._tree.files.getattr(ino)
        if attr.size:
            await self._enter(ino, item.key)
            return None
        return item if item.key > self._after and not await self._tree.is_made(ino) else None

    async def _enter(self, ino: int, base: bytes) -> None:
        attr = await self._tree.files.getattr(ino)
        try:
            access.check(attr, self._bucket.visitor.caller, access.READ | access.SEARCH)
        except FsError as error:
            where = base.decode(errors="replace") or f"bucket {self._bucket.name}"
            raise FsError(error.errno, f"{where} cannot be listed: {error}") from None
        first = self._prefix[len(base) :]
        if self._after.startswith(base):
            name, slash, _ = self._after[len(base) :].partition(b"/")
            first = max(first, name + (slash or b"\0"))
        await self._read(ino, base, first)

    async def _read(self, ino: int, base: bytes, first: bytes) -> None:
        window, at, fresh = await self._order.names(ino, first, going_on=self._going_on)
        self._levels.append(_Level(ino, base, window, at, fresh=fresh))
