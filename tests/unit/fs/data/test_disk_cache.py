"""Tests that the disk cache saves fetches, keeps its limits, and never changes a read's result."""

from __future__ import annotations

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from storage_twin import Cluster, noise

from cfs.core.api.cluster import Profile
from cfs.core.errors import Refused
from cfs.fs.data import cache_directory, disk_cache
from cfs.fs.data.cache_directory import CacheDirectory, Range
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.uploader import Run

MIB = 1 << 20
DATA = noise(1_500_000)


class Setup:
    """A file on in-memory storage nodes, and a reader whose only cache is on disk."""

    def __init__(self, path: Path) -> None:
        self.cluster = Cluster(3, Profile(2, 1))
        self.directory = CacheDirectory(path, b"c", 64 * MIB)
        self.fetcher = self.cluster.fetcher(cache_bytes=0)
        self.disk = self.fetcher.disk = DiskCache(self.directory)

    def run(self, scenario):
        async def main():
            [self.extents] = await self.cluster.uploader().write([Run(0, DATA)])
            self.stored = sum(extent.stored for extent in self.extents)
            with trio.fail_after(120):
                async with trio.open_nursery() as nursery:
                    await self.disk.start(nursery)
                    await scenario()
                    nursery.cancel_scope.cancel()

        trio.run(main)

    async def read(self):
        """Read and check the file; return the bytes that came from storage nodes."""
        before = self.fetcher.counters.bytes_read
        assert await self.fetcher.read(self.extents, 0, len(DATA)) == DATA
        return self.fetcher.counters.bytes_read - before

    async def filled(self):
        counters = self.disk.counters
        while counters.written_bytes < counters.miss_bytes:  # noqa: ASYNC110 - `run` has a timeout
            await trio.sleep(0.01)


@pytest.fixture
def client(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_cache, "READ_TIMEOUT_S", 100.0)
    return Setup(tmp_path)


def segments(directory):
    return sorted(directory.path.glob("*-*"))


def allocated(directory):
    return sum(path.stat().st_blocks * 512 for path in segments(directory))


def segment(number, size=MIB):
    return Range(number.to_bytes(16), 0, DATA[:size])


def test_a_second_read_needs_no_storage_node_and_the_disk_holds_no_plaintext(client):
    async def scenario():
        middle = client.extents[2]
        await client.fetcher.read(client.extents, middle.offset, middle.length)
        await client.filled()
        assert await client.read() > 0
        await client.filled()
        assert await client.read() == 0
        assert client.disk.counters.corrupt == 0, "holes are misses, not damage"

    client.run(scenario)
    cached = b"".join(path.read_bytes() for path in segments(client.directory))
    assert len(cached) >= len(DATA)
    assert not any(DATA[at : at + 16] in cached for at in range(0, len(DATA), 50_000))


DAMAGE = {
    "bit": lambda data: data[:-99] + bytes([data[-99] ^ 1]) + data[-98:],
    "noise": lambda data: noise(len(data), seed=2),
    "shifted": lambda data: b"x" + data,
    "truncated": lambda data: data[: len(data) // 2],
    "zeroed": lambda data: bytes(len(data)),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_damage_is_fetched_again_and_repaired(client, kind):
    async def scenario():
        assert await client.fetcher.warm_up(client.extents) == (client.stored, 0)
        for path in segments(client.directory):
            path.write_bytes(DAMAGE[kind](path.read_bytes()))
        assert await client.read() > 0
        assert bool(client.disk.counters.corrupt) == (kind not in {"truncated", "zeroed"})
        assert client.fetcher.counters.auth_failures == 0, "the storage nodes are not at fault"
        await client.filled()
        assert await client.fetcher.warm_up(client.extents) == (0, client.stored)

    client.run(scenario)


@pytest.mark.parametrize("node", range(3))
def test_a_storage_nodes_damage_is_not_cached(client, node):
    async def scenario():
        fragments = list(client.cluster.nodes.values())[node].fragments
        for name, (header, data) in fragments.items():
            fragments[name] = header, data[::-1]
        await client.fetcher.warm_up(client.extents)
        assert await client.read() == 0

    client.run(scenario)


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EROFS])
def test_a_failed_disk_fails_only_a_warmup(client, monkeypatch, number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    async def scenario():
        assert await client.read() == await client.read() == client.stored
        assert client.disk.counters.errors > 0
        with pytest.raises(Refused, match=os.strerror(number)):
            await client.fetcher.warm_up(client.extents)

    monkeypatch.setattr(cache_directory, "_opened", fail)
    client.run(scenario)


def test_a_hung_disk_is_bypassed_and_its_queue_is_bounded(client, monkeypatch):
    async def scenario():
        await client.read()
        timeouts = client.disk.counters.errors
        await client.read()
        assert client.disk.counters.errors == timeouts > 0
        assert client.disk.counters.dropped_bytes >= 2 * client.stored - MIB

    recovered = threading.Event()
    for name, value in {"READ_TIMEOUT_S": 0.05, "PAUSE_S": 600, "QUEUE_BYTES_MAX": MIB}.items():
        monkeypatch.setattr(disk_cache, name, value)
    for call in ("read", "write"):
        monkeypatch.setattr(client.directory, call, lambda *_: recovered.wait(120))
    try:
        client.run(scenario)
    finally:
        recovered.set()


@pytest.mark.parametrize("kind", ["symlink", "writable", "file"])
def test_a_directory_that_is_not_private_is_refused(client, tmp_path, kind):
    path = client.directory.path
    if kind == "symlink":
        path.symlink_to(tmp_path)
    elif kind == "file":
        path.touch()
    else:
        path.mkdir()
        path.chmod(0o777)
    with pytest.raises(Refused, match="cannot be used"):
        trio.run(client.disk.start, None)


def test_the_format_is_a_sparse_copy_of_the_segment(tmp_path):
    CacheDirectory(tmp_path, b"\xab", MIB).write([Range(bytes(15) + b"\1", 3, b"data")])
    path = tmp_path / f"cfs-1-{os.geteuid()}" / "ab-00000000000000000000000000000001"
    assert path.read_bytes() == b"\0\0\0data"
    assert path.with_name("usage").read_text().split()[1] == "4096"


def test_eviction_deletes_the_least_recently_used_segments_and_nothing_else(tmp_path, monkeypatch):
    monkeypatch.setattr(cache_directory, "EVICTIONS_MAX", 1)
    directory = CacheDirectory(tmp_path, b"c", 4 * MIB)
    directory.write([segment(number) for number in range(4)])
    foreign = directory.path / "notes"
    foreign.touch()
    for age, path in enumerate([foreign, *segments(directory)]):
        os.utime(path, (age, age))
    directory.read(segment(0).segment_id, 0, 1)
    directory.write([segment(4)])
    assert [path.name[-1] for path in segments(directory)] == ["0", "3", "4"]
    assert foreign.exists()


def test_concurrent_writers_share_one_limit(tmp_path):
    def fill(cluster):
        directory = CacheDirectory(tmp_path, bytes([cluster]), 2 * MIB)
        for number in range(30):
            directory.write([segment(number, 100_000)])
        return directory

    with ThreadPoolExecutor(4) as pool:
        directory, *_ = pool.map(fill, range(4))
    assert MIB < allocated(directory) <= 2 * MIB


@pytest.mark.parametrize("usage", [b"", b"\xff" * 200, b"another-boot 0\n"])
def test_an_unreliable_count_is_replaced_by_a_scan(tmp_path, usage):
    directory = CacheDirectory(tmp_path, b"c", 4 * MIB)
    directory.write([segment(number) for number in range(4)])
    (directory.path / "usage").write_bytes(usage)
    directory.write([segment(4)])
    assert allocated(directory) <= 4 * MIB


def test_the_cache_yields_space_when_its_file_system_fills_up(tmp_path, monkeypatch):
    directory = CacheDirectory(tmp_path, b"c", 64 * MIB)
    directory.write([segment(number) for number in range(8)])

    def space(_):
        free = 8 * MIB - allocated(directory)
        return SimpleNamespace(f_frsize=1, f_blocks=100 * MIB, f_bavail=free)

    monkeypatch.setattr(os, "fstatvfs", space)
    directory.write([segment(8)])
    assert MIB <= allocated(directory) <= 3 * MIB
