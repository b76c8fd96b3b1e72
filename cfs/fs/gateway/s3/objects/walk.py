"""Goes through the keys of a bucket in order, from any point on.

A walk merges sorted cursors: one on each directory that it is in, and one on each hidden area of
these directories and of those above the prefix. It reads nothing else of the bucket. A directory
sorts as its name with `/` behind it, for so all keys in it begin. One that folds into a common
prefix is not entered, only probed for a first key.

The directory of the prefix must be readable. Below it, directories that the user may not list are
left out, with their hidden keys.
"""

from __future__ import annotations

import errno
import heapq
import itertools
import stat
from bisect import bisect_left
from dataclasses import dataclass, field
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.areas import Area
from cfs.fs.gateway.s3.objects.order import Order, Window
from cfs.fs.gateway.s3.objects.tree import Bucket, Tree, unless
from cfs.net.tasks import run_all

LAST = b"\xff"
"""Comes after every byte of a key in UTF-8."""
KEYS_MAX = 1000
AHEAD = 64
"""Subdirectories that are looked at together."""
PROBED = 32
"""Entries that are read at a time in search of a first key."""
LIST = access.READ | access.SEARCH


class Wish(NamedTuple):
    """What is to be listed."""

    prefix: bytes = b""
    delimiter: bytes = b""
    after: bytes = b""
    """A key, or a common prefix: then all keys that begin with it are over."""
    most: int = KEYS_MAX
    going_on: bool = False
    """An earlier page ended at `after`."""
    versions: bool = False
    """Also list the keys that have only noncurrent versions or delete markers."""


@dataclass(slots=True)
class Item:
    """A key. If it folds into a common prefix, it may stand for all keys of a directory."""

    key: bytes
    is_current: bool = False
    """There is an object of this key."""
    ino: int = 0
    """The object's file a moment ago; 0: not known."""
    has_history: bool = False


@dataclass(slots=True)
class _Cursor:
    """A position in a directory, or in the `keys` or `versions` of an area."""

    ino: int
    base: bytes
    """What all its keys begin with."""
    section: bytes = b""
    """Its name in the area; empty: it is a visible directory."""
    window: Window | None = None
    at: int = 0
    is_fresh: bool = True
    """Its inode numbers are still those of current objects."""
    has_area: bool = True
    """A file that has lost its name here may live on as a noncurrent version."""
    subdirectories: dict[bytes, Attr | None] = field(default_factory=dict)
    """The next ones; None: it has gone or holds no key."""


def folded(key: bytes, prefix: bytes, delimiter: bytes) -> bytes:
    """Give the common prefix that a key is folded into; empty: it stands for itself."""
    if not delimiter or not key.startswith(prefix):
        return b""
    at = key.find(delimiter, len(prefix))
    return key[: at + len(delimiter)] if at >= 0 else b""


class Walk:
    """One walk: `begin`, then `next` gives one key after the other."""

    def __init__(self, tree: Tree, order: Order, bucket: Bucket, wish: Wish) -> None:
        self._tree = tree
        self._order = order
        self._bucket = bucket
        self._caller = bucket.visitor.caller
        self._wish = wish
        self._floor = wish.prefix
        """No smaller key is wanted."""
        if wish.after:
            is_over = folded(wish.after, wish.prefix, wish.delimiter) == wish.after
            self._floor = max(wish.prefix, wish.after + (LAST if is_over else b"\0"))
        self._heap: list[tuple[bytes, int, int, _Cursor]] = []
        self._ranks = itertools.count()
        self._has_legacy = False
        self._first: Item | None = None

    async def begin(self) -> None:
        """Open the cursors that the prefix leads to. Raises AccessDenied."""
        prefix = self._wish.prefix
        if len(prefix) > keys.KEY_BYTES_MAX:
            return
        base = prefix[: prefix.rfind(b"/") + 1]
        route = await self._tree.route(self._bucket, base or b"\0")
        if route.is_complete and not self._may_list(route.guard):
            where = base.decode(errors="replace") or f"bucket {self._bucket.name}"
            raise FsError(errno.EACCES, f"user {self._bucket.visitor.uid} may not list {where}")
        has_area = False
        async for area, rest in self._tree.areas.on(self._bucket, route):
            has_area = True
            self._has_legacy |= not area.is_annex
            await self._open_area(area, base[: len(base) - len(rest)] if base else b"")
        if not route.is_complete:
            return
        if route.guard.size:
            await self._seek(_Cursor(route.guard.ino, base, has_area=has_area))
        elif base and base == self._floor and await self._is_object(route.guard):
            self._first = Item(base, is_current=True)

    async def next(self) -> Item | None:
        """Give the next key; None at the end."""
        heap = self._heap
        while True:
            item, self._first = self._first, None
            if item is None:
                if not heap or not heap[0][0].startswith(self._wish.prefix):
                    return None
                item = Item(heap[0][0])
            while heap and heap[0][0] == item.key:
                await self._take(heapq.heappop(heap)[-1], item)
            if item.is_current or item.has_history:
                return item

    def skip(self, prefix: bytes) -> None:
        """Leave out the other keys that begin with a common prefix."""
        self._floor = prefix + LAST

    async def _take(self, cursor: _Cursor, item: Item) -> None:
        """Add what a cursor points at to the item of its key, and move the cursor on."""
        assert cursor.window is not None
        if not cursor.section and item.key.endswith(b"/"):
            await self._take_directory(cursor, item)
        elif item.key >= self._floor and (not cursor.section or await self._may_see(item.key)):
            if cursor.section == keys.OLDER:
                item.has_history = True
            elif not item.is_current:
                item.is_current = True
                item.ino = cursor.window.inos[cursor.at] if cursor.is_fresh else 0
        cursor.at += 1
        await self._seek(cursor)

    async def _take_directory(self, cursor: _Cursor, item: Item) -> None:
        key, floor = item.key, self._floor
        if key < floor and (not floor.startswith(key) or floor == key + LAST):
            return
        name = key[len(cursor.base) :]
        if name not in cursor.subdirectories:
            await self._look_ahead(cursor)
        attr = cursor.subdirectories.pop(name)
        if attr is None:
            return
        if self._folds(key) or (not attr.size and key >= floor):
            item.is_current = True
        elif attr.size and self._may_list(attr):
            annex = await self._tree.areas.annex(attr.ino) if attr.nlink > 2 else None
            if annex is not None:
                await self._open_area(annex, key)
            has_area = self._has_legacy or annex is not None
            await self._seek(_Cursor(attr.ino, key, has_area=has_area))

    def _folds(self, key: bytes) -> bool:
        return key >= self._floor and bool(folded(key, self._wish.prefix, self._wish.delimiter))

    async def _look_ahead(self, cursor: _Cursor) -> None:
        """Look at the subdirectory that a cursor points at, and at the next ones."""
        assert cursor.window is not None
        near = cursor.window.names[cursor.at : cursor.at + min(AHEAD, self._wish.most + 1)]
        wanted = [name for name in near if (cursor.base + name).startswith(self._wish.prefix)]
        cursor.subdirectories = {name: None for name in wanted if name.endswith(b"/")}

        async def look(name: bytes) -> None:
            with unless(errno.ENOENT):
                _, attr = await self._tree.step(cursor.ino, name[:-1], self._bucket.visitor)
                if attr is None or not stat.S_ISDIR(attr.mode):
                    return
                is_entered = attr.size and not self._folds(cursor.base + name)
                if is_entered or await self._has_key(attr):
                    cursor.subdirectories[name] = attr

        await run_all(look, list(cursor.subdirectories), at_once=AHEAD)

    # --- cursors

    async def _open_area(self, area: Area, base: bytes) -> None:
        for section in (keys.KEYS, keys.OLDER) if self._wish.versions else (keys.KEYS,):
            ino = await self._tree.areas.directory(area, [section])
            if ino is not None:
                await self._seek(_Cursor(ino, base, section))

    async def _seek(self, cursor: _Cursor) -> None:
        """Put a cursor on the heap at its next wanted name; drop it if it has none."""
        first = self._first_name(cursor)
        if first is None:
            return
        window = cursor.window
        if window is not None:
            cursor.at = bisect_left(window.names, first, cursor.at)
            if cursor.at == len(window.names) and not window.whole:
                first = max(first, window.names[-1] + b"\0")
                window = None
        if window is None:
            try:
                window, cursor.at, is_fresh = await self._order.names(
                    cursor.ino, first, going_on=self._wish.going_on, quoted=bool(cursor.section)
                )
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                return
            cursor.window = window
            cursor.is_fresh = is_fresh or not cursor.has_area
        if cursor.at < len(window.names):
            # for one key, the file that `Tree.look` finds comes first
            rank = len(cursor.base) + 1 if cursor.section else 0
            heapq.heappush(
                self._heap, (cursor.base + window.names[cursor.at], rank, next(self._ranks), cursor)
            )

    def _first_name(self, cursor: _Cursor) -> bytes | None:
        """Return the smallest name of a cursor that can lead to a wanted key; None: none can."""
        if not self._floor.startswith(cursor.base):
            return b"" if self._floor < cursor.base else None
        rest = self._floor[len(cursor.base) :]
        if rest == LAST:
            return None
        name, slash, _ = rest.partition(b"/")
        return rest if cursor.section else name + slash

    # --- what is listed

    def _may_list(self, directory: Attr) -> bool:
        return self._caller is None or access.permits(directory, self._caller, LIST)

    async def _may_see(self, key: bytes) -> bool:
        """Tell whether a hidden key would be listed if it were a file at its path."""
        if self._caller is None or not 0 < len(key) <= keys.KEY_BYTES_MAX:
            return self._caller is None
        with unless(errno.EACCES):
            directories = (await self._tree.route(self._bucket, key)).directories
            listed = directories[self._wish.prefix.count(b"/") :] or directories[-1:]
            return all(map(self._may_list, listed))
        return False

    async def _is_object(self, empty: Attr) -> bool:
        return not await folders.is_prefix(self._tree.files, empty.ino)

    async def _has_key(self, directory: Attr) -> bool:
        """Tell whether a directory is or holds an object; a closed one is taken to."""
        files = self._tree.files
        todo = [(directory.ino, 0)]
        while todo:
            ino, cookie = todo.pop()
            with unless(errno.ENOENT):
                attr = directory if ino == directory.ino else await files.getattr(ino)
                if not attr.size:
                    if await self._is_object(attr):
                        return True
                    continue
                if attr.size > attr.nlink - 2 or not self._may_list(attr):
                    return True  # it has an entry that is no subdirectory
                handle = await files.opendir(ino)
                try:
                    page = await files.readdir(handle, cookie, PROBED, plain=True)
                finally:
                    await files.releasedir(handle)
                if any(entry.name == ANNEX for entry in page) and await self._has_hidden(ino):
                    return True
                todo += [(ino, page[-1].cookie)] if page else []
                todo += [(entry.ino, 0) for entry in page if not keys.is_ours(entry.name)]
        return False

    async def _has_hidden(self, directory: int) -> bool:
        annex = await self._tree.areas.annex(directory)
        for section in (keys.KEYS, keys.OLDER) if self._wish.versions else (keys.KEYS,):
            attr = None if annex is None else await self._tree.areas.find(annex, [section])
            if attr is not None and attr.size:
                return True
        return False
