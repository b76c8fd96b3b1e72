"""Pages of listings: keys in order, folded at a delimiter, with what is known of each object.

Keys that lie aside (`keys`) are few: all are read for each page, and merged in.
"""

from __future__ import annotations

import errno
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.gate.s3 import keys
from cfs.fs.gate.s3.notes import XATTR, Notes, notes_of, read_notes, size_of
from cfs.fs.gate.s3.order import Order
from cfs.fs.gate.s3.tree import ITSELF, Bucket, Place, Tree, unless
from cfs.fs.gate.s3.walk import LAST, Item, Walk
from cfs.net.tasks import run_all

AT_ONCE = 64
KEYS_MAX = 1000


class Entry(NamedTuple):
    """An object as a listing shows it."""

    key: bytes
    attr: Attr
    notes: Notes

    @property
    def size(self) -> int:
        """Its bytes; a directory has none."""
        return size_of(self.attr)


class Page(NamedTuple):
    """A part of a listing."""

    entries: list[Entry]
    common: list[bytes]
    last: bytes
    """The key or common prefix after which the next page begins; empty: this is the last one."""


class Wish(NamedTuple):
    """What is to be listed."""

    prefix: bytes = b""
    delimiter: bytes = b""
    after: bytes = b""
    """A key, or a common prefix: then all keys that begin with it are over."""
    most: int = KEYS_MAX
    going_on: bool = False
    """An earlier page ended at `after`."""


class Lister:
    """Lists the objects of buckets."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._order = Order(tree.files)

    async def page(self, bucket: Bucket, wish: Wish) -> Page:
        """Give the next part of a listing. Raises AccessDenied."""
        if not wish.most:
            return Page([], [], b"")
        merged = await self._begin(bucket, wish)
        items: list[Item] = []
        common: list[bytes] = []
        last = more = b""
        while (item := await merged.next()) is not None:
            if len(items) + len(common) == wish.most:
                more = last
                break
            last = folded(item.key, wish.prefix, wish.delimiter)
            if last:
                common.append(last)
                merged.skip(last)
            else:
                items.append(item)
                last = item.key
        return Page(await self._described(items), common, more)

    async def entry(self, bucket: Bucket, key: bytes) -> Entry | None:
        """Give one object as a listing shows it."""
        found = await self._tree.look(bucket, key)
        if found is None:
            return None
        return Entry(key, found.attr, await read_notes(self._files, found.attr))

    async def _begin(self, bucket: Bucket, wish: Wish) -> _Merged:
        after, over = wish.after, LAST
        folds = wish.delimiter == b"/"
        if after and folded(after, wish.prefix, wish.delimiter) == after:
            over = after  # all keys that begin so
            after += b"" if folds else LAST  # the walk leaves a directory out by itself
        _, kept = await self._tree.follow(bucket.ino, [keys.ASIDE, keys.OLDER], ITSELF)
        walk = Walk(
            self._tree, self._order, bucket, prefix=wish.prefix, after=after,
            folds=folds, going_on=wish.going_on, versions=kept is not None,
        )  # fmt: skip
        first = await walk.begin()
        aside = await self._aside(bucket, wish.prefix, after, over)
        return _Merged(walk, first, aside)

    async def _aside(self, bucket: Bucket, prefix: bytes, after: bytes, over: bytes) -> list[Item]:
        """Give the keys that lie aside, the last one first."""
        _, ino = await self._tree.follow(bucket.ino, [keys.ASIDE, keys.KEYS], ITSELF)
        found: list[Item] = []
        todo: list[tuple[int, list[bytes]]] = [] if ino is None else [(ino, [])]
        while todo:
            ino, names = todo.pop()
            for name, child, is_directory in await self._tree.entries(ino):
                if is_directory:
                    todo.append((child, [*names, name]))
                else:
                    found.append(Item(keys.key_aside([*names, name]), Place(ino, name)))
        return sorted(
            (i for i in found if i.key > after and i.key.startswith(prefix)
             and not i.key.startswith(over)),
            reverse=True,
        )  # fmt: skip

    async def _described(self, items: list[Item]) -> list[Entry]:
        """Give what is known of objects; those that went meanwhile are left away."""
        files = [item.ino for item in items if item.ino and not item.key.endswith(b"/")]
        known = await describe(self._files, files, XATTR)
        found = {
            item.key: Entry(item.key, known[item.ino].attr, notes_of(*known[item.ino]))
            for item in items
            if item.ino in known
        }

        async def look(item: Item) -> None:
            with unless(errno.ENOENT):
                attr = await self._files.lookup(*item.place)
                found[item.key] = Entry(item.key, attr, await read_notes(self._files, attr))

        replaced = [item for item in items if item.key not in found]
        await run_all(look, replaced, at_once=AT_ONCE)
        return [found[item.key] for item in items if item.key in found]


class _Merged:
    """A walk through the files, and keys that lie aside, as one."""

    def __init__(self, walk: Walk, first: Item | None, aside: list[Item]) -> None:
        self._walk = walk
        self._aside = aside
        self._ahead = first
        self._ended = False

    async def next(self) -> Item | None:
        if self._ahead is None and not self._ended:
            self._ahead = await self._walk.next()
            self._ended = self._ahead is None
        ahead = self._ahead
        if self._aside and (ahead is None or self._aside[-1].key < ahead.key):
            return self._aside.pop()
        if self._aside and ahead is not None and self._aside[-1].key == ahead.key:
            self._aside.pop()  # an older one
        self._ahead = None
        return ahead

    def skip(self, prefix: bytes) -> None:
        """Leave out the keys that begin so."""
        while self._aside and self._aside[-1].key.startswith(prefix):
            self._aside.pop()
        if self._ahead is not None and not self._ahead.key.startswith(prefix):
            return  # the walk is past them
        self._ahead = None
        self._walk.skip(prefix)


def folded(key: bytes, prefix: bytes, delimiter: bytes) -> bytes:
    """Give the common prefix that a key is folded into; empty: it stands for itself."""
    if not delimiter or not key.startswith(prefix):
        return b""
    at = key.find(delimiter, len(prefix))
    return key[: at + len(delimiter)] if at >= 0 else b""
