"""Guarantees of the LMDB store: checksums, growth, limits, durability across reopening."""

from __future__ import annotations

import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import lmdb
import pytest

from cfs.core.errors import Corrupt, NoSpace, Unavailable
from cfs.fs.kv import lmdb_store
from cfs.fs.kv.lmdb_store import LmdbStore


def test_golden_bytes_of_a_value(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"key", b"value")], sync=True)
    store.close()
    with lmdb.open(str(tmp_path)) as env, env.begin() as txn:
        assert txn.get(b"key") == bytes.fromhex("2d0e4433") + b"value"


def test_flipped_bit_and_moved_value_are_refused(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"a", b"same"), (b"b", b"other"), (b"c", b"")], sync=True)
    store.close()
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as txn:
        txn.put(b"moved", txn.get(b"a"))
        txn.put(b"b", txn.get(b"b")[:-1] + b"R")
        txn.put(b"c", b"abc")
    store = LmdbStore(tmp_path)
    assert store.get(b"a") == b"same"
    for key in (b"b", b"c", b"moved"):
        with pytest.raises(Corrupt):
            store.get(key)
        with pytest.raises(Corrupt):
            list(store.scan(key, key + b"\0"))
    store.close()


@pytest.mark.parametrize("replacement", [b"a", b"z"])
def test_a_damaged_key_never_hides_a_record_from_a_scan(tmp_path: Path, replacement: bytes) -> None:
    keys = [b"key %04d" % number for number in range(0, 120, 2)]
    with closing(LmdbStore(tmp_path)) as store:
        store.write([(key, bytes(150)) for key in keys], sync=True)
        for key, reverse in product((b"", *keys), (False, True)):
            assert list(store.scan(key + b"x", key + b"y", reverse=reverse)) == []
        with store.file.open("r+b", buffering=0) as file:
            # These are the keys of the leaves, and of the branch page above them.
            for found in list(re.finditer(rb"key \d{4}", file.read())):
                os.pwrite(file.fileno(), replacement, found.start())
                for at, key in enumerate(keys):
                    for reverse in (False, True):
                        with suppress(Corrupt):
                            rows = store.scan(key, b"key %04d" % (2 * at + 5), reverse=reverse)
                            assert sorted(each for each, _ in rows) == keys[at : at + 3]
                os.pwrite(file.fileno(), b"k", found.start())


def test_a_flipped_bit_beside_a_key_fails_only_the_reads_of_that_record(tmp_path: Path) -> None:
    with closing(LmdbStore(tmp_path)) as store:
        store.write([(b"a key", b"a value"), (b"z", b"")], sync=True)
        with store.file.open("r+b", buffering=0) as file:
            start = (data := file.read()).index(b"a key") + len(b"a key")
            for at, bit in product(range(start, data.index(b"a value") + 7), range(8)):
                os.pwrite(file.fileno(), bytes([data[at] ^ 1 << bit]), at)
                assert list(store.scan(b"b", b"c")) == list(store.scan(b"0", b"1")) == []
                with pytest.raises(Corrupt):
                    store.get(b"a key")
                os.pwrite(file.fileno(), data[at : at + 1], at)


def test_unusable_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"not lmdb" * 2048)
    with pytest.raises(Corrupt, match=r"data\.mdb"):
        LmdbStore(tmp_path)


def test_map_grows_under_open_scans_and_reopens_at_size(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, sync=False, map_bytes=1 << 16)
    pairs = [(b"%06d" % i, b"x" * 50) for i in range(500)]
    store.write(pairs, sync=False)
    scan = store.scan(b"", b"\xff")
    first = next(scan)
    view = store.view()
    store.write([(b"big", b"y" * (1 << 21))], sync=True)
    assert [first, *scan][:500] == pairs
    with pytest.raises(Unavailable):
        view.get(b"big")
    with pytest.raises(Unavailable):
        list(view.scan(b"", b"\xff"))
    view.close()
    store.close()
    store = LmdbStore(tmp_path, map_bytes=1 << 16)
    assert store.get(b"big") == b"y" * (1 << 21)
    store.close()


def test_view_stays_at_its_instant(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path)
    store.write([(b"%04d" % i, b"old") for i in range(300)], sync=False)
    view = store.view()
    store.write([(b"%04d" % i, b"new") for i in range(400)], sync=False)
    assert list(view.scan(b"", b"\xff")) == [(b"%04d" % i, b"old") for i in range(300)]
    assert view.get(b"0000") == b"old"
    view.close()
    assert store.get(b"0000") == b"new"
    store.close()


def test_a_view_that_waits_for_the_disk_holds_up_only_a_resize(tmp_path, monkeypatch) -> None:
    store = LmdbStore(tmp_path, sync=False, map_bytes=1 << 16)
    store.write([(b"a", b"1"), (b"b", b"2")], sync=False)
    reading, answered, batch = threading.Event(), threading.Event(), lmdb_store._batch

    def slow_batch(txn, start, *arguments, **options):
        if start == b"b":
            reading.set()
            assert answered.wait(10)
        return batch(txn, start, *arguments, **options)

    monkeypatch.setattr(lmdb_store, "_batch", slow_batch)
    with ThreadPoolExecutor() as threads:
        slow = threads.submit(list, store.view().scan(b"b", b"c"))
        assert reading.wait(10)
        assert store.get(b"a") == b"1"
        assert list(store.scan(b"a", b"b")) == [(b"a", b"1")]
        resize = threads.submit(store.write, [(b"big", bytes(1 << 21))], sync=False)
        assert wait([resize], timeout=0.1).not_done
        answered.set()
        assert slow.result() == [(b"b", b"2")]
        resize.result()
    store.close()


def test_bound_is_no_space_and_changes_nothing(tmp_path: Path) -> None:
    store = LmdbStore(tmp_path, sync=False, map_bytes=1 << 16, map_bytes_max=1 << 18)
    store.write([(b"a", b"1")], sync=True)
    with pytest.raises(NoSpace):
        store.write([(b"a", b"2"), (b"big", b"z" * (1 << 20))], sync=True)
    assert store.get(b"a") == b"1"
    store.write([(b"a", None)], sync=True)
    assert store.get(b"a") is None
    store.close()
