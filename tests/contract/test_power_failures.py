"""Tests that identities, keys and indexes survive a power failure at any moment."""

import contextlib
import errno
import os
from functools import partial
from pathlib import Path

import pytest

from cfs.fs.disk import whole
from cfs.fs.disk.real import RealDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.sqlite_store import SqliteStore
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.recovery.directory import Directory
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.store.index_files import IndexFiles
from cfs.net.system import SystemClock, SystemEntropy
from tests.power_failure import Ext4, needs_loop, outcomes

PLAN = Plan(cluster="c", node="n", host="127.0.0.1", port=1, placement_count=16)
DISK_ID = bytes(16)


@pytest.fixture
def top(tmp_path):
    (tmp_path / "top").mkdir()
    return tmp_path / "top"


def files_in(top):
    """Return the paths and contents of all files, apart from unfinished ones."""
    paths = (p for p in top.rglob("*") if p.is_file() and p.suffix != ".new")
    return frozenset((str(path.relative_to(top)), path.read_bytes()) for path in paths)


def assert_durable(top, action):
    assert outcomes(top, action, files_in).after == {files_in(top)}


def create(path):
    create_cluster(path, PLAN, clock=SystemClock(), entropy=SystemEntropy())
    return NodeDirectory(path)


# --- the model and the port


def test_the_model_loses_each_change_that_is_not_synced(top):
    (top / "old").write_bytes(b"1")

    def change():
        (top / "old").rename(top / "moved")
        (top / "new").write_bytes(b"2")

    assert outcomes(top, change, files_in).after == {
        frozenset([(name, b"1"), *new])
        for name in ("old", "moved")
        for new in ((), [("new", b"")], [("new", b"2")])
    }


@pytest.mark.parametrize("port", ["path", "directory"])
def test_a_replaced_file_is_old_or_new(top, port):
    def write(data):
        if port == "path":
            whole.make_directory(top / "a/b")
            whole.write_whole(top / "a/b/file", data, mode=0o600)
        else:
            with contextlib.closing(RealDirectory(top / "a/b")) as directory:
                directory.write_whole("file", data)

    def read(copy):
        return whole.RealStateFile(copy / "a/b/file").read()

    assert outcomes(top, lambda: write(b"old"), read) == ({None, b"old"}, {b"old"})
    assert outcomes(top, lambda: write(b"new"), read) == ({b"old", b"new"}, {b"new"})
    assert outcomes(top, lambda: whole.remove_file(top / "a/b/file"), read).after == {None}


@pytest.mark.parametrize("copies", [False, True])
def test_a_moved_directory_is_always_complete_in_one_place(top, monkeypatch, copies):
    def refuse(*_):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    source, target = Path("here/source"), Path("there/target")
    (top / source / "inner").mkdir(parents=True)
    (top / source / "inner/key").write_bytes(b"secret")
    (top / target).mkdir(parents=True)
    complete = files_in(top / source)
    if copies:
        monkeypatch.setattr(Path, "rename", refuse)
    found = outcomes(
        top,
        lambda: whole.move_directory(top / source, top / target),
        lambda copy: tuple(files_in(copy / place) == complete for place in (source, target)),
    )
    assert (False, False) not in found.during
    assert found.after == {(False, True)}


# --- a node's directory


def test_a_new_node_is_complete_once_it_counts_as_one(top):
    def read(copy):
        return files_in(copy) if NodeDirectory(copy / "a/node").exists() else None

    found = outcomes(top, lambda: create(top / "a/node"), read)
    assert found == ({None, files_in(top)}, {files_in(top)})


def test_a_new_certificate_never_precedes_its_authority(top):
    home = NodeDirectory(top)
    member = create(top).membership()
    old, new = home.identity(), create(top.with_name("other")).identity()
    found = outcomes(
        top, lambda: home.write_identity(member, new), lambda c: NodeDirectory(c).identity()
    )
    assert found == ({old, old._replace(ca_bundle=new.ca_bundle), new}, {new})


def test_a_rotation_of_the_master_key_keeps_the_new_key_and_the_session_key(top):
    def read(copy):
        home = NodeDirectory(copy)
        return home.master_key(), home.next_master_key(), home.session_key()

    home, new = create(top), b"n" * 32
    old, _, session = read(top)
    assert outcomes(top, lambda: home.write_next_master_key(new), read).after == {
        (old, new, session)
    }
    assert outcomes(top, lambda: home.promote_master_key(new), read) == (
        {(old, new, session), (new, new, session), (new, b"", session)},
        {(new, b"", session)},
    )


CHANGES = {
    "pending key": lambda home, _: home.write_pending_key(b"key"),
    "master key": lambda home, _: home.write_master_key(b"key"),
    "genesis": lambda home, _: home.write_genesis(b"command"),
    "disks": lambda home, _: home.write_disks([Path("/disk")]),
    "identity": lambda home, other: home.write_identity(other.membership(), other.identity()),
    "shard process": lambda home, other: ProcessDirectory(home.path, 7).create(other.load_map()),
}


@pytest.mark.parametrize("name", CHANGES)
def test_the_first_file_of_a_node_is_durable_with_its_directories(top, name):
    other = create(top.with_name("other"))
    assert_durable(top, lambda: CHANGES[name](NodeDirectory(top / "a/node"), other))
    assert files_in(top)
    assert name == "shard process" or (top / "a/node").stat().st_mode & 0o777 == 0o700


def test_files_that_have_served_their_purpose_do_not_return(top):
    home = create(top)
    home.write_pending_key(b"key")
    assert_durable(top, lambda: home.write_identity(home.membership(), home.identity()))
    assert_durable(top, home.remove_genesis)
    for terms, begins_empty in (({}, True), ({1: 5}, False)):
        assert_durable(top, partial(home.write_rebuilding, terms, begins_empty=begins_empty))
        assert (home.begins_empty(), home.rebuilding()) == (True, terms)
    assert_durable(top, lambda: home.write_rebuilding({}))
    assert (home.pending_key(), home.genesis(), home.begins_empty()) == (None, None, False)


def test_a_metadata_backup_is_durable_with_its_folders(top):
    assert_durable(top, lambda: Directory(top / "backups").put("pieces/1", b"piece"))
    assert files_in(top) == {("backups/pieces/1", b"piece")}


# --- the indexes


def fragments_in(copy):
    files = IndexFiles(copy / "index")
    files.allows_sqlite = True
    with contextlib.closing(files.open_fragments(False)) as store:
        return store.get(b"fragment")


@pytest.mark.parametrize("allows_sqlite", [False, True])
def test_a_new_index_keeps_its_first_synced_write(top, allows_sqlite):
    files = IndexFiles(top / "index")
    files.allows_sqlite = allows_sqlite

    def write():
        with contextlib.closing(files.open_fragments(False)) as store:
            store.write([(b"fragment", b"here")], sync=True)

    assert outcomes(top, write, fragments_in).after == {b"here"}


def test_a_conversion_leaves_a_complete_index_and_lmdb_does_not_return(top):
    files = IndexFiles(top / "index")
    with contextlib.closing(files.open_fragments(False)) as store:
        store.write([(b"fragment", b"here")], sync=True)

    def convert():
        with contextlib.closing(files.create_successor()) as store:
            store.write([(b"fragment", b"here")], sync=True)
        files.remove_lmdb()

    found = outcomes(top, convert, lambda c: ((c / "index/data.mdb").exists(), fragments_in(c)))
    assert found == ({(True, b"here"), (False, b"here")}, {(False, b"here")})


def test_dedupe_entries_survive_their_move_to_another_disk(top):
    def read(copy):
        files = IndexFiles(copy / "index", copy / "ssd")
        with contextlib.closing(files.open_dedupe(DISK_ID, False)) as store:
            return store.get(b"chunk")

    for name in ("index", "ssd"):
        (top / name).mkdir()
    with contextlib.closing(IndexFiles(top / "index").open_dedupe(DISK_ID, False)) as store:
        store.write([(b"chunk", b"here")], sync=True)
    assert outcomes(top, lambda: read(top), read, synced_elsewhere=()).during == {b"here"}


STORES = {
    "lmdb": LmdbStore,
    "sqlite": SqliteStore,
    "sqlite-hints": lambda path: SqliteStore(path, hints=True),
}


@needs_loop
@pytest.mark.parametrize("kind", STORES)
def test_a_real_file_system_keeps_each_synced_write_of_a_store(tmp_path, kind):
    pairs = {b"%04d" % number: b"%d" % number * 100 for number in range(600)}
    with Ext4(tmp_path) as disk:
        with contextlib.closing(STORES[kind](disk.path / "store")) as store:
            store.write([(b"deleted", b"value"), *pairs.items()], sync=True)
            store.write([(b"earlier", b"value")], sync=False)
            store.write([(b"deleted", None), (b"last", b"value")], sync=True)
            (disk.path / "unsynced").write_bytes(b"lost")
            remainder = disk.cut_power()
        assert not whole.RealStateFile(remainder / "unsynced").read()
        with contextlib.closing(STORES[kind](remainder / "store")) as store:
            assert dict(store.scan(b"", b"\xff")) == pairs | dict.fromkeys(
                (b"earlier", b"last"), b"value"
            )
