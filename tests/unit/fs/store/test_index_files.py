"""Tests which files of a disk's index are opened, replaced and removed."""

import errno
import gc
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cfs.core.errors import Corrupt
from cfs.fs.store.index_files import IndexFiles
from tests.power_failure import Ext4, needs_loop

DISK_ID = bytes(16)


def put(store, key):
    with closing(store):
        store.write([(key, b"")], sync=True)


def keys_of(store):
    with closing(store):
        return [key for key, _ in store.scan(b"", b"\xff")]


@pytest.fixture
def own(tmp_path):
    (tmp_path / "index").mkdir()
    return tmp_path / "index"


@pytest.fixture
def ssd(tmp_path):
    (tmp_path / "ssd").mkdir()
    return tmp_path / "ssd"


def test_an_unfinished_successor_is_never_continued(own):
    files = IndexFiles(own)
    put(files.open_fragments(False), b"old")
    put(files.create_successor(), b"unfinished")
    assert keys_of(files.create_successor()) == []
    assert keys_of(files.open_fragments(False)) == [b"old"]
    assert not list(own.glob("fragments.db*"))


def test_a_converted_index_opens_before_the_feature_level_is_known(own):
    files = IndexFiles(own)
    put(files.open_fragments(False), b"old")
    put(files.create_successor(), b"converted")
    files.remove_lmdb()
    assert keys_of(IndexFiles(own).open_fragments(False)) == [b"converted"]


@needs_loop
def test_an_index_on_a_read_only_disk_is_read_with_its_log_or_without_one(tmp_path):
    with Ext4(tmp_path) as disk:
        files = IndexFiles(disk.path / "closed")
        files.allows_sqlite = True
        with closing(files.open_fragments(False)) as store:
            store.write([(b"fragment", b"")], sync=True)
            shutil.copytree(disk.path / "closed", disk.path / "killed")
        assert (disk.path / "killed/fragments.db-wal").stat().st_size
        shutil.copytree(disk.path / "closed", disk.path / "no log")
        (disk.path / "no log/fragments.db-wal").unlink(missing_ok=True)
        (disk.path / "empty").mkdir()
        for name in ("fragments.db", "fragments.db-wal"):
            (disk.path / "empty" / name).touch()
        subprocess.run(["mount", "-o", "remount,ro", disk.path], check=True)
        for name in ("closed", "killed", "no log"):
            assert keys_of(IndexFiles(disk.path / name).open_fragments(False)) == [b"fragment"]
        with pytest.raises(Corrupt):
            keys_of(IndexFiles(disk.path / "empty").open_fragments(False))


def test_emptying_one_store_leaves_all_other_files(own):
    files = IndexFiles(own)
    put(files.open_fragments(False), b"fragment")
    put(files.open_dedupe(DISK_ID, False), b"chunk")
    (own / "notes").touch()
    assert keys_of(files.open_fragments(True)) == []
    assert keys_of(files.open_dedupe(DISK_ID, False)) == [b"chunk"]
    assert keys_of(files.open_dedupe(DISK_ID, True)) == []
    assert (own / "notes").exists()


def test_damaged_dedupe_entries_are_emptied_instead_of_moved(own, ssd):
    (own / "dedupe.db").write_bytes(b"damaged" * 1000)
    assert keys_of(IndexFiles(own, ssd).open_dedupe(DISK_ID, True)) == []


def test_moved_dedupe_entries_include_their_log_and_replace_older_ones(own, ssd, tmp_path):
    for place, index_dir, key in ((ssd, ssd, b"older"), (own, None, b"chunk")):
        with closing(IndexFiles(own, index_dir).open_dedupe(DISK_ID, False)) as store:
            store.write([(key, b"")], sync=False)
            shutil.copytree(place, tmp_path / "killed" / place.name)
    own, ssd = tmp_path / "killed/index", tmp_path / "killed/ssd"
    assert keys_of(IndexFiles(own, ssd).open_dedupe(DISK_ID, False)) == [b"chunk"]
    assert {path.stat().st_mode & 0o777 for path in ssd.iterdir()} == {0o600}


def test_dedupe_entries_with_a_bad_sector_are_given_up(own, ssd, monkeypatch):
    def copy_a_part(target, source, _offset, _count):
        os.write(target, os.read(source, 1000))
        raise OSError(errno.EIO, "bad sector")

    put(IndexFiles(own).open_dedupe(DISK_ID, False), b"chunk")
    monkeypatch.setattr(os, "sendfile", copy_a_part)
    assert keys_of(IndexFiles(own, ssd).open_dedupe(DISK_ID, False)) == []


def test_detached_files_leave_their_paths_alone(own):
    files = IndexFiles(own)
    files.allows_sqlite = True
    stores = [files.open_fragments(False), files.open_dedupe(DISK_ID, False)]
    names = sorted(own.iterdir())
    inodes = [os.open(name, os.O_PATH) for name in names]
    assert files.detach()
    for call in (
        lambda: files.open_fragments(True),
        lambda: files.open_dedupe(DISK_ID, True),
        files.create_successor,
        files.remove_lmdb,
    ):
        with pytest.raises(OSError, match="has been replaced"):
            call()
    while stores:
        stores.pop().close()
    gc.collect()
    links = [os.fstat(inode).st_nlink for inode in inodes]
    for inode in inodes:
        os.close(inode)
    assert links == [1] * 4


def test_files_are_not_detached_from_lmdb_or_from_a_running_call(own, monkeypatch):
    files, results = IndexFiles(own), []
    with closing(files.open_fragments(False)):
        assert not files.detach()
    files = IndexFiles(own)
    with ThreadPoolExecutor() as pool:
        detach = lambda _: results.append(pool.submit(files.detach).result())  # noqa: E731
        monkeypatch.setattr("cfs.fs.store.index_files._remove", detach)
        files.open_dedupe(DISK_ID, True).close()
        assert (results, pool.submit(files.detach).result()) == ([False], True)
        assert pool.submit(files.detach).result() == files.detach()
