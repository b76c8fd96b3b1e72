"""Faults of a disk's real index files and of their conversion must not cost a fragment."""

from __future__ import annotations

import errno
import itertools
import os
import random
import shutil
import sys
import threading
from contextlib import closing, suppress
from pathlib import Path

import pytest

from cfs.core import levels
from cfs.core.api.store import WarningKind
from cfs.core.errors import CfsError, NoSpace, NotFound, Unavailable
from cfs.fs.disk import whole
from cfs.fs.kv import lmdb_store, sqlite_store
from cfs.fs.store import engine, index, open_files, presence, tidying
from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.stats import stat_of
from tests.unit.fs.root.fakes import InlineThreads

from .rig import delete, listing, make_put, read, segment_of, store
from .test_large_disks import noise, open_real

PAGE = 512
SEEDS = int(os.environ.get("CFS_INDEX_SEEDS", "25"))


@pytest.fixture(autouse=True)
def tiny(monkeypatch):
    monkeypatch.setattr(sqlite_store, "PAGE_BYTES", PAGE)
    monkeypatch.setattr(sqlite_store, "BATCH_PAIRS", 4)
    monkeypatch.setattr(presence, "BLOCK_FRAGMENTS_MAX", 8)
    monkeypatch.setattr(engine, "CONVERTED_MAX", 16)
    monkeypatch.setattr(index, "RECENT_MAX", 2)
    monkeypatch.setattr(open_files, "OPEN_FILES_MAX", 2)
    monkeypatch.setattr(lmdb_store, "IntegrityCheck", None)  # `copy_of` leaves out its mark


def opened(path: Path, level: int = 9) -> Disk:
    disk = open_real(path, level)
    disk.log.file_bytes_max = 4 * 4096
    return disk


def copy_of(path: Path, target: Path) -> Path:
    shutil.rmtree(target, ignore_errors=True)
    return shutil.copytree(path, target, ignore=lambda *_: ["in-use"])


def write(disk: Disk, live: set[int], numbers: range) -> None:
    for number in numbers:
        store(disk, make_put(number, noise(number)))
        live.add(number)
        if number % 5 == 4:
            delete(disk, number - 2)
            live.discard(number - 2)
            disk.checkpoint()


def work(disk: Disk) -> None:
    """Do the background work of a node: scrub, checkpoint, remove empty files, rebuild."""
    for _ in range(2):
        with suppress(Unavailable):
            disk.walk(b"", 1000)
            store(disk, make_put(999, noise(999)))
            delete(disk, 999)
        disk.rebuild() if disk.damaged else disk.checkpoint()


def assert_holds(disk: Disk, live: set[int]) -> None:
    assert [number for number in sorted(live) if read(disk, number) != noise(number)] == []


def spoiled(rng: random.Random, data: bytes, earlier: bytes) -> bytes:
    """Return a file after a truncation, a flipped bit, or a lost or misdirected write."""
    at, other = (rng.randrange(max(1, len(data) // PAGE)) * PAGE for _ in range(2))
    flipped = bytearray(data[at : at + PAGE].ljust(PAGE, b"\0"))
    flipped[rng.randrange(rng.choice((16, PAGE)))] ^= 1 << rng.randrange(8)
    stale = earlier[at : at + PAGE].ljust(PAGE, b"\0")
    page = rng.choice(
        (None, bytes(PAGE), flipped, flipped, stale, stale, data[other : other + PAGE])
    )
    return data[:at] if page is None else data[:at] + page + data[at + PAGE :]


def test_no_damage_of_the_index_destroys_a_fragment(tmp_path):
    path, live = tmp_path / "disk", set()
    with closing(opened(path)) as disk:
        write(disk, live, range(20))
    earlier = (path / "index/fragments.db").read_bytes()
    with closing(opened(path)) as disk:
        write(disk, live, range(20, 40))
    with closing(opened(path)) as disk:
        write(disk, live, range(40, 47))
        crashed = copy_of(path, tmp_path / "crashed")
    for seed in range(SEEDS):
        rng, image = random.Random(seed), copy_of(crashed, tmp_path / "image")
        for _ in range(rng.choice((1, 1, 3))):
            file = (
                image / "index" / rng.choice(("fragments.db", "fragments.db", "fragments.db-wal"))
            )
            file.write_bytes(spoiled(rng, file.read_bytes(), earlier))
        with closing(opened(image)) as disk:
            work(disk)
            assert disk.usable, seed
            if not disk.current_warnings():  # what a scrub misses must not make a read wrong
                for number in live:
                    with suppress(NotFound, Unavailable):
                        assert read(disk, number) == noise(number)
            disk.rebuild()
            assert_holds(disk, live)


def test_a_file_is_not_removed_on_the_word_of_an_outdated_count(tmp_path):
    live = set()
    with closing(opened(tmp_path)) as disk:
        write(disk, live, range(9))
        disk.index.occupied.discard(1)
        disk.checkpoint()
        assert disk.damaged
        disk.rebuild()
        assert_holds(disk, live)


@pytest.mark.parametrize("error", [NoSpace("full"), OSError(errno.EIO, "failed")], ids=str)
def test_a_conversion_may_fail_or_crash_at_each_of_its_file_operations(
    tmp_path, monkeypatch, error
):
    original, live = tmp_path / "original", set()
    with closing(opened(original, 8)) as disk:
        write(disk, live, range(10))
    countdown = [-1]

    def failing(function, failure):
        def call(*args, **options):
            countdown[0] -= 1
            if countdown[0] == -1:
                copy_of(tmp_path / "disk", tmp_path / "crashed")
                raise failure
            return function(*args, **options)

        return call

    failure = OSError(errno.EIO, "failed")
    monkeypatch.setattr(whole, "_sync", failing(whole._sync, failure))
    for name in ("__init__", "write"):
        function = getattr(sqlite_store.SqliteStore, name)
        monkeypatch.setattr(sqlite_store.SqliteStore, name, failing(function, error))
    for step in itertools.count():
        disk, held = opened(copy_of(original, tmp_path / "disk"), 8), set(live)
        countdown[0] = step
        for number in range(10, 40):
            if countdown[0] < 0 or not disk.needs_conversion(9):
                break
            with suppress(CfsError):
                disk.convert(9)
                store(disk, make_put(number, noise(number)))
                held |= {number} if countdown[0] >= 0 else set()
                disk.checkpoint()
        has_failed, countdown[0] = countdown[0] < 0, -1
        assert_holds(disk, held)
        disk.close()
        if not has_failed:
            break
        for name in ("disk", "crashed"):
            with closing(opened(tmp_path / name)) as disk:
                for _ in range(30):
                    disk.convert(9)
                assert not disk.needs_conversion(9)
                assert not disk.current_warnings()
                assert_holds(disk, held)
    assert step > 8


def test_threads_read_write_and_tidy_while_the_index_is_converted(tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "CONVERTED_MAX", 4)
    monkeypatch.setattr(lmdb_store, "_BATCH_PAIRS", 2)
    monkeypatch.setattr(tidying, "SPARE_FILES", -100)
    monkeypatch.setattr(tidying, "SPARSE_DIVISOR", 1)
    disk, kept, errors, done = opened(tmp_path, 8), set(), [], threading.Event()
    write(disk, kept, range(20))
    compactor, numbers = tidying.Compactor(disk), itertools.count(100)

    def change():
        store(disk, make_put(number := next(numbers), noise(number)))
        assert read(disk, number) == noise(number)
        delete(disk, number)

    def look():
        assert kept <= {number for number, _ in listing(disk)}
        assert all(disk.may_hold(segment_of(number)) for number in kept)
        assert_holds(disk, kept)
        disk.walk(b"", 100)
        disk.measure()

    def repeat(step):
        try:
            while not done.wait(0.001):
                step()
        except Exception as error:  # noqa: BLE001 - the test reports it
            errors.append(error)

    threads = [threading.Thread(target=repeat, args=[f]) for f in (change, look, disk.checkpoint)]
    interval = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    try:
        for thread in threads:
            thread.start()
        for _ in range(2000):
            if disk.needs_conversion(9):
                disk.convert(9)
        for _ in range(30):
            disk.commit(compactor.next_moves() or (), ())
    finally:
        done.set()
        sys.setswitchinterval(interval)
        for thread in threads:
            thread.join()
    assert (errors, disk.current_warnings(), disk.index.is_ordered) == ([], [], True)
    disk.close()
    with closing(opened(tmp_path)) as disk:
        assert {number for number, _ in listing(disk)} == kept
        assert not disk.current_warnings()


def test_an_index_without_space_counts_as_a_full_disk(tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise NoSpace("no free space on the disk")

    with closing(opened(tmp_path, levels.newest())) as disk:
        write(disk, set(), range(3))
        with monkeypatch.context() as patch:
            patch.setattr(sqlite_store.SqliteStore, "write", refuse)
            disk.checkpoint()
        codes = stat_of([Committer(disk, InlineThreads())], ()).warning_codes
        assert [code.kind for code in codes] == [WarningKind.FULL]
