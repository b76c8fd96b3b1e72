"""Builds pages of object listings: sorted keys, common prefixes and object metadata."""

from __future__ import annotations

import errno
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.keys import KEY_BYTES_MAX
from cfs.fs.gateway.s3.objects.metadata import (
    XATTR,
    Notes,
    listed_notes,
    notes_of,
    read_notes,
    size_of,
)
from cfs.fs.gateway.s3.objects.order import Order
from cfs.fs.gateway.s3.objects.tree import Bucket, Tree, unless

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.fs.gateway.s3.objects.walk import KEYS_MAX as KEYS_MAX
from cfs.fs.gateway.s3.objects.walk import Item, Walk
from cfs.fs.gateway.s3.objects.walk import Wish as Wish
from cfs.fs.gateway.s3.objects.walk import folded as folded
from cfs.net.tasks import run_all

AT_ONCE = 64


class Entry(NamedTuple):
    """An object as a listing shows it."""

    key: bytes
    attr: Attr
    notes: Notes

    @property
    def size(self) -> int:
        """The object's size in bytes; 0 for a directory."""
        return size_of(self.attr)


class Page(NamedTuple):
    """One page of an object listing."""

    entries: list[Entry]
    common: list[bytes]
    last: bytes
    """The key or common prefix after which the next page begins; empty: this is the last one."""
    with_history: tuple[bytes, ...] = ()
    """Keys with noncurrent versions or delete markers, if `ListQuery.versions` is set."""


class Lister:
    """Lists the objects of buckets."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._order = Order(tree.files)

    async def page(self, bucket: Bucket, query: Wish) -> Page:
        """Return one page of an object listing. Raises AccessDenied."""
        if not query.most:
            return Page([], [], b"")
        walk = Walk(self._tree, self._order, bucket, query)
        await walk.begin()
        items: list[Item] = []
        common: list[bytes] = []
        last = more = b""
        while (item := await walk.next()) is not None:
            if len(items) + len(common) == query.most:
                more = last
                break
            last = folded(item.key, query.prefix, query.delimiter)
            if last:
                common.append(last)
                walk.skip(last)
            else:
                items.append(item)
                last = item.key
        entries = await self._described(bucket, [item for item in items if item.is_current])
        return Page(entries, common, more, tuple(item.key for item in items if item.has_history))

    async def _described(self, bucket: Bucket, items: list[Item]) -> list[Entry]:
        """Load the attributes and metadata of listed objects, omitting any deleted meanwhile."""
        by_inode = await describe(self._files, [item.ino for item in items if item.ino], XATTR)
        by_key = {
            item.key: (by_inode[item.ino].attr, notes_of(*by_inode[item.ino]))
            for item in items
            if item.ino in by_inode
        }

        async def look(key: bytes) -> None:
            with unless(errno.ENOENT, errno.EACCES):
                if (result := await self._tree.look(bucket, key)) is not None:
                    by_key[key] = result.attr, await read_notes(self._files, result.attr)

        unknown = [i.key for i in items if i.key not in by_key and len(i.key) <= KEY_BYTES_MAX]
        await run_all(look, unknown, at_once=AT_ONCE)
        caller = bucket.visitor.caller
        return [
            Entry(item.key, result[0], listed_notes(*result, caller))
            for item in items
            if (result := by_key.get(item.key)) is not None
        ]
