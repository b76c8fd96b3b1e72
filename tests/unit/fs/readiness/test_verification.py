"""The benchmark and the drills notice wrong data."""

import errno

import pytest
import trio

from cfs.core.errors import Corrupt, FsError
from cfs.fs.readiness import benchmark
from cfs.fs.readiness.probe import Probe, is_intact


class StoredFiles(dict):
    async def write_file(self, path, data, *, mode, sync):
        assert sync
        self[path] = data

    async def read_file(self, path):
        if path not in self:
            raise FsError(errno.ENOENT)
        return self[path]


def test_the_probe_notices_missing_and_swapped_files():
    async def main():
        files, probe = StoredFiles(), Probe()
        for _ in range(3):
            await probe.write(files)
        files[probe.writes[1].path] = files.pop(probe.writes[2].path)
        assert [await is_intact(files, write) for write in probe.writes] == [True, False, False]

    trio.run(main)


def test_the_benchmark_notices_a_changed_block(tmp_path):
    options = benchmark.Options(blocks=2, files=1, seconds=0.01, jobs=1)
    workloads = benchmark.run(tmp_path, options, sync=lambda: None)
    assert next(workloads).operations == 2
    with (tmp_path / "0/large").open("r+b") as file:
        file.write(file.read(benchmark.BLOCK_BYTES))
    with pytest.raises(Corrupt, match="offset 1048576"):
        next(workloads)
