"""Reads a directory tree from the shard leaders, without a session or leases."""

from __future__ import annotations

import errno
import stat
from collections.abc import AsyncGenerator
from typing import Any

from cfs.core.api.methods import META_READDIR, Method, ReplyT
from cfs.core.errors import suppress_errno
from cfs.core.ids import Ino, group_of, shard_of
from cfs.fs.root.runtime.sweep import Shards

ENTRIES = 256


class TreeReader:
    """Lists the files of a tree that clients may be changing, for scrub and tiering."""

    def __init__(self, shards: Shards, *, timeout_s: float) -> None:
        self._shards = shards
        self._timeout_s = timeout_s

    async def files(self, top: int, mode: int) -> AsyncGenerator[list[int], None]:
        """Yield the regular files at or below an inode with the given mode, a page at a time.

        One page of entries per directory level is in memory. Directories that vanish are skipped.
        """
        if stat.S_ISREG(mode):
            yield [top]
        pending = [(top, 0)] if stat.S_ISDIR(mode) else []
        while pending:
            ino, cookie = pending.pop()
            page = await self.find(META_READDIR, ino, cookie=cookie, limit=ENTRIES, lease=False)
            if page is None or not page.entries:
                continue
            if not page.end:
                pending.append((ino, page.entries[-1].cookie))
            pending += [(entry.ino, 0) for entry in page.entries if entry.kind == stat.S_IFDIR]
            yield [entry.ino for entry in page.entries if entry.kind == stat.S_IFREG]

    async def call(self, method: Method[Any, ReplyT], ino: int, **fields: Any) -> ReplyT:
        """Send a request about an inode to its shard. Raises the leader's error."""
        shard = shard_of(Ino(ino))
        request = method.request(shard=shard, session=0, ino=ino, **fields)
        return await self._shards.call(group_of(shard), method, request, timeout_s=self._timeout_s)

    async def find(self, method: Method[Any, ReplyT], ino: int, **fields: Any) -> ReplyT | None:
        """Send a request about an inode, and return None if the inode has been removed."""
        with suppress_errno(errno.ENOENT, errno.ESTALE):
            return await self.call(method, ino, **fields)
        return None
