"""Keeps the layouts that arrive before their files are opened.

A layout is valid while the READ lease granted with it lasts and the data version is unchanged.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from cfs.core.api.meta import Extent, LayoutReply, Lease
from cfs.fs.client.buffers.file import File
from cfs.fs.client.inodes.cache import Cache
from cfs.net.caches import cache_limit

LENGTH = 128 << 10
"""Bytes prefetched from the start of each file: the size of the kernel's first read."""
KEPT_MAX = 2048
KEPT_BYTES_MAX = cache_limit(4 << 20)
"""Maximum bytes of extents and small-file data for files that are not open yet."""
EXTENT_BYTES = 512
"""About the memory of an extent without its inline data."""


class _Kept(msgspec.Struct, frozen=True):
    """The extent list of a file that is not open."""

    epoch: int
    data_version: int
    extents: tuple[Extent, ...]
    end: int
    weight: int


class KeptLayouts:
    """The first extents of the files that are likely to be read next."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._kept: OrderedDict[int, _Kept] = OrderedDict()
        self._weight = 0

    def __contains__(self, ino: int) -> bool:
        return ino in self._kept

    def extents(self, ino: int) -> tuple[Extent, ...]:
        """Return a file's kept extents, which may be outdated, as a hint for prefetching."""
        return self._kept[ino].extents if ino in self._kept else ()

    def is_busy(self, ino: int) -> bool:
        """Return whether a recall or a queued operation may outdate a layout on its way."""
        inode = self._cache.inodes.get(ino)
        return inode is not None and (inode.recall is not None or inode.pending is not None)

    def store(self, layout: LayoutReply, parent: int, token: int) -> bool:
        """Cache a layout from offset 0 with its attributes; False if no lease covers it."""
        inode = self._cache.store_attr(layout.attr, layout.lease & Lease.READ, token)
        if inode is None or not self._cache.leased(inode) or self.is_busy(inode.ino):
            return False
        inode.parent = parent  # no lookup will set this for a cached inode
        file = inode.file
        end = min(layout.end, layout.attr.size)
        if file is None:
            self._keep(inode.ino, inode.epoch, layout, end)
        elif not file.unclean:
            file.take_tiles(list(layout.extents), 0, end, layout.attr)
        return True

    def apply(self, file: File) -> None:
        """Pass a file's kept extents, if they are still valid, to its new state object."""
        kept = self._kept.pop(file.ino, None)
        if kept is None:
            return
        self._weight -= kept.weight
        attr = self._cache.attr(file.ino)
        if attr is None or kept.epoch != file.inode.epoch or file.unclean or self.is_busy(file.ino):
            return
        if attr.data_version == kept.data_version:
            file.take_tiles(list(kept.extents), 0, kept.end, attr)

    def _keep(self, ino: int, epoch: int, layout: LayoutReply, end: int) -> None:
        weight = sum(EXTENT_BYTES + len(extent.inline) for extent in layout.extents)
        old = self._kept.pop(ino, None)
        self._weight += weight - (old.weight if old is not None else 0)
        self._kept[ino] = _Kept(epoch, layout.attr.data_version, layout.extents, end, weight)
        while len(self._kept) > KEPT_MAX or self._weight > KEPT_BYTES_MAX:
            _, oldest = self._kept.popitem(last=False)
            self._weight -= oldest.weight
