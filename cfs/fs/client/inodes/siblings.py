"""Prefetches the layouts and data of the files that are likely to be read next.

A program that reads a directory's files in listing order (`grep -r`, `cp -r`, `tar`) would wait for
the shard and then the storage nodes once per file. Instead, the first sequential read prefetches
the next 8 files. The window doubles, up to 64, each time half of it is consumed.

A program that reads them in another order, as a training job does, gets the layouts of the whole
directory once `intents` finds that worthwhile, but no data.

`kept_layouts` holds a prefetched layout until its file is opened. Only a reader of the same file
waits for a prefetch, and prefetch errors are ignored.
"""

from __future__ import annotations

import stat
from collections import deque
from contextlib import suppress

from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Extent
from cfs.core.api.methods import META_LAYOUTS
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.inode import Inode
from cfs.fs.client.inodes.intents import READS_MAX
from cfs.fs.client.inodes.kept_layouts import LENGTH
from cfs.fs.client.inodes.name import CachedEntry
from cfs.fs.client.inodes.walks import Walks
from cfs.net.tasks import try_start

BATCH_MAX = 128
"""The layouts in one request, which delays the shard's other requests."""


class SiblingPrefetcher:
    """Prefetches files when a directory's files are read one after another."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=False)
        self._shuffled: deque[int] = deque(maxlen=READS_MAX)
        """The latest directories whose layouts were all fetched."""

    def take(self, file: File) -> None:
        """Pass a file's prefetched extents to its newly created state object."""
        if file.inode.parent:
            self._client.layouts.apply(file)
            if file.tiles:
                self.reading(file)

    def reading(self, file: File) -> None:
        """Record a read at offset 0, and prefetch the next files if access is sequential."""
        has_missed = self._client.intents.reading(file.ino)
        inode = file.inode
        linked = inode.attr is not None and inode.attr.nlink > 1
        names = self._walks.ahead(
            inode.parent, file.ino, linked=linked, shuffled=inode.parent in self._shuffled
        )
        if names:
            self._begin(names, inode.parent, inode.shard)
        elif has_missed and not any(tile.inline for tile in file.tiles):
            self._missed(inode.parent)  # inline data would soon displace the kept layouts

    def _missed(self, parent: int) -> None:
        client = self._client
        attr = None if self._walks.is_prefetching(parent) else client.cache.attr(parent)
        if attr is not None and client.intents.wants_layouts(client.inodes[parent], attr.size):
            self._shuffled.append(parent)
            try_start(client.nursery, self._fetch_directory, parent)

    # --- fetching

    async def _fetch_directory(self, parent: int) -> None:
        """Cache a directory's names, and the attributes and layouts of its unknown files."""
        client, directory = self._client, self._client.inodes[parent]
        with suppress(CfsError):
            if not directory.complete:
                reader = client.delegations.reader
                await reader.list(directory, client.deadline(), ahead=True, plain=True)
            names = client.cache.present(parent)
            for at in range(0, len(names), BATCH_MAX):
                if inos := [n.ino for n in names[at : at + BATCH_MAX] if self._lacks(directory, n)]:
                    await self._fetch_layouts(parent, directory.shard, inos)

    def _lacks(self, directory: Inode, name: CachedEntry) -> bool:
        inode = self._client.inodes.get(name.ino)
        is_known = inode is not None and (inode.modes or inode.refs)
        return (
            stat.S_ISREG(name.kind) and shard_of(Ino(name.ino)) == directory.shard and not is_known
        )

    def _begin(self, names: list[CachedEntry], parent: int, shard: int) -> None:
        client = self._client
        inos: list[int] = []
        cached: list[Extent] = []
        for name in names:
            if not stat.S_ISREG(name.kind) or shard_of(Ino(name.ino)) != shard:
                continue
            if name.ino in client.layouts or client.layouts.is_busy(name.ino):
                cached.extend(client.layouts.extents(name.ino))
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
                shard=shard,
                session=client.session.id,
                inos=tuple(inos),
                length=LENGTH,
                all_xattrs=client.xattr_names.is_eager,
            )
            reply: LayoutsReply = await client.session.read(
                shard, META_LAYOUTS, request, deadline=client.deadline()
            )
            for layout in reply.layouts:
                if client.layouts.store(layout, parent, token):
                    extents.extend(layout.extents)
                    client.xattr_names.store_all(layout.attr, layout.xattrs, token)
        return extents
