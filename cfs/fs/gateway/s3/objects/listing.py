"""Builds pages of object listings: sorted keys, common prefixes and object metadata."""

from __future__ import annotations

import errno
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.errors import suppress_errno
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.keys import KEY_BYTES_MAX
from cfs.fs.gateway.s3.objects.metadata import (
    XATTR,
    ObjectMetadata,
    decode_metadata,
    listed_metadata,
    read_metadata,
    size_of,
)
from cfs.fs.gateway.s3.objects.order import Order
from cfs.fs.gateway.s3.objects.tree import Bucket, Tree

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.fs.gateway.s3.objects.walk import KEYS_MAX as KEYS_MAX
from cfs.fs.gateway.s3.objects.walk import Item, Walk
from cfs.fs.gateway.s3.objects.walk import ListQuery as ListQuery
from cfs.fs.gateway.s3.objects.walk import common_prefix as common_prefix
from cfs.net.tasks import run_all

CONCURRENCY = 64


class ListedObject(NamedTuple):
    """An S3 object as a listing shows it."""

    key: bytes
    attr: Attr
    metadata: ObjectMetadata

    @property
    def size(self) -> int:
        """The S3 object's size in bytes; 0 for a directory."""
        return size_of(self.attr)


class Page(NamedTuple):
    """One page of an S3 object listing."""

    entries: list[ListedObject]
    common: list[bytes]
    last: bytes
    """The key or common prefix after which the next page begins; empty: this is the last one."""
    with_history: tuple[bytes, ...] = ()
    """In an S3 version listing, the keys that have noncurrent versions or delete markers.

    Filled only if `ListQuery.versions` is set.
    """


class Lister:
    """Lists the objects of buckets."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._order = Order(tree.files)

    async def page(self, bucket: Bucket, query: ListQuery) -> Page:
        """Return one page of an S3 object listing. Raises AccessDenied."""
        if not query.limit:
            return Page([], [], b"")
        walk = Walk(self._tree, self._order, bucket, query)
        await walk.begin()
        items: list[Item] = []
        common: list[bytes] = []
        last = more = b""
        while (item := await walk.next()) is not None:
            if len(items) + len(common) == query.limit:
                more = last
                break
            last = common_prefix(item.key, query.prefix, query.delimiter)
            if last:
                common.append(last)
                walk.skip(last)
            else:
                items.append(item)
                last = item.key
        current = [item for item in items if item.is_current]
        entries = await self._described(bucket, current, prompt=query.prompt)
        return Page(entries, common, more, tuple(item.key for item in items if item.has_history))

    async def _described(
        self, bucket: Bucket, items: list[Item], *, prompt: bool
    ) -> list[ListedObject]:
        """Load the attributes and metadata of listed objects, omitting any deleted meanwhile."""
        inos = [item.ino for item in items if item.ino]
        by_inode = await describe(self._files, inos, XATTR, prompt=prompt)
        by_key = {
            item.key: (by_inode[item.ino].attr, decode_metadata(*by_inode[item.ino]))
            for item in items
            if item.ino in by_inode
        }

        async def load(key: bytes) -> None:
            with suppress_errno(errno.ENOENT, errno.EACCES):
                if (result := await self._tree.lookup(bucket, key)) is not None:
                    by_key[key] = result.attr, await read_metadata(self._files, result.attr)

        unknown = [i.key for i in items if i.key not in by_key and len(i.key) <= KEY_BYTES_MAX]
        await run_all(load, unknown, at_once=CONCURRENCY)
        caller = bucket.principal.caller
        return [
            ListedObject(item.key, result[0], listed_metadata(*result, caller))
            for item in items
            if (result := by_key.get(item.key)) is not None
        ]
