"""Fills the kernel's page cache around random reads.

A small read costs a whole chunk from storage. Once those of a file have cost a good part of reading
it all, regions that several of them fell into are read in one go and given to the kernel (STORE):
what is read there next asks nobody, and a database that is looked up here and there is soon read at
memory speed. Two regions at a time; a file that could push everything else out of memory is left
alone. See `docs/design/mount.md`.

What is given to the kernel must still be true when it arrives. Other machines: it goes only under
the lease it was read under, and a recall waits for it (`Invalidator`). This machine: not while
anybody has the file open for writing; whoever has opened it so, or has cut it, is answered when
what was begun before is over (`over`).
"""

from __future__ import annotations

import os
from collections import Counter

import structlog
import trio

from cfs.core.errors import CfsError
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.net.tasks import open_tasks

_LOG = structlog.get_logger()

REGION_BYTES = 4 << 20
SMALL_BYTES = 64 << 10
"""Reads up to this long count: longer ones are of a kernel that reads ahead by itself."""
READS = 3
"""So many in a region, before it is filled."""
READS_EACH = 1
"""So many for each region of the file on average, before any is: a tenth of what all would cost."""
AT_ONCE = 2
"""One is fetched while the other is given to the kernel."""
REGIONS_MAX = 4096
"""Regions that are remembered."""
MEMORY_PART = 4
"""A file longer than this part of the machine's memory is left alone."""


class Around:
    """Remembers where random reads fell, and fills regions in a task of its own."""

    def __init__(self, files: Files, invalidator: Invalidator) -> None:
        self._files = files
        self._invalidator = invalidator
        self._reads: Counter[tuple[int, int]] = Counter()
        """By inode and region."""
        self._reads_of: Counter[int] = Counter()
        self._filling: Counter[int] = Counter()
        """By inode, regions."""
        self._ended = trio.Event()
        self._turns = trio.Semaphore(AT_ONCE)
        self._storing = trio.Lock()
        self._wanted: dict[tuple[int, int], int] = {}
        """Handles to read through, by inode and region; the newest last."""
        self._more = trio.Event()
        self.paused = False
        """Nothing is begun."""
        self._size_max = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // MEMORY_PART

    def fetched(self, ino: int, fh: int, offset: int, size: int) -> None:
        """Note a read whose bytes had to be fetched."""
        if size > SMALL_BYTES or self.paused:
            return
        region = (ino, offset // REGION_BYTES)
        self._reads[region] += 1
        self._reads_of[ino] += 1
        if self._reads[region] >= READS and self._is_worth(ino):
            self._wanted[region] = fh
            self._more.set()
        if len(self._reads) > REGIONS_MAX:
            for remembered in (self._reads, self._reads_of, self._wanted):
                remembered.clear()

    def _is_worth(self, ino: int) -> bool:
        attr = self._files.try_getattr(ino)
        if attr is None or attr.size > self._size_max:
            return False
        return self._reads_of[ino] * REGION_BYTES >= attr.size * READS_EACH

    def busy(self, ino: int) -> bool:
        """Tell whether a file's pages are being filled."""
        return self._filling[ino] > 0

    async def over(self, ino: int) -> None:
        """Return when a file's pages are not being filled."""
        while self._filling[ino]:
            await self._ended.wait()

    async def pause(self) -> None:
        """Begin nothing more until `paused` is taken back; return when nothing is under way."""
        self.paused = True
        self._wanted.clear()
        for ino in list(self._filling):
            await self.over(ino)

    async def run(self) -> None:
        """Fill what is wanted, until cancelled."""
        async with open_tasks() as nursery:
            while True:
                await self._turns.acquire()
                while not self._wanted:
                    self._more = trio.Event()
                    await self._more.wait()
                (ino, region), fh = self._wanted.popitem()
                del self._reads[ino, region]
                self._filling[ino] += 1
                nursery.start_soon(self._take_turn, ino, fh, region * REGION_BYTES)

    async def _take_turn(self, ino: int, fh: int, offset: int) -> None:
        try:
            await self._fill(ino, fh, offset)
        except CfsError as error:  # closed meanwhile, or whoever reads it meets the error
            _LOG.debug("region_not_filled", ino=ino, error=str(error))
        finally:
            self._filling[ino] -= 1
            if not self._filling[ino]:
                del self._filling[ino]
            self._ended.set()
            self._ended = trio.Event()
            self._turns.release()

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
