"""Tests how the LMDB store detects and reports a damaged file."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from pathlib import Path

import lmdb
import pytest

from cfs.core.errors import Corrupt
from cfs.fs.kv import examine, lmdb_store
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.pages import miscount_of, truncation_of


@pytest.mark.parametrize("scanned", [False, True])
def test_a_store_that_hit_damage_is_checked_at_the_next_start(
    tmp_path: Path, *, scanned: bool
) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"key", b"a value to be found")], sync=True)
    store.close()
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"a value to be found", b"a value to be lost!"))
    store = LmdbStore(tmp_path)
    with pytest.raises(Corrupt):
        list(store.scan(b"", b"z")) if scanned else store.get(b"key")
    store.close()  # a clean close must not forget the damage
    with pytest.raises(Corrupt, match="rebuild it"):
        LmdbStore(tmp_path)


SHORT_SEEDS = (3, 72)
"""Random seeds that produce an LMDB file shorter than the page count in its header."""


def change_at_random(path: Path, chance: random.Random) -> int:
    """Make random LMDB commits; count those that leave the file shorter than its header says.

    The file is checked after each commit.
    """
    file, short = path / "data.mdb", 0
    span, size = chance.choice((300, 3000)), chance.choice((20, 500, 6000))
    with lmdb.open(str(path), map_size=1 << 28, sync=False, readahead=False) as env:
        for _ in range(chance.randrange(2, 25)):
            with env.begin(write=True) as txn:
                for _ in range(chance.randrange(1, chance.choice((10, 200, 1000)))):
                    key = b"F%08d" % chance.randrange(span)
                    if chance.random() < 0.5:
                        txn.put(key, chance.randbytes(chance.randrange(size)))
                    else:
                        txn.delete(key)
            assert (truncation_of(file), miscount_of(file)) == ("", "")
            short += file.stat().st_size < (env.info()["last_pgno"] + 1) * env.stat()["psize"]
    return short


def test_a_valid_short_file_is_distinguished_from_a_truncated_one(tmp_path: Path) -> None:
    short = 0
    for seed in SHORT_SEEDS:
        (tmp_path / str(seed)).mkdir()
        short += change_at_random(tmp_path / str(seed), random.Random(seed))
    assert short
    store = LmdbStore(tmp_path / "store")
    store.write([(b"%05d" % n, bytes(100)) for n in range(5000)], sync=True)
    store.close()
    file = tmp_path / "store" / "data.mdb"
    os.truncate(file, file.stat().st_size // 2)
    with pytest.raises(Corrupt, match="it is truncated"):
        LmdbStore(tmp_path / "store")


@pytest.mark.parametrize("damaged", [False, True])
def test_a_large_store_is_usable_during_its_integrity_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, damaged: bool
) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"%05d" % n, b"value %05d" % n) for n in range(20_000)], sync=True)
    store.close()
    if damaged:
        file = tmp_path / "data.mdb"
        file.write_bytes(file.read_bytes().replace(b"value 19990", b"other 19990"))
    (tmp_path / "in-use").touch()  # as after a crash
    monkeypatch.setattr(lmdb_store, "STARTUP_WAIT_S", 0.001)
    store = LmdbStore(tmp_path)
    deadline = time.monotonic() + 60
    with pytest.raises(Corrupt, match="is damaged") if damaged else pytest.MonkeyPatch.context():
        while (tmp_path / "in-use").exists() and time.monotonic() < deadline:
            store.write([(b"00001", b"value 00001")], sync=False)
            assert store.get(b"00002") == b"value 00002"
            if store._examination is not None and store._examination.complete:
                break
    store.close()
    assert (tmp_path / "in-use").exists() == damaged


def test_an_integrity_check_resumes_from_saved_progress(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"%05d" % n, b"value %05d" % n) for n in range(3000)], sync=True)
    store.close()
    progress = tmp_path / examine.PROGRESS
    seen: list[str] = []
    monkeypatch.setattr(examine, "SLICE_S", 0.0)
    write = Path.write_text
    monkeypatch.setattr(
        Path, "write_text", lambda path, text: seen.append(text) or write(path, text)
    )
    assert examine.damage_of(tmp_path) == ""
    assert len(seen) > 5
    assert not progress.exists()
    half = len(seen) // 2
    write(progress, seen[half])
    again, seen[:] = list(seen), []
    assert examine.damage_of(tmp_path) == ""
    assert seen[-1] == again[-1]
    assert len(seen) < len(again)
    write(progress, "another-boot " + again[half].split()[1])
    seen.clear()
    assert examine.damage_of(tmp_path) == ""
    assert seen == again


def test_a_killed_integrity_check_has_no_result(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"key", b"value")], sync=True)
    store.close()
    examination = examine.IntegrityCheck(tmp_path)
    examination.stop()
    assert examination.wait() is None
    assert examine.examine(tmp_path) == ""


def test_the_integrity_check_works_in_a_limited_address_space(tmp_path: Path) -> None:
    def check() -> tuple[int, str]:
        command = ["prlimit", f"--as={8 << 30}", sys.executable, "-m", examine.__name__, tmp_path]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout

    store = LmdbStore(tmp_path, map_bytes=lmdb_store.MAP_BYTES_MAX)
    store.write([(b"key", b"intact")], sync=True)
    store.close()
    assert check() == (0, "")
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"intact", b"broken"))
    assert "checksum" in check()[1]


def test_a_lack_of_memory_is_not_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_arguments: object, **_options: object) -> None:
        raise lmdb.MemoryError("Cannot allocate memory")

    LmdbStore(tmp_path).close()
    monkeypatch.setattr(lmdb, "open", fail)
    with pytest.raises(lmdb.MemoryError):
        examine.damage_of(tmp_path)


@pytest.mark.parametrize(
    ("crash", "free", "error"),
    [("BUS", 0, OSError), ("BUS", 1 << 30, Corrupt), ("SEGV", 0, Corrupt)],
)
def test_a_bus_error_on_a_full_disk_is_not_reported_as_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crash: str, free: int, error: type[Exception]
) -> None:
    LmdbStore(tmp_path).close()
    (tmp_path / "in-use").touch()
    start, command = subprocess.Popen, ["sh", "-c", f"ulimit -c 0; kill -{crash} $$"]
    monkeypatch.setattr(subprocess, "Popen", lambda _, **options: start(command, **options))
    monkeypatch.setattr(LmdbStore, "_usage", lambda _: (1 << 40, free))
    with pytest.raises(error, match="No space left" if error is OSError else f"SIG{crash}"):
        LmdbStore(tmp_path)
    assert (tmp_path / "in-use").exists()


def test_an_io_error_is_not_reported_as_corruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbStore(tmp_path)

    def fail(_batch: object) -> None:
        raise lmdb.Error("mdb_txn_commit: Input/output error")

    monkeypatch.setattr(store, "_commit", fail)
    with pytest.raises(OSError, match="Input/output error"):
        store.write([(b"key", b"value")], sync=True)
    store.close()
    assert (tmp_path / "in-use").exists()


def test_a_database_grows_beyond_its_largest_first_map(tmp_path):
    store = LmdbStore(tmp_path, map_bytes=lmdb_store.MAP_BYTES_MAX)
    store._grow()
    store.write([(b"key", b"value")], sync=True)
    assert store._env.info()["map_size"] == 2 * lmdb_store.MAP_BYTES_MAX
    store.close()
