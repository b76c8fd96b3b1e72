"""Iterates over a bucket's keys in sorted order, from any starting point.

A walk merges sorted cursors: one on each directory that it is in, and one on each hidden area of
these directories and of those above the prefix. It reads nothing else of the bucket. A directory
sorts as its name plus `/`, the prefix of all its keys. A directory that rolls up into a common
prefix is not entered, only probed for a first key.

The directory of the prefix must be readable. Below it, directories that the user may not list are
left out, with their hidden keys. A guest gets no keys from below a directory that it may not list.
"""

from __future__ import annotations

import errno
import heapq
import itertools
import stat
from bisect import bisect_left
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from cfs.core.api.annex import ANNEX
from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError, suppress_errno
from cfs.core.meta import access
from cfs.fs.client.description import unless_silent
from cfs.fs.gateway.s3.objects import folders, keys
from cfs.fs.gateway.s3.objects.order import Order, Window
from cfs.fs.gateway.s3.objects.routes import Area
from cfs.fs.gateway.s3.objects.tree import Bucket, Route, Tree
from cfs.net.tasks import run_all

LAST = b"\xff"
"""A byte that sorts after every byte of a UTF-8 key."""
KEYS_MAX = 1000
AHEAD = 64
"""Number of subdirectories that an S3 listing looks up concurrently."""
PROBED = 32
"""Number of entries read at a time when probing a directory for any key."""
LIST = access.READ | access.SEARCH


class ListQuery(NamedTuple):
    """The parameters of an S3 object listing."""

    prefix: bytes = b""
    delimiter: bytes = b""
    after: bytes = b""
    """The key or common prefix after which an S3 listing starts.

    All keys under its common prefix are skipped, as in AWS. A user who may list only this level
    could otherwise find out the keys below it.
    """
    limit: int = KEYS_MAX
    continued: bool = False
    """Whether the S3 listing continues an earlier page, which ended at the key `after`."""
    versions: bool = False
    """Whether an S3 listing includes keys with only noncurrent versions or delete markers."""
    prompt: bool = False
    """Whether a file or common prefix that a silent client is changing is listed as it is stored.

    Otherwise the listing waits for the grace period.
    """


@dataclass(slots=True)
class Item:
    """A key found by an S3 listing; under a common prefix it may stand for a whole directory."""

    key: bytes
    is_current: bool = False
    """Whether the listed S3 key has a current version that is not a delete marker."""
    ino: int = 0
    """The S3 object's inode number when it was listed; 0 if unknown."""
    has_history: bool = False


@dataclass(slots=True)
class _Cursor:
    """An S3 listing's position in one of the directories that it reads.

    The directory is a visible one, or a hidden one of keys or versions.
    """

    ino: int
    base: bytes
    """The key prefix of the S3 listing cursor's directory."""
    section: bytes = b""
    """The subdirectory of hidden S3 gateway state being listed; empty for an ordinary directory."""
    window: Window | None = None
    at: int = 0
    is_fresh: bool = True
    """Whether the inode numbers that an S3 listing has cached for a directory are up to date."""
    has_area: bool = True
    """Whether a file unlinked from this directory may survive as a noncurrent S3 version."""
    subdirectories: dict[bytes, Attr | None] = field(default_factory=dict)
    """Prefetched attributes of the subdirectories that an S3 listing visits next.

    None stands for one that was removed or has no keys.
    """


def common_prefix(key: bytes, prefix: bytes, delimiter: bytes) -> bytes:
    """Return the common prefix that an S3 object key rolls up into, or empty if there is none."""
    if not delimiter or not key.startswith(prefix):
        return b""
    at = key.find(delimiter, len(prefix))
    return key[: at + len(delimiter)] if at >= 0 else b""


def _lists(caller: Caller | None, directory: Attr) -> bool:
    return caller is None or access.permits(directory, caller, LIST)


class Walk:
    """An iterator over a bucket's sorted keys: call `begin`, then `next` repeatedly."""

    def __init__(self, tree: Tree, order: Order, bucket: Bucket, query: ListQuery) -> None:
        self._tree = tree
        self._order = order
        self._bucket = bucket
        self._caller = bucket.principal.caller
        self._query = query
        self._floor = query.prefix
        """The lower bound for the remaining keys of the S3 listing."""
        if query.after:
            folded = common_prefix(query.after, query.prefix, query.delimiter)
            self._floor = max(query.prefix, folded + LAST if folded else query.after + b"\0")
        self._heap: list[tuple[bytes, int, int, _Cursor]] = []
        self._ranks = itertools.count()
        self._has_legacy = False
        self._first: Item | None = None

    async def begin(self) -> None:
        """Open the directory cursors for the S3 listing's prefix. Raises AccessDenied."""
        prefix = self._query.prefix
        if len(prefix) > keys.KEY_BYTES_MAX:
            return
        base = prefix[: prefix.rfind(b"/") + 1]
        route = await self._tree.route(replace(self._bucket, guest=None), base or b"\0")
        if route.is_complete and not _lists(self._caller, route.guard):
            where = base.decode(errors="replace") or f"bucket {self._bucket.name}"
            raise FsError(errno.EACCES, f"user {self._bucket.principal.uid} may not list {where}")
        if not self._is_open_to_guest(route):
            return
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
        """Return the next key of the S3 listing, or None at the end."""
        heap = self._heap
        while True:
            item, self._first = self._first, None
            if item is None:
                if not heap or not heap[0][0].startswith(self._query.prefix):
                    return None
                item = Item(heap[0][0])
            while heap and heap[0][0] == item.key:
                await self._take(heapq.heappop(heap)[-1], item)
            if item.is_current or item.has_history:
                return item

    def skip(self, prefix: bytes) -> None:
        """Skip the remaining keys under a common prefix."""
        self._floor = prefix + LAST

    async def _take(self, cursor: _Cursor, item: Item) -> None:
        """Add a directory cursor's current entry to an S3 listing, and advance the cursor."""
        assert cursor.window is not None
        if not cursor.section and item.key.endswith(b"/"):
            await self._take_directory(cursor, item)
        elif item.key >= self._floor and (not cursor.section or await self._may_see(item.key)):
            if cursor.section == keys.NONCURRENT:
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
            await self._prefetch(cursor)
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
        return key >= self._floor and bool(
            common_prefix(key, self._query.prefix, self._query.delimiter)
        )

    async def _prefetch(self, cursor: _Cursor) -> None:
        """Prefetch the attributes of an S3 listing cursor's current and upcoming subdirectories."""
        assert cursor.window is not None
        near = cursor.window.names[cursor.at : cursor.at + min(AHEAD, self._query.limit + 1)]
        wanted = [name for name in near if (cursor.base + name).startswith(self._query.prefix)]
        cursor.subdirectories = {name: None for name in wanted if name.endswith(b"/")}

        async def probe(name: bytes) -> None:
            with suppress_errno(errno.ENOENT):
                _, attr = await self._tree.step(cursor.ino, name[:-1], self._bucket.principal)
                if attr is None or not stat.S_ISDIR(attr.mode):
                    return
                is_entered = attr.size and not self._folds(cursor.base + name)
                if is_entered or await self._has_key(attr):
                    cursor.subdirectories[name] = attr

        inos = zip(near, cursor.window.inos[cursor.at : cursor.at + len(near)], strict=True)
        folded = {
            ino: name
            for name, ino in inos
            if self._query.prompt
            and name in cursor.subdirectories
            and self._folds(cursor.base + name)
        }
        others = [name for name in cursor.subdirectories if name not in folded.values()]
        await run_all(probe, others, at_once=AHEAD)
        silent = await unless_silent(self._tree.files, folded, lambda ino: probe(folded[ino]))
        cursor.subdirectories |= {folded[ino]: found.attr for ino, found in silent.items()}

    # --- cursors

    async def _open_area(self, area: Area, base: bytes) -> None:
        for section in (keys.KEYS, keys.NONCURRENT) if self._query.versions else (keys.KEYS,):
            ino = await self._tree.areas.directory(area, [section])
            if ino is not None:
                await self._seek(_Cursor(ino, base, section))

    async def _seek(self, cursor: _Cursor) -> None:
        """Move a listing cursor to its next matching name on the merge heap; drop it at its end."""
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
                    cursor.ino, first, continued=self._query.continued, quoted=bool(cursor.section)
                )
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                return
            cursor.window = window
            cursor.is_fresh = is_fresh or not cursor.has_area
        if cursor.at < len(window.names):
            # for equal keys, the file that `Tree.lookup` finds comes first
            rank = len(cursor.base) + 1 if cursor.section else 0
            heapq.heappush(
                self._heap, (cursor.base + window.names[cursor.at], rank, next(self._ranks), cursor)
            )

    def _first_name(self, cursor: _Cursor) -> bytes | None:
        """Return the smallest name in a directory that can match an S3 listing, or None."""
        if not self._floor.startswith(cursor.base):
            return b"" if self._floor < cursor.base else None
        rest = self._floor[len(cursor.base) :]
        if rest == LAST:
            return None
        name, slash, _ = rest.partition(b"/")
        return rest if cursor.section else name + slash

    # --- visibility

    def _may_list(self, directory: Attr) -> bool:
        return _lists(self._caller, directory) and _lists(self._bucket.guest, directory)

    def _is_open_to_guest(self, route: Route) -> bool:
        return all(_lists(self._bucket.guest, directory) for directory in route.directories[1:])

    async def _may_see(self, key: bytes) -> bool:
        """Return whether the requester may list an S3 key stored in a hidden gateway directory.

        The answer is the same as for a file at the key's path.
        """
        is_root = self._caller is None and self._bucket.guest is None
        if is_root or not 0 < len(key) <= keys.KEY_BYTES_MAX:
            return is_root
        with suppress_errno(errno.EACCES):
            route = await self._tree.route(self._bucket, key)
            listed = route.directories[self._query.prefix.count(b"/") :] or [route.guard]
            return all(_lists(self._caller, one) for one in listed) and self._is_open_to_guest(
                route
            )
        return False

    async def _is_object(self, empty: Attr) -> bool:
        return not await folders.is_prefix(self._tree.files, empty.ino)

    async def _has_key(self, directory: Attr) -> bool:
        """Return whether a directory is or contains an S3 object; assumed true if unreadable."""
        files = self._tree.files
        todo = [(directory.ino, 0)]
        while todo:
            ino, cookie = todo.pop()
            with suppress_errno(errno.ENOENT):
                attr = directory if ino == directory.ino else await files.getattr(ino)
                if not attr.size:
                    if await self._is_object(attr):
                        return True
                    continue
                if attr.size > attr.nlink - 2 or not self._may_list(attr):
                    return True  # it has an entry that is not a subdirectory
                handle = await files.opendir(ino)
                try:
                    page = await files.readdir(handle, cookie, PROBED, plain=True)
                finally:
                    await files.releasedir(handle)
                if any(entry.name == ANNEX for entry in page) and await self._has_hidden(ino):
                    return True
                todo += [(ino, page[-1].cookie)] if page else []
                todo += [(entry.ino, 0) for entry in page if not keys.is_reserved(entry.name)]
        return False

    async def _has_hidden(self, directory: int) -> bool:
        annex = await self._tree.areas.annex(directory)
        for section in (keys.KEYS, keys.NONCURRENT) if self._query.versions else (keys.KEYS,):
            attr = None if annex is None else await self._tree.areas.find(annex, [section])
            if attr is not None and attr.size:
                return True
        return False
