"""Prefetches the layouts and data of the files that are likely to be read next.

A program that reads a directory's files in listing order (`grep -r`, `cp -r`, `tar`) would wait for
the shard and then the storage nodes once per file. Instead, the first sequential read prefetches
the next 8 files. The window doubles, up to 64, each time half of it is consumed.

`kept_layouts` holds a prefetched layout until its file is opened. Only a reader of the same file
waits for a prefetch, and prefetch errors are ignored.
"""

from __future__ import annotations

import stat

from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Extent
from cfs.core.api.methods import META_LAYOUTS
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.kept_layouts import LENGTH
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.inodes.walks import Walks


class SiblingPrefetcher:
    """Prefetches files when a directory's files are read in sequence."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=False)

    def take(self, file: File) -> None:
        """Pass a file's prefetched extents to its newly created state object."""
        if file.inode.parent:
            self._client.layouts.apply(file)
            if file.tiles:
                self.reading(file)

    def reading(self, file: File) -> None:
        """Record a read at offset 0, and prefetch the next files if access is sequential."""
        self._client.intents.reading(file.ino)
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
            if name.ino in client.layouts or client.layouts.is_busy(name.ino):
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
        with client.replies.request() as token:
            request = Layouts(
                shard=shard, session=client.session.id, inos=tuple(inos), length=LENGTH
            )
            reply: LayoutsReply = await client.session.read(
                shard, META_LAYOUTS, request, deadline=client.deadline()
            )
            for layout in reply.layouts:
                if client.layouts.store(layout, parent, token):
                    extents.extend(layout.extents)
        return extents
