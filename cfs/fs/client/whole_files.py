"""Stores a file that is complete in memory, with one operation of its shard (`meta.Store`).

Nothing is buffered or acknowledged early, and the new file gets no lease. A refusal therefore
concerns only its caller. The directory's delegation is still worth having: it shows which names are
free, and keeps the directory's attributes usable while such operations are in flight (`in_flight`).
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Attr, Caller, Extent
from cfs.core.api.methods import META_LAYOUTS
from cfs.core.errors import Condemned, FsError, NoSpace
from cfs.core.ids import Ino, shard_of
from cfs.core.meta import access, copying
from cfs.core.meta.extents import end_of
from cfs.fs.client.buffer_pool import BufferPool
from cfs.fs.client.client import Client
from cfs.fs.client.early_upload import EarlyUpload
from cfs.fs.client.names import Names
from cfs.fs.client.numbers import check_not_snapshot
from cfs.fs.data.source import Run
from cfs.net.caches import cache_limit
from cfs.net.tasks import open_tasks

FILE_BYTES_MAX = 64 << 20
"""The largest file. Its operation has at most 1,024 extents, or about 150 KB."""
BUFFER_BYTES_MAX = cache_limit(128 << 20)
"""The memory for the data of all early uploads, unless twice the dirty-data limit is less."""
JOINED_BYTES_MAX = 256 << 20
"""The largest file that is joined from others, which has about half of `copying.TILES_MAX`."""


class Joined(NamedTuple):
    """The contents of a new file, by reference to the data of existing files."""

    extents: tuple[Extent, ...]


Contents = bytes | EarlyUpload | Joined


class WholeFiles:
    """The client's operations that store a file in one step."""

    def __init__(self, client: Client, names: Names) -> None:
        self._client = client
        self._names = names
        bytes_max = min(BUFFER_BYTES_MAX, 2 * client.limits.dirty)
        self._buffers = BufferPool(bytes_max, lambda: client.nursery)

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

    async def begin(self, size: int, new: meta.Create) -> EarlyUpload | None:
        """Return the upload for a large file like `new`, or None if it must be written instead.

        That is so without memory for it, and under a quota, which a write meets before its data is
        stored.
        """
        if not self.available or size > FILE_BYTES_MAX:
            return None
        check_not_snapshot(new.parent)
        directory = await self._names.getattr(new.parent)
        if await self.has_quota(directory, new):
            return None
        data = self._buffers.take(size)
        return None if data is None else EarlyUpload(self._client, data, directory)

    async def has_quota(self, directory: Attr, new: meta.Create) -> bool:
        """Return whether a quota may apply to a new file in a directory."""
        client, shard = self._client, shard_of(Ino(directory.ino))
        await client.quotas.fetch_limits(shard, client.deadline())
        return not client.quotas.may_create(shard, directory, new)

    @asynccontextmanager
    async def uploading(self, upload: EarlyUpload) -> AsyncIterator[None]:
        """Upload the data that the block passes to `received`; it is durable afterwards.

        Raises ENOSPC, EDQUOT.
        """
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(upload.run)
                yield
        except NoSpace:
            self._client.space.refused(upload.directory.storage_class)
            raise

    async def received(self, upload: EarlyUpload, count: int) -> None:
        """Admit the next bytes of an upload's buffer. Raises ENOSPC, EDQUOT."""
        await self._admit(count, upload.directory)
        upload.arrived(count)

    async def join(self, sources: Sequence[Attr], caller: Caller | None) -> Joined | None:
        """Concatenate these versions of some files; None if they must be copied one by one.

        Raises EACCES.
        """
        client, shard = self._client, shard_of(Ino(sources[0].ino))
        sizes = [source.size for source in sources]
        if sum(sizes) > JOINED_BYTES_MAX or any(shard_of(Ino(s.ino)) != shard for s in sources):
            return None
        inos = tuple(source.ino for source in sources)
        request = Layouts(
            shard=shard, session=client.session.id, inos=inos, length=max(sizes), lease=False
        )
        reply: LayoutsReply = await client.session.read(
            shard, META_LAYOUTS, request, deadline=client.deadline()
        )
        versions = [(f.attr.ino, f.attr.data_version, end_of(f.extents)) for f in reply.layouts]
        if versions != [(source.ino, source.data_version, source.size) for source in sources]:
            return None
        joined: list[Extent] = []
        for layout in reply.layouts:
            access.check(layout.attr, caller, access.READ)
            at = end_of(joined)
            joined += (replace(e, offset=at + e.offset, inline_id=0) for e in layout.extents)
        return Joined(tuple(joined)) if 0 < len(joined) <= copying.TILES_MAX else None

    async def store(self, op: meta.Store, contents: Contents) -> Attr:
        """Store a file, after its data unless that is uploaded already; it is durable on return.

        Raises ENOSPC, EDQUOT, and as `meta.Store`; Condemned only for joined contents.
        """
        if isinstance(contents, Joined):
            return await self._names.store(replace(op, extents=contents.extents))
        client, directory = self._client, await self._names.getattr(op.parent)
        extents: Sequence[Extent] | None = None
        if isinstance(contents, EarlyUpload):
            data: bytes | memoryview = contents.data
            if _place(contents.directory) == _place(directory):
                extents = contents.extents
        else:
            data = contents
        count = len(data) if extents is None else 0
        if count:
            await self._admit(count, directory)
        avoid: tuple[bytes, ...] = ()
        while True:
            try:
                if extents is None:
                    extents = await self._upload(data, directory, avoid)
                attr = await self._names.store(replace(op, extents=tuple(extents)))
            except Condemned as error:
                avoid, extents = (*avoid, *error.detail.get("segments", ())), None
                client.uploads.forget(avoid)
            except NoSpace:
                client.space.refused(directory.storage_class)
                raise
            else:
                client.space.stored(count)
                client.volume_space.stored(directory.volume, count)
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
        self, data: bytes | memoryview, directory: Attr, avoid: tuple[bytes, ...]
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


def _place(directory: Attr) -> tuple[int, str]:
    """Return what a directory decides about the segments of its new files."""
    return directory.volume, directory.storage_class
