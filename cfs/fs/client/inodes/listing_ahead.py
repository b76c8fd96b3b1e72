"""Directories that are likely to be listed next, asked for many at once.

`find`, `du` and backups list one directory of another after the other, and waited for the shard
each time. Many requests at once cost each a quarter. What comes is the cache's; nobody waits for it
but who would ask for the same, and its failures are left for the reader to meet. Other clients give
leases back for it only when a dozen directories were listed in a row.
"""

from __future__ import annotations

from cfs.core.errors import CfsError
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.directory_reader import worth_listing
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.walks import AHEAD_MIN, Walks


class ListingAhead:
    """Lists ahead of whoever opens one directory after the other."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=True)

    def opened(self, ino: int) -> None:
        """Note that a directory is about to be listed."""
        client = self._client
        inode = client.inodes.get(ino)
        if inode is None or inode.attr is None or client.nursery is None:
            return
        names = self._walks.ahead(inode.attr.parent, ino)
        sure = len(names) > AHEAD_MIN
        for name in names:
            other = client.inodes.get(name.ino)
            if other is not None and self._wanted(other):
                other.ask_ahead()
                client.nursery.start_soon(self._list, other, sure)

    def _wanted(self, inode: Inode) -> bool:
        client = self._client
        return (
            worth_listing(inode)
            and inode.coming is None
            and inode.recall is None
            and client.cache.leased(inode)
        )

    async def _list(self, inode: Inode, sure: bool) -> None:  # noqa: FBT001 - for the nursery
        try:
            await self._client.delegations.reader.list(
                inode, self._client.deadline(), ahead=not sure
            )
        except CfsError:
            return
        finally:
            inode.came()
