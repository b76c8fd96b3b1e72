"""Files that are likely to be read next: where their bytes are, and these, asked for many at once.

Whoever reads a directory's files in the order in which it lists them (`grep -r`, `cp -r`, `tar`)
waits for the shard once a file, and then for storage nodes. Here the first that is read in a row
has those after it asked for: 8, then twice as many up to 64, again when half of them are reached.

What comes is kept until its file is opened. It counts as long as the READ lease that came with it
goes on and the file's data is of that version. Nobody waits for it but who would ask for the same,
and its failures are left for the reader to meet.
"""

from __future__ import annotations

import stat
from collections import OrderedDict

import msgspec

from cfs.core.api import meta
from cfs.core.api.layout import Layouts, LayoutsReply
from cfs.core.api.meta import Extent, Lease
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.buffers.file import File
from cfs.fs.client.client import Client
from cfs.fs.client.inodes.name import Name
from cfs.fs.client.inodes.walks import Walks

LENGTH = 128 << 10
"""What is wanted of each file from its start: the kernel's first read."""
KEPT_MAX = 256
KEPT_BYTES_MAX = 4 << 20
"""Inline bytes kept for files that are not open yet."""


class _Kept(msgspec.Struct, frozen=True):
    """What came for a file that is not open."""

    epoch: int
    data_version: int
    extents: tuple[Extent, ...]
    end: int
    weight: int


class Siblings:
    """Reads ahead of whoever reads one file of a directory after the other."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._walks = Walks(client.cache, directories=False)
        self._kept: OrderedDict[int, _Kept] = OrderedDict()
        self._weight = 0

    def take(self, file: File) -> None:
        """Give a new state what came for it."""
        if file.inode.parent:
            self._give(file)
            if file.tiles:
                self.reading(file)

    def _give(self, file: File) -> None:
        kept = self._kept.pop(file.ino, None)
        if kept is None:
            return
        self._weight -= kept.weight
        attr = self._client.cache.attr(file.ino)
        if attr is None or kept.epoch != file.inode.epoch or file.unclean or self._busy(file.ino):
            return
        if attr.data_version == kept.data_version:
            file.take_tiles(list(kept.extents), 0, kept.end, attr)

    def _busy(self, ino: int) -> bool:
        inode = self._client.inodes.get(ino)
        return inode is not None and (inode.recall is not None or inode.pending is not None)

    def reading(self, file: File) -> None:
        """Note that a file is read from its start; ask for those after it if it is one in a row."""
        inode = file.inode
        linked = inode.attr is not None and inode.attr.nlink > 1
        names = self._walks.ahead(inode.parent, file.ino, linked=linked)
        if names:
            self._begin(names, inode.parent, inode.shard)

    # --- asking

    def _begin(self, names: list[Name], parent: int, shard: int) -> None:
        client = self._client
        asked: list[int] = []
        known: list[Extent] = []
        for name in names:
            if not stat.S_ISREG(name.kind) or shard_of(Ino(name.ino)) != shard:
                continue
            if name.ino in self._kept or self._busy(name.ino):
                continue
            inode = client.inodes.get(name.ino)
            file = None if inode is None else inode.file
            if inode is not None and inode.coming is not None:
                continue
            if file is not None and file.unclean:
                continue
            if file is not None and file.tiles_epoch == file.inode.epoch:
                known.extend(file.tiles)
                continue
            if inode is None or inode.attr is None or inode.attr.size:
                asked.append(name.ino)
                client.inodes[name.ino].ask_ahead()  # at once: it may have another name here
        if asked or known:
            assert client.nursery is not None
            client.nursery.start_soon(self._fetch, parent, shard, asked, known)

    async def _fetch(
        self, parent: int, shard: int, asked: list[int], extents: list[Extent]
    ) -> None:
        try:
            if asked:
                extents = extents + await self._ask(parent, shard, asked)
        except CfsError:
            return
        finally:
            for ino in asked:
                self._client.inodes[ino].came()
        await self._client.fetches.prefetch([e for e in extents if e.offset < LENGTH])

    async def _ask(self, parent: int, shard: int, asked: list[int]) -> list[Extent]:
        client = self._client
        extents: list[Extent] = []
        with client.fences.request() as token:
            request = Layouts(
                shard=shard, session=client.session.id, inos=tuple(asked), length=LENGTH
            )
            reply: LayoutsReply = await client.session.read(
                shard, "meta.layouts", request, deadline=client.deadline()
            )
            for layout in reply.layouts:
                ino = layout.attr.ino
                inode = client.cache.learn_attr(layout.attr, layout.lease & Lease.READ, token)
                if inode is None or not client.cache.leased(inode) or self._busy(ino):
                    continue
                inode.parent = parent  # what is known already is not looked up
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
        old = self._kept.pop(ino, None)
        self._weight += weight - (old.weight if old is not None else 0)
        self._kept[ino] = _Kept(epoch, layout.attr.data_version, layout.extents, end, weight)
        while len(self._kept) > KEPT_MAX or self._weight > KEPT_BYTES_MAX:
            _, oldest = self._kept.popitem(last=False)
            self._weight -= oldest.weight
