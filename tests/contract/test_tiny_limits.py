"""Clients and storage nodes keep data intact with tiny limits, on real threads, disks and TLS."""

import random

import pytest
import trio

from cfs.core.api.store import DeleteSegments
from cfs.fs.data.cache_directory import CacheDirectory
from cfs.fs.data.disk_cache import DiskCache
from cfs.fs.data.uploader import Run
from cfs.fs.store import open_files
from tests import tiny
from tests.contract.native_storage import CLUSTER, DATA, runner
from tests.contract.test_write_paths import sender_of

cfs_engine = pytest.importorskip("cfs_engine")

LAYERS = ("cfs.fs.data.", "cfs.fs.store.", "cfs.net.")


@pytest.mark.parametrize("path", ["python", "engine"])
def test_concurrent_writes_reads_and_deletions(tmp_path, monkeypatch, request, path):
    tiny.apply(monkeypatch, {m: v for m, v in tiny.smallest().items() if m.startswith(LAYERS)})
    monkeypatch.setattr(open_files, "OPEN_FILES_MAX", 1)
    cfs_engine.set_failpoint("tiny", armed=True)
    request.addfinalizer(lambda: cfs_engine.set_failpoint("tiny", armed=False))

    async def work(storage, fetcher, rng):
        for size in (3000, 400_000, 1_500_000):
            data = rng.randbytes(size)
            [extents] = await storage.uploader.write([Run(0, data)])
            for source, whole in ((extents, data), (storage.extents, DATA)) * 3:
                at = rng.randrange(len(whole))
                length = rng.randrange(len(whole) - at) + 1
                assert await fetcher.read(source, at, length) == whole[at : at + length]
            if size > 1_000_000:  # small writes share their segments
                doomed = DeleteSegments(segments=(extents[0].segment,), round_number=1)
                for node in storage.members:
                    await storage.call(node, "store.delete", doomed)

    async def test(storage):
        for service in storage.services.values():
            service.committers()[0].disk.log.file_bytes_max = 1 << 16
        sender_of(storage, path)
        disk = DiskCache(CacheDirectory(tmp_path / "cache", CLUSTER, 2 << 20))
        await disk.start(storage.nursery)
        fetcher = storage.fetcher(path, disk)
        async with trio.open_nursery() as nursery:
            for seed in range(4):
                nursery.start_soon(work, storage, fetcher, random.Random(seed))
        assert (fetcher.counters.degraded, disk.counters.corrupt) == (0, 0)
        assert not any(service.stat().warnings for service in storage.services.values())
        if path == "engine":
            fetcher.native.collect()
            assert fetcher.native.fetched_bytes

    runner(tmp_path)(test, path)
