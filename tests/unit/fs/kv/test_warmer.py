"""Tests when a database is read into the page cache again."""

import pytest
import trio
from trio.testing import MockClock

from cfs.fs.kv import warmer
from tests.unit.fs.root.fakes import InlineThreads


@pytest.mark.parametrize(
    ("faults_per_s", "sharers", "readings"),
    [(warmer.FAULTS_MIN, 1, 2), (warmer.FAULTS_MIN - 1, 1, 0), (1000, 2, 0)],
    ids=["evicted", "rare faults", "too large"],
)
def test_only_an_evicted_file_that_fits_is_read(
    monkeypatch, tmp_path, faults_per_s, sharers, readings
):
    file, offsets = tmp_path / "data.mdb", []
    file.write_bytes(bytes(2500))
    assert warmer._memory_bytes() > 1 << 20
    monkeypatch.setattr(warmer, "SAMPLED_PAGES", 0)
    monkeypatch.setattr(warmer, "PIECE_BYTES", 1000)
    monkeypatch.setattr(warmer, "_memory_bytes", lambda: 5000)
    monkeypatch.setattr(warmer, "thread_faults", lambda: faults_per_s * round(trio.current_time()))
    monkeypatch.setattr(warmer.os, "pread", lambda _file, _length, offset: offsets.append(offset))

    async def main():
        with trio.move_on_after(1.5 * warmer.REST_S):
            await warmer.Warmer(file, InlineThreads(), lambda: sharers).run()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert offsets == [0, 1000, 2000] * readings
