"""Prefetches the regions around random reads into the kernel's page cache.

A small read fetches a whole chunk from storage. Once a file's small reads have cost a significant
fraction of reading it all, each region with several hits is read in one request and passed to the
kernel (STORE). Later reads there never reach the daemon, so a randomly accessed database soon reads
at memory speed. Two regions are fetched at a time, and files large enough to evict everything else
from memory are skipped. See `docs/design/mount.md`.

Prefetched data must still be current when it reaches the kernel. Against remote writers, it is
stored only under the lease that it was read under, and a recall waits for the store
(`Invalidator`). Against local writers, no prefetch starts while the file is open for writing, and
an open for writing or a truncate is answered only after earlier prefetches finish (`wait_idle`).
"""

from __future__ import annotations

import os
from collections import Counter

import trio

from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

REGION_BYTES = 4 << 20
SMALL_BYTES = 64 << 10
"""The largest read that counts as random. Larger reads come from kernel readahead."""
READS = 3
"""Number of reads in a file region that triggers its prefetch."""
READS_EACH = 1
"""Average random reads per fixed-size region at which a file is prefetched into the page cache.

They cost a tenth of reading the whole file.
"""
CONCURRENCY = 2
"""Number of file regions prefetched into the kernel's page cache concurrently.

One is fetched while another is passed to the kernel.
"""
REGIONS_MAX = 4096
"""Maximum number of file regions whose random reads are counted to decide on prefetching."""
MEMORY_PART = 4
"""Files larger than physical memory divided by this number are not prefetched."""


class RegionPrefetcher:
    """Counts random reads by region and prefetches hot regions in the background."""

    def __init__(self, files: Files, invalidator: Invalidator) -> None:
        self._files = files
        self._invalidator = invalidator
        self._reads: Counter[tuple[int, int]] = Counter()
        """The random read counts that trigger prefetching, by inode and file region."""
        self._reads_of: Counter[int] = Counter()
        self._filling: Counter[int] = Counter()
        """Number of in-flight prefetches, by inode."""
        self._ended = trio.Event()
        self._slots = trio.Semaphore(CONCURRENCY)
        self._storing = trio.Lock()
        self._queued: dict[tuple[int, int], int] = {}
        """The file regions queued for prefetching into the page cache, newest last.

        Maps inode and region to the file handle to read.
        """
        self._more = trio.Event()
        self.paused = False
        """Whether new prefetches into the kernel's page cache are suspended."""
        self._size_max = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MEMORY_PART

    def fetched(self, ino: int, fh: int, offset: int, size: int) -> None:
        """Record a read that missed the client's cache."""
        if size > SMALL_BYTES or self.paused:
            return
        region = (ino, offset // REGION_BYTES)
        self._reads[region] += 1
        self._reads_of[ino] += 1
        if self._reads[region] >= READS and self._is_worthwhile(ino):
            self._queued[region] = fh
            self._more.set()
        if len(self._reads) > REGIONS_MAX:
            for remembered in (self._reads, self._reads_of, self._queued):
                remembered.clear()

    def _is_worthwhile(self, ino: int) -> bool:
        attr = self._files.try_getattr(ino)
        if attr is None or attr.size > self._size_max:
            return False
        return self._reads_of[ino] * REGION_BYTES >= attr.size * READS_EACH

    def busy(self, ino: int) -> bool:
        """Return whether a file is being prefetched."""
        return self._filling[ino] > 0

    async def wait_idle(self, ino: int) -> None:
        """Wait until a file has no prefetch in flight."""
        while self._filling[ino]:
            await self._ended.wait()

    async def pause(self) -> None:
        """Suspend prefetching into the kernel's page cache, and wait for in-flight prefetches.

        Prefetching resumes when `paused` is cleared.
        """
        self.paused = True
        self._queued.clear()
        for ino in list(self._filling):
            await self.wait_idle(ino)

    async def run(self) -> None:
        """Prefetch queued file regions until cancelled."""
        async with open_tasks() as nursery:
            while True:
                await self._slots.acquire()
                while not self._queued:
                    self._more = trio.Event()
                    await self._more.wait()
                (ino, region), fh = self._queued.popitem()
                del self._reads[ino, region]
                self._filling[ino] += 1
                nursery.start_soon(self._prefetch, ino, fh, region * REGION_BYTES)

    async def _prefetch(self, ino: int, fh: int, offset: int) -> None:
        try:
            await self._fill(ino, fh, offset)
        except CfsError as error:  # the file was closed, or its reader will get the same error
            LOG.debug("region_not_filled", ino=ino, error=str(error))
        finally:
            self._filling[ino] -= 1
            if not self._filling[ino]:
                del self._filling[ino]
            self._ended.set()
            self._ended = trio.Event()
            self._slots.release()

    async def _fill(self, ino: int, fh: int, offset: int) -> None:
        files = self._files
        if files.handle(fh).file.ino != ino or files.is_written(ino):
            return
        lease = files.lease_epoch(ino)
        if lease is None:
            return
        data = await files.read(fh, offset, REGION_BYTES)
        async with self._storing:
            if data and files.lease_epoch(ino) == lease and not self._invalidator.pending(ino):
                await self._invalidator.store(ino, offset, data)
