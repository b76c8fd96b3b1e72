"""Stores a small file that is complete in memory, with one operation of its shard (`meta.Store`).

Nothing is buffered or acknowledged early, and the new file gets no lease. A refusal therefore
concerns only its caller. The directory's delegation is still worth having: it shows which names are
free, and keeps the directory's attributes usable while such operations are in flight (`in_flight`).
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Attr, Extent
from cfs.core.errors import Condemned, FsError, NoSpace
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.client import Client
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import check_not_snapshot
from cfs.fs.data.source import Run


class WholeFiles:
    """The client's operations that store a file in one step."""

    def __init__(self, client: Client, names: Names) -> None:
        self._client = client
        self._names = names

    @property
    def available(self) -> bool:
        """Whether the cluster's feature level has the operation."""
        return self._client.router.level() >= levels.WHOLE_FILES

    async def new_number(self, parent: int) -> int:
        """Return an inode number for a new file in a directory."""
        check_not_snapshot(parent)
        client, shard = self._client, shard_of(Ino(parent))
        await client.delegations.directory(parent, client.deadline())
        while not (ino := client.delegations.take_number(shard)):
            await client.delegations.reserve(shard, client.deadline())
        return ino

    async def store(self, op: meta.Store, data: bytes) -> Attr:
        """Upload the data of a file, and store the file; it is durable on return.

        Raises ENOSPC, EDQUOT, and as `meta.Store`.
        """
        client, directory = self._client, await self._names.getattr(op.parent)
        if data:
            await self._admit(len(data), directory)
        avoid: tuple[bytes, ...] = ()
        while True:
            try:
                extents = await self._upload(data, directory, avoid)
                attr = await self._names.store(replace(op, extents=tuple(extents)))
            except Condemned as error:
                avoid += tuple(error.detail.get("segments", ()))
                client.uploads.forget(avoid)
            except NoSpace:
                client.space.refused(directory.storage_class)
                raise
            else:
                client.space.stored(len(data))
                client.volume_space.stored(directory.volume, len(data))
                return attr

    async def _admit(self, count: int, directory: Attr) -> None:
        """Wait for the volume's key and bandwidth, and check the free space, as a write does."""
        client, volume = self._client, directory.volume
        await client.volume_rates.transfer(volume, count)
        if volume:
            if not client.uploads.has_key(volume):
                await client.uploads.fetch_key(volume)
            while not client.volume_space.admits(volume, count):
                await client.volume_space.refresh(volume, count)
            client.volume_space.accepted(volume, count)
        space, name = client.space, directory.storage_class
        if not space.admits(count, name) and not await space.check(count, name):
            raise FsError(errno.ENOSPC)

    async def _upload(
        self, data: bytes, directory: Attr, avoid: tuple[bytes, ...]
    ) -> Sequence[Extent]:
        uploads = self._client.uploads
        if len(data) <= self._client.limits.inline_awaited:
            return [uploads.inline(0, data, directory.volume)] if data else []
        (extents,) = await uploads.write(
            [Run(0, memoryview(data))],
            avoid=avoid,
            storage_class=directory.storage_class,
            volume=directory.volume,
        )
        return extents
