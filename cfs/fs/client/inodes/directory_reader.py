"""Loads whole directories into the cache before an application lists them."""

from __future__ import annotations

from collections.abc import Iterable

from cfs.core.api import meta
from cfs.core.api.meta import Lease
from cfs.core.api.methods import META_READDIR
from cfs.core.meta.name_filter import NameFilter
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.leases.replies import Replies
from cfs.fs.client.limits import Limits
from cfs.fs.client.shards.session import Session
from cfs.net.tasks import open_tasks

PAGE_ENTRIES = 1024
SMALL_ENTRIES = 128
"""Maximum entries in a directory that is listed speculatively."""


def worth_listing(inode: Inode) -> bool:
    """Return whether a directory is small and not yet fully cached."""
    return not inode.complete and inode.attr is not None and inode.attr.size <= SMALL_ENTRIES


class DirectoryReader:
    """Lists directories into the cache."""

    def __init__(self, session: Session, replies: Replies, cache: Cache, limits: Limits) -> None:
        self._session = session
        self._replies = replies
        self._cache = cache
        self._limits = limits

    async def list_small(self, inodes: Iterable[Inode], deadline: float) -> None:
        """Cache the listings of the small directories among write-leased inodes, concurrently."""
        async with open_tasks() as nursery:
            for inode in inodes:
                if worth_listing(inode):
                    nursery.start_soon(self.list, inode, deadline)

    async def list(
        self, inode: Inode, deadline: float, *, ahead: bool = False, plain: bool = False
    ) -> None:
        """Cache all entries of a directory, or only a Bloom filter of them if it is large.

        `ahead` marks a speculative listing, which fails with EAGAIN rather than recall another
        client's lease. `plain` fetches no attributes, and so recalls no lease on the entries.
        """
        if inode.attr is not None and not inode.attr.size:
            inode.complete = True
            return
        ino, cookie = inode.ino, 0
        large = inode.attr is not None and inode.attr.size > self._limits.entries_unfolded
        folded = NameFilter() if large else None
        with self._replies.request() as token:
            while True:
                request = meta.ReadDir(
                    shard=inode.shard,
                    session=self._session.id,
                    ino=ino,
                    cookie=cookie,
                    limit=PAGE_ENTRIES,
                    lease=not large,
                    ahead=ahead,
                    plain=plain or large,
                    skips_overdue=True,
                )
                reply: meta.ReadDirReply = await self._session.read(
                    inode.shard, META_READDIR, request, deadline=deadline
                )
                if not self._cache.grant_directory(ino, reply.lease, token):
                    return
                if folded is not None:
                    for entry in reply.entries:
                        folded.add(entry.name)
                else:
                    self._learn_page(ino, reply, token)
                if reply.end:
                    self._cache.complete(ino, token, folded)
                    return
                cookie = reply.entries[-1].cookie

    def _learn_page(self, ino: int, reply: meta.ReadDirReply, token: int) -> None:
        for entry, modes in zip(reply.entries, reply.leased, strict=True):
            self._cache.store_entry(ino, entry, reply.at, token)
            if entry.attr is not None:
                self._cache.store_attr(entry.attr, modes & Lease.READ, token)
