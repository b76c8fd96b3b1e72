"""Prefetches the directories that are likely to be listed next.

`find`, `du` and backup tools list sibling directories in sequence, which would cost one round trip
each. Concurrent requests cost a quarter as much. Results go into the cache. Only a reader of the
same directory waits for a prefetch, and prefetch errors are ignored. A prefetch recalls other
clients' leases only after a dozen directories were listed in sequence.
"""

from __future__ import annotations

from cfs.core.errors import CfsError
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.directory_reader import worth_listing
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.walks import WINDOW_MIN, Walks


class DirectoryPrefetcher:
    """Prefetches listings when sibling directories are opened in sequence."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=True)

    def opened(self, ino: int) -> None:
        """Record that a directory was opened, and prefetch those likely to be listed next."""
        client = self._client
        inode = client.inodes.get(ino)
        if inode is None or inode.attr is None or client.nursery is None:
            return
        names = self._walks.ahead(inode.attr.parent, ino)
        confident = len(names) > WINDOW_MIN
        for name in names:
            other = client.inodes.get(name.ino)
            if other is not None and self._wanted(other):
                other.begin_prefetch()
                client.nursery.start_soon(self._list, other, confident)

    def _wanted(self, inode: Inode) -> bool:
        client = self._client
        return (
            worth_listing(inode)
            and inode.prefetch is None
            and inode.recall is None
            and client.cache.leased(inode)
        )

    async def _list(self, inode: Inode, confident: bool) -> None:  # noqa: FBT001 - for the nursery
        try:
            await self._client.delegations.reader.list(
                inode, self._client.deadline(), ahead=not confident
            )
        except CfsError:
            return
        finally:
            inode.end_prefetch()
