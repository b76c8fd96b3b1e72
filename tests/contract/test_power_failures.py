"""Tests that identities, keys, indexes, backups and mirrors survive any power failure."""

import contextlib
import ctypes
import errno
import os
import shutil
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from cfs.core.errors import Corrupt, NotFound
from cfs.core.kv import MemoryStore
from cfs.core.root.machine import RootMachine
from cfs.fs.backup import directory as backup_directory
from cfs.fs.backup.directory import LocalObjects
from cfs.fs.backup.local_tree import LocalTree
from cfs.fs.backup.store import OWNER
from cfs.fs.disk import whole
from cfs.fs.disk.real import RealDirectory
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.kv.sqlite_store import SqliteStore
from cfs.fs.membership.directory import BEFORE_RESTORE, NodeDirectory
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.meta.mirror import copy_format, escrow
from cfs.fs.meta.mirror.directory import RealMirrorDirectory
from cfs.fs.recovery import restore
from cfs.fs.recovery.directory import Directory
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.store.index_files import IndexFiles
from cfs.fs.upgrade.packages import Packages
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


def names_in(top):
    return frozenset(str(path.relative_to(top)) for path in top.rglob("*"))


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

    descriptors = len(names_in(Path("/proc/self/fdinfo")))
    assert outcomes(top, lambda: write(b"old"), read) == ({None, b"old"}, {b"old"})
    assert outcomes(top, lambda: write(b"new"), read) == ({b"old", b"new"}, {b"new"})
    assert outcomes(top, lambda: whole.remove_file(top / "a/b/file"), read).after == {None}
    assert len(names_in(Path("/proc/self/fdinfo"))) <= descriptors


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


@pytest.mark.parametrize("step", ["write_next_master_key", "promote_master_key"])
def test_a_session_key_that_is_only_derived_is_stored_before_the_master_key_changes(top, step):
    def read(copy):
        home = NodeDirectory(copy)
        has_new = new in (home.master_key(), home.next_master_key())
        return has_new, (copy / "session.key").exists(), home.session_key()

    home, new = create(top), b"n" * 32
    (top / "session.key").unlink(missing_ok=True)
    session = home.session_key()
    found = outcomes(top, lambda: getattr(home, step)(new), read)
    assert found.during == {(False, False, session), (False, True, session), (True, True, session)}


CHANGES = {
    "pending key": lambda home, _: home.write_pending_key(b"key"),
    "master key": lambda home, _: home.write_master_key(b"key"),
    "genesis": lambda home, _: home.write_genesis(b"command"),
    "disks": lambda home, _: home.write_disks([Path("/disk")]),
    "identity": lambda home, other: home.write_identity(other.membership(), other.identity()),
    "shard process": lambda home, other: ProcessDirectory(home.path, 7).create(other.load_map()),
}


def test_the_first_file_of_a_node_is_durable_with_its_directories(tmp_path):
    other = create(tmp_path / "other")
    for name, change in CHANGES.items():  # `make mutants` would try only some parameters
        (top := tmp_path / name).mkdir()
        assert_durable(top, partial(change, NodeDirectory(top / "a/node"), other))
        assert files_in(top), name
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


def test_an_aborted_restore_is_a_whole_node_or_none_and_keeps_its_mark_to_the_end(top):
    def read(copy):
        if NodeDirectory(copy).exists():
            return "node" if files_in(copy) == whole_node else "part of a node"
        return "marked" if (copy / "restored").exists() else " ".join(names_in(copy)) or "empty"

    home = create(top)
    home.remove_genesis()
    home.save_map(replace(home.load_map(), held=True))
    for name in (BEFORE_RESTORE, "admin"):
        shutil.rmtree(top / name)
    for name in ("restored", "state/data"):
        (top / name).parent.mkdir(exist_ok=True)
        (top / name).write_bytes(b"1")
    whole_node = files_in(top)
    found = outcomes(top, lambda: restore.abort(top, accept_loss=True), read)
    assert found == ({"node", "marked", "empty"}, {"empty"})


def restore_from(source, directory, *, is_damaged):
    """Restore a backup of a new cluster. A damaged one fails after its first group."""
    state = MemoryStore()
    RootMachine().apply(state, 1, source.genesis()).unwrap()
    group = {"index": 5, "term": 1, "pieces": [], "digest": bytes(16).hex()}
    groups = {"0": group, "1": group | {"pieces": ["missing"] * is_damaged}}
    with pytest.raises(Corrupt) if is_damaged else contextlib.nullcontext():
        restore.restore_node(
            directory,
            Directory(source.path / "backups"),
            {"groups": groups},
            state,
            source.master_key(),
            node="",
            log_file="",
            show_progress=lambda: contextlib.nullcontext(mock.Mock()),
            awaits_map=True,
        )


@pytest.mark.parametrize("is_damaged", [False, True])
def test_an_interrupted_restore_is_a_whole_node_or_can_be_aborted(top, is_damaged):
    def stored(path):
        return {file for file in files_in(path) if not file[0].endswith(("in-use", "lock.mdb"))}

    def read(copy):
        if NodeDirectory(copy).exists():
            return "node" if stored(copy) == stored(top) else "part of a node"
        was_marked = restore.abort(copy)
        restore.require_empty(copy)
        left = {name for name in names_in(copy) if not name.startswith("restored.")}
        return " ".join(left) or ("aborted" if was_marked else "empty")

    source = create(top.with_name("source"))
    found = outcomes(top, lambda: restore_from(source, top, is_damaged=is_damaged), read)
    last = "empty" if is_damaged else "node"
    assert found == ({"empty", "aborted", last}, {last})


def test_the_agent_has_its_fallback_before_the_services_get_a_new_release(top):
    def read(copy):
        return frozenset((link.name, link.readlink().name) for link in copy.glob("[!.]*"))

    for name in ("current", ".current.new"):  # the second is left from an interruption
        (top / name).symlink_to("1.0.0")
    packages = Packages(top / "downloads", top, kind="deb")
    found = outcomes(top, lambda: packages.select("1.1.0", fallback="1.0.0"), read)
    old, new, fallback = ("current", "1.0.0"), ("current", "1.1.0"), ("fallback", "1.0.0")
    assert found.during == set(map(frozenset, ([old], [old, fallback], [new, fallback])))
    assert found.after == {frozenset([new, fallback])}


# --- backups


def test_a_metadata_backup_is_durable_with_its_folders(top):
    assert_durable(top, lambda: Directory(top / "backups").put("pieces/1", b"piece"))
    assert files_in(top) == {("backups/pieces/1", b"piece")}


FOLDERS = ("backups", "progress", "trees", "packs", "trees/00", "packs/00")


@pytest.fixture
def repository(top, monkeypatch):
    """Return the storage of a full backup that does not exist yet, and will have few folders."""
    monkeypatch.setattr(backup_directory, "FOLDERS", FOLDERS)
    return LocalObjects(top / "a/b")


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_a_repository_has_all_its_folders_once_it_has_an_owner(
    top, repository, monkeypatch, has_hard_links
):
    def read(copy):
        owner = whole.RealStateFile(copy / "a/b" / OWNER).read()
        return owner is not None and (owner, all((copy / "a/b" / f).is_dir() for f in FOLDERS))

    if not has_hard_links:
        monkeypatch.setattr(Path, "hardlink_to", mock.Mock(side_effect=PermissionError))
    found = outcomes(top, lambda: repository.create(OWNER, b"id"), read)
    assert found == ({False, (b"id", True)}, {(b"id", True)})
    assert names_in(top / "a/b") == {OWNER, *FOLDERS}
    modes = {(top / "a/b" / name).stat().st_mode & 0o777 for name in ("", *FOLDERS)}
    assert modes == {0o700}


def test_a_repository_that_has_gone_is_not_created_by_a_write(top, repository):
    for write in (repository.put, repository.create):
        with pytest.raises(NotFound):
            write("backups/1", b"manifest")
    assert names_in(top) == set()


def test_a_copy_of_a_repository_keeps_its_owner_and_gets_its_folders(top, repository, monkeypatch):
    repository.create(OWNER, b"id")
    for name in ("progress", "trees/00", "packs/00"):
        (top / "a/b" / name).rmdir()
    monkeypatch.setattr(Path, "hardlink_to", mock.Mock(side_effect=PermissionError))
    found = outcomes(top, lambda: repository.create(OWNER, b"other"), lambda c: names_in(c / "a/b"))
    assert found.after == {frozenset({OWNER, *FOLDERS})}
    assert repository.get(OWNER) == b"id"


@pytest.mark.parametrize("method", ["put", "create"])
def test_an_object_of_a_full_backup_is_missing_or_complete(top, repository, method):
    def read(copy):
        return whole.RealStateFile(copy / "a/b/packs/00/1").read()

    repository.create(OWNER, b"id")
    found = outcomes(top, lambda: getattr(repository, method)("packs/00/1", b"data"), read)
    assert found == ({None, b"data"}, {b"data"})


@pytest.mark.parametrize("manifest", ["backups/1", "progress/1-1"])
def test_a_manifest_does_not_outlive_its_data(top, repository, manifest):
    def read(copy):
        return tuple((copy / "a/b" / name).exists() for name in names)

    names = [manifest, "packs/00/1"]
    for name in (OWNER, *names):
        repository.create(name, b"data")
    found = outcomes(top, lambda: repository.delete(names), read)
    assert found.during == {(True, True), (False, True), (False, False)}
    assert not any(has_manifest for has_manifest, _ in found.after)


@needs_loop
def test_a_real_file_system_keeps_an_extracted_tree(tmp_path):
    with Ext4(tmp_path) as disk:
        with contextlib.ExitStack() as stack:
            tree = LocalTree(disk.path / "out", stack)
            tree.enter(b"directory")
            with os.fdopen(tree.create_file(b"file"), "wb") as file:
                file.write(b"data")
            tree.leave()
            tree.finish(None, {})
        assert files_in(disk.cut_power() / "out") == {("directory/file", b"data")}


def test_an_extraction_fails_if_its_sync_does(top, monkeypatch):
    def syncfs(_descriptor):
        ctypes.set_errno(errno.EIO)
        return -1

    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: mock.Mock(syncfs=syncfs))
    with contextlib.ExitStack() as stack, pytest.raises(OSError, match="Input/output error"):
        LocalTree(top, stack).finish(None, {})


# --- the metadata mirror; its restore is in `unit/fs/meta/test_metadata_mirror.py`

COPY = f"1-{0:016}"


def test_each_change_to_the_mirror_on_a_data_disk_is_durable(top):
    def check(change, *arguments, leaves):
        files = {(f"metadata-mirror/{name}", data) for name, data in leaves.items()}
        found = outcomes(top, lambda: change(RealMirrorDirectory(top), *arguments), files_in)
        assert found.after == {frozenset(files)}
        return found.during

    check(escrow.store, "1-1.escrow", b"long key", leaves={"1-1.escrow": b"long key"})
    check(escrow.store, "1-1.escrow", b"key", leaves={"1-1.escrow": b"key"})
    assert frozenset({("metadata-mirror/1-1.escrow", bytes(3))}) in check(
        escrow.erase, "1-1.escrow", leaves={}
    )
    check(copy_format.create_empty, f"{COPY}.current", leaves={f"{COPY}.current": b""})
    check(copy_format.mark, f"{COPY}.current", ".outdated", leaves={f"{COPY}.outdated": b""})
    during = check(copy_format.discard, f"{COPY}.outdated", leaves={"1-0.moved": b""})
    assert frozenset() not in during


def test_a_copy_is_opened_for_reading_if_it_cannot_be_written_and_is_never_created(top):
    def refuse_writing(path, flags):
        if flags & os.O_RDWR:
            raise OSError(code, os.strerror(code))
        return real_open(path, flags)

    directory, real_open = RealMirrorDirectory(top), os.open
    escrow.store(directory, "file", b"data")
    with pytest.raises(FileNotFoundError):
        directory.open("missing")
    with mock.patch.object(os, "open", refuse_writing):
        code = errno.EROFS
        with contextlib.closing(directory.open("file")) as file:
            assert file.size() == 4
        code = errno.EIO
        with pytest.raises(OSError, match="Input/output error"):
            directory.open("file")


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
