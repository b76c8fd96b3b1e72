"""Tests of page cache prefetching around random reads."""

from __future__ import annotations

import types
from typing import Any

import trio
import trio.testing

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.kernel.prefetch import READS, READS_EACH, REGION_BYTES, RegionPrefetcher

INO, FH, SIZE = 7, 3, 4 * REGION_BYTES


class Ports:
    """A fake client and kernel cache for one file, which records the prefetched regions."""

    def __init__(self) -> None:
        self.lease: int | None = 1
        self.written = False
        self.size = SIZE
        self.stored: list[int] = []
        self.slow = trio.Event()

    def handle(self, fh: int) -> Any:
        if fh != FH:
            raise FsError(9)
        return types.SimpleNamespace(file=types.SimpleNamespace(ino=INO))

    def try_getattr(self, _ino: int) -> Any:
        return types.SimpleNamespace(size=self.size)

    def is_written(self, _ino: int) -> bool:
        return self.written

    def lease_epoch(self, _ino: int) -> int | None:
        return self.lease

    async def read(self, _fh: int, _offset: int, length: int) -> bytes:
        await self.slow.wait()
        return bytes(length)

    def pending(self, _ino: int) -> bool:
        return False

    async def store(self, _ino: int, offset: int, data: bytes) -> None:
        assert len(data) == REGION_BYTES
        self.stored.append(offset // REGION_BYTES)


async def filled(ports: Ports, fh: int = FH, *, while_reading: Any = None) -> list[int]:
    """Simulate random reads in two regions of a file; return the regions that were prefetched.

    The reads are in regions 0 and 2.
    """
    prefetcher = RegionPrefetcher(ports, ports)  # type: ignore[arg-type]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(prefetcher.run)
        for number in range(SIZE // REGION_BYTES * READS_EACH):
            prefetcher.fetched(INO, fh, number % 2 * REGION_BYTES // 2, 4096)
            prefetcher.fetched(INO, fh, 0, 1 << 20)  # too large to count
        for _ in range(READS):
            prefetcher.fetched(INO, fh, 2 * REGION_BYTES + 5, 4096)
        await trio.testing.wait_all_tasks_blocked()
        if while_reading is not None:
            while_reading()
        waited = trio.Event()

        async def open_to_write() -> None:
            await prefetcher.wait_idle(INO)
            waited.set()

        nursery.start_soon(open_to_write)
        await trio.testing.wait_all_tasks_blocked()
        assert waited.is_set() != prefetcher.busy(INO)
        ports.slow.set()
        await trio.testing.wait_all_tasks_blocked()
        assert waited.is_set()
        await prefetcher.pause()
        nursery.cancel_scope.cancel()
    return sorted(ports.stored)


def test_regions_with_several_random_reads_are_prefetched() -> None:
    async def main() -> None:
        assert await filled(Ports()) == [0, 2]

    trio.run(main)


def test_data_that_may_be_stale_is_not_stored_in_the_page_cache() -> None:
    async def main() -> None:
        written, unleased, recalled, closed = Ports(), Ports(), Ports(), Ports()
        written.written = True
        unleased.lease = None
        assert await filled(written) == []
        assert await filled(unleased) == []
        assert await filled(recalled, while_reading=lambda: setattr(recalled, "lease", 2)) in (
            [],
            [0],
        )
        assert await filled(closed, fh=FH + 1) == []

    trio.run(main)


def test_rarely_read_and_huge_files_are_not_prefetched() -> None:
    async def main() -> None:
        large, rare = Ports(), Ports()
        large.size = 1 << 50
        rare.size = 100 * SIZE
        assert await filled(large) == []
        assert await filled(rare) == []

    trio.run(main)
