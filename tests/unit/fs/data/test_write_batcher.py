"""Tests the batching of small writes, including cancellation and errors."""

from __future__ import annotations

import pytest
import trio
from storage_twin import Cluster, noise, run

from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Extent
from cfs.core.errors import NoSpace
from cfs.fs.data.source import Run
from cfs.fs.data.write_batcher import ROUNDS_MAX, WriteBatcher


class _Store:
    """A fake store that records write batches and blocks them until released."""

    def __init__(self) -> None:
        self.rounds: list[list[int]] = []
        self.reading: set[int] = set()
        self.go = trio.Event()
        self.error: Exception | None = None

    async def write(self, runs: list[Run]) -> list[list[Extent]]:
        names = [r.offset for r in runs]
        self.rounds.append(names)
        self.reading.update(names)
        try:
            await self.go.wait()
            if self.error is not None:
                raise self.error
            return [[Extent(offset=r.offset, length=len(r.data), kind=0)] for r in runs]
        finally:
            self.reading.difference_update(names)


async def _write(batcher: WriteBatcher, name: int, got: dict[int, list[int]]) -> None:
    lists = await batcher.write([Run(name, b"a"), Run(name + 1, b"b")], 2)
    got[name] = [extent.offset for extents in lists for extent in extents]


def test_concurrent_writes_are_batched_and_get_their_own_extents() -> None:
    async def main() -> None:
        store = _Store()
        batcher = WriteBatcher(store.write)
        got: dict[int, list[int]] = {}
        async with trio.open_nursery() as nursery:
            for name in range(0, 2 * ROUNDS_MAX, 2):
                nursery.start_soon(_write, batcher, name, got)
                await trio.testing.wait_all_tasks_blocked()
            for name in range(100, 140, 2):
                nursery.start_soon(_write, batcher, name, got)
            await trio.testing.wait_all_tasks_blocked()
            assert len(store.rounds) == ROUNDS_MAX
            store.go.set()
        assert len(store.rounds) == ROUNDS_MAX + 1
        assert got == {name: [name, name + 1] for name in got}
        assert len(got) == ROUNDS_MAX + 20

    run(main)


@pytest.mark.parametrize("leaving", [0, 2, 4])
def test_cancelled_writer_is_no_longer_read_and_the_others_retry(leaving: int) -> None:
    async def main() -> None:
        store = _Store()
        batcher = WriteBatcher(store.write)
        got: dict[int, list[int]] = {}
        scopes = {name: trio.CancelScope() for name in (0, 2, 4)}

        async def write(name: int) -> None:
            with scopes[name]:
                await _write(batcher, name, got)
            assert name in got or not store.reading & {name, name + 1}

        async with trio.open_nursery() as nursery:
            for name in scopes:
                nursery.start_soon(write, name)
            await trio.testing.wait_all_tasks_blocked()
            assert len(store.rounds) == 1
            scopes[leaving].cancel()
            await trio.testing.wait_all_tasks_blocked()
            store.go.set()
        assert sorted(got) == sorted(set(scopes) - {leaving})

    run(main)


def test_error_reaches_every_writer_of_a_batch() -> None:
    async def main() -> None:
        store = _Store()
        store.error = NoSpace("full")
        store.go.set()
        batcher = WriteBatcher(store.write)
        failed = []

        async def write(name: int) -> None:
            try:
                await _write(batcher, name, {})
            except NoSpace:
                failed.append(name)

        async with trio.open_nursery() as nursery:
            for name in range(0, 10, 2):
                nursery.start_soon(write, name)
        assert len(failed) == 5

    run(main)


def test_concurrently_written_files_share_a_segment() -> None:
    cluster = Cluster(3, Profile(2, 1))
    data = {i: noise(20_000 + i, i) for i in range(20)}

    async def main() -> None:
        uploader = cluster.uploader()

        async def write(i: int) -> None:
            [extents] = await uploader.write([Run(0, data[i])])
            assert await cluster.fetcher().read(extents, 0, len(data[i])) == data[i]

        async with trio.open_nursery() as nursery:
            for i in data:
                nursery.start_soon(write, i)
        assert len(cluster.segments()) == 1

    run(main)
