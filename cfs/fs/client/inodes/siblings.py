"""Prefetches the layouts and data of the files that are likely to be read next.

A program that reads a directory's files in listing order (`grep -r`, `cp -r`, `tar`) would wait for
the shard and then the storage nodes once per file. Instead, the first sequential read prefetches
the next 8 files. The window doubles, up to 64, each time half of it is consumed.

A prefetched layout is kept until its file is opened. It is valid while the READ lease granted with
it lasts and the data version is unchanged. Only a reader of the same file waits for a prefetch, and
prefetch errors are ignored.
"""

from __future__ import annotations

import stat
from collections import OrderedDict

import msgspec

from cfs.core.api import meta
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Extent, Lease
from cfs.core.api.methods import META_LAYOUTS
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.inodes.walks import Walks

LENGTH = 128 << 10
"""Bytes prefetched from the start of each file: the size of the kernel's first read."""
PREFETCHED_MAX = 256
PREFETCHED_BYTES_MAX = 4 << 20
"""Maximum bytes of prefetched small-file data for files that are not open yet."""


class _Prefetched(msgspec.Struct, frozen=True):
    """The prefetched extent list of a file that is not open."""

    epoch: int
    data_version: int
    extents: tuple[Extent, ...]
    end: int
    weight: int


class SiblingPrefetcher:
    """Prefetches files when a directory's files are read in sequence."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=False)
        self._prefetched: OrderedDict[int, _Prefetched] = OrderedDict()
        self._weight = 0

    def take(self, file: File) -> None:
        """Pass a file's prefetched extents to its newly created state object."""
        if file.inode.parent:
            self._apply_prefetched(file)
            if file.tiles:
                self.reading(file)

    def _apply_prefetched(self, file: File) -> None:
        prefetched = self._prefetched.pop(file.ino, None)
        if prefetched is None:
            return
        self._weight -= prefetched.weight
        attr = self._client.cache.attr(file.ino)
        if (
            attr is None
            or prefetched.epoch != file.inode.epoch
            or file.unclean
            or self._busy(file.ino)
        ):
            return
        if attr.data_version == prefetched.data_version:
            file.take_tiles(list(prefetched.extents), 0, prefetched.end, attr)

    def _busy(self, ino: int) -> bool:
        inode = self._client.inodes.get(ino)
        return inode is not None and (inode.recall is not None or inode.pending is not None)

    def reading(self, file: File) -> None:
        """Record a read at offset 0, and prefetch the next files if access is sequential."""
        inode = file.inode
        linked = inode.attr is not None and inode.attr.nlink > 1
        names = self._walks.ahead(inode.parent, file.ino, linked=linked)
        if names:
            self._begin(names, inode.parent, inode.shard)

    # --- fetching

    def _begin(self, names: list[CachedEntry], parent: int, shard: int) -> None:
        client = self._client
        inos: list[int] = []
        cached: list[Extent] = []
        for name in names:
            if not stat.S_ISREG(name.kind) or shard_of(Ino(name.ino)) != shard:
                continue
            if name.ino in self._prefetched or self._busy(name.ino):
                continue
            inode = client.inodes.get(name.ino)
            file = None if inode is None else inode.file
            if inode is not None and inode.prefetch is not None:
                continue
            if file is not None and file.unclean:
                continue
            if file is not None and file.tiles_epoch == file.inode.epoch:
                cached.extend(file.tiles)
                continue
            if inode is None or inode.attr is None or inode.attr.size:
                inos.append(name.ino)
                client.inodes[
                    name.ino
                ].begin_prefetch()  # now, so that other hard links are skipped
        if inos or cached:
            assert client.nursery is not None
            client.nursery.start_soon(self._fetch, parent, shard, inos, cached)

    async def _fetch(self, parent: int, shard: int, inos: list[int], extents: list[Extent]) -> None:
        try:
            if inos:
                extents = extents + await self._fetch_layouts(parent, shard, inos)
        except CfsError:
            return
        finally:
            for ino in inos:
                self._client.inodes[ino].end_prefetch()
        await self._client.fetches.prefetch([e for e in extents if e.offset < LENGTH])

    async def _fetch_layouts(self, parent: int, shard: int, inos: list[int]) -> list[Extent]:
        client = self._client
        extents: list[Extent] = []
        with client.fences.request() as token:
            request = Layouts(
                shard=shard, session=client.session.id, inos=tuple(inos), length=LENGTH
            )
            reply: LayoutsReply = await client.session.read(
                shard, META_LAYOUTS, request, deadline=client.deadline()
            )
            for layout in reply.layouts:
                ino = layout.attr.ino
                inode = client.cache.store_attr(layout.attr, layout.lease & Lease.READ, token)
                if inode is None or not client.cache.leased(inode) or self._busy(ino):
                    continue
                inode.parent = parent  # no lookup will set this for a cached inode
                file = inode.file
                end = min(layout.end, layout.attr.size)
                if file is None:
                    self._keep(ino, inode.epoch, layout, end)
                elif not file.unclean:
                    file.take_tiles(list(layout.extents), 0, end, layout.attr)
                extents.extend(layout.extents)
        return extents

    def _keep(self, ino: int, epoch: int, layout: meta.LayoutReply, end: int) -> None:
        weight = sum(len(extent.inline) for extent in layout.extents)
        old = self._prefetched.pop(ino, None)
        self._weight += weight - (old.weight if old is not None else 0)
        self._prefetched[ino] = _Prefetched(
            epoch, layout.attr.data_version, layout.extents, end, weight
        )
        while len(self._prefetched) > PREFETCHED_MAX or self._weight > PREFETCHED_BYTES_MAX:
            _, oldest = self._prefetched.popitem(last=False)
            self._weight -= oldest.weight
