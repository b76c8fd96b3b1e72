"""A metadata node's event loop keeps running while its database is on a slow, uncached disk."""

import os
import random
import time
from contextlib import closing

import pytest
import trio

from bench.hard_disk import HardDisks, mounted, new_image
from cfs.core.kv import Writer
from cfs.fs.disk.memory import MemoryDirectory
from cfs.fs.kv import prefetch
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.warmer import Warmer
from cfs.net.system import TrioThreads
from tests.unit.fs.meta import host_cluster

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="loop devices need root")

KEYS = [b"%08d" % number for number in range(20_000)]
VALUE = bytes(300)
READS = 100


class Scattered:
    """A state machine that reads and overwrites keys all over the database."""

    def apply(self, kv: Writer, _index, command):
        if command == b"fill":
            return [kv.put(key, VALUE) for key in KEYS]
        rng = random.Random(command)
        found = sum(kv.get(key) == VALUE for key in rng.sample(KEYS, READS // 2))
        for key in rng.sample(KEYS, READS // 2):
            kv.put(key, VALUE)
        return found


def listing(state):
    starts = random.Random(1).sample(KEYS[:-20], READS // 2)
    return sum(len(list(state.scan(key, b"%08d" % (int(key) + 20)))) for key in starts)


def filled_node(tmp_path, monkeypatch, *, prefetches):
    """Return the disk image and the log of a stopped node that has stored all keys."""
    monkeypatch.setattr(prefetch, "_cold_until", 0.0)
    monkeypatch.setattr(host_cluster, "Counter", Scattered)
    monkeypatch.setattr(host_cluster, "LmdbStore", lambda p: LmdbStore(p, prefetches=prefetches))
    image, log = new_image(tmp_path / "disk.img", 1 << 28), MemoryDirectory()

    async def fill(path):
        async with host_cluster.running(path, count=1, disk=lambda _: log) as (cluster, _):
            await cluster.propose(b"fill")

    with mounted(image, tmp_path / "build") as path:
        trio.run(fill, path)
    return image, log


@pytest.mark.parametrize(
    "prefetches", [True, pytest.param(False, marks=pytest.mark.acceptance, id="control")]
)
def test_threads_take_the_page_faults(tmp_path, monkeypatch, prefetches):
    """It counts the faults of the loop's thread, because times depend on the machine's load."""
    image, log = filled_node(tmp_path, monkeypatch, prefetches=prefetches)

    async def main(path):
        async with host_cluster.running(path, count=1, disk=lambda _: log) as (cluster, nursery):
            group, gaps = await cluster.leader(), []
            nursery.start_soon(beat, gaps, scope := trio.CancelScope())
            faults = prefetch.thread_faults()
            assert (await group.propose(b"1"))[1] == READS // 2
            assert await prefetch.restarting(listing, group.state) == 10 * READS
            await trio.sleep(0.02)
            scope.cancel()
            print(f"longest wait of the loop: {1000 * max(gaps):.0f} ms")
            return prefetch.thread_faults() - faults

    with HardDisks([image]) as disks:
        faults = trio.run(main, disks.paths[0])
        assert disks.seeks[0] > READS // 2
    assert faults < 10 if prefetches else faults > READS


@pytest.mark.parametrize(
    "preloads", [True, pytest.param(False, marks=pytest.mark.acceptance, id="control")]
)
def test_a_long_read_does_not_restart_for_every_page(tmp_path, monkeypatch, preloads):
    if not preloads:
        monkeypatch.setattr(prefetch, "RESTARTS_MAX", 0)
    image, log = filled_node(tmp_path, monkeypatch, prefetches=True)
    keys, reads = random.Random(1).sample(KEYS, 1024), []

    def query(kv):
        for key in keys:
            reads.append(key)
            assert kv.get(key) == VALUE
        return listing(kv)

    async def main(path):
        async with host_cluster.running(path, count=1, disk=lambda _: log) as (cluster, _):
            state, faults = (await cluster.leader()).state, prefetch.thread_faults()
            assert await prefetch.restarting(state.query, query) == 10 * READS
            assert prefetch.thread_faults() - faults < 10

    with HardDisks([image]) as disks:
        trio.run(main, disks.paths[0])
    print(f"reads of each key: {len(reads) / len(keys):.1f}")
    assert (len(reads) < 100 * len(keys)) == preloads


def test_an_eviction_is_noticed_before_the_first_fault(tmp_path, monkeypatch):
    monkeypatch.setattr(prefetch, "_cold_until", 0.0)
    monkeypatch.setattr(prefetch, "COLD_S", 600)
    image = new_image(tmp_path / "disk.img", 1 << 28)

    async def main(store):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Warmer(store.file, TrioThreads(), lambda: 1 << 40).run)  # too large
            with trio.fail_after(60):
                while not prefetch.is_cold():  # noqa: ASYNC110 - a poll
                    await trio.sleep(0.01)
            faults = prefetch.thread_faults()
            for key in KEYS[::1000]:
                assert await prefetch.restarting(store.get, key) == VALUE
            assert prefetch.thread_faults() == faults
            nursery.cancel_scope.cancel()

    with mounted(image, tmp_path / "build") as path, closing(LmdbStore(path)) as store:
        store.write([(key, VALUE) for key in KEYS], sync=True)
    with HardDisks([image]) as disks, closing(LmdbStore(disks.paths[0], prefetches=True)) as store:
        trio.run(main, store)


async def beat(gaps, scope):
    with scope:
        while True:
            began = time.monotonic()
            await trio.sleep(0.01)
            gaps.append(time.monotonic() - began - 0.01)
