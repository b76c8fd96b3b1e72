"""Deleters whose evidence is taken away, unless a test of their own module does that.

docs/design/deletion.md lists all deleters with their tests.
"""

import os
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
from msgspec.structs import replace

from cfs.cli.commands import key, rebuild_meta
from cfs.core.api.cluster import Profile, Role
from cfs.core.api.snapshots import LOCAL
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import ROOT_GROUP, ROOT_INO
from cfs.core.levels import newest
from cfs.core.raft.message import Config, EntryKind, LogEntry, SnapshotMeta
from cfs.fs.disk.real import RealDirectory
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.join import join
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.shard.packer import Packer
from cfs.fs.node import shard_supervisor
from cfs.fs.node.processes import PID_FILE, start_time
from cfs.fs.recovery import format as backup_format
from cfs.fs.recovery import restore
from cfs.fs.recovery.directory import Directory
from cfs.fs.root.bootstrap import Plan, create_cluster
from cfs.fs.root.cluster.members import Members
from cfs.fs.root.namespace.volume_removal import VolumeRemoval
from cfs.fs.root.sites import space
from cfs.net.system import SystemClock, SystemEntropy
from tests.unit.fs.client.world import run

PLAN = Plan(cluster="c", node="m", host="127.0.0.1", port=1, domain="", profile=Profile(1, 0))


def create(directory):
    create_cluster(directory, PLAN, clock=SystemClock(), entropy=SystemEntropy())
    return NodeDirectory(directory)


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def add_replica(directory, text="the log"):
    for name in ("wal", "state"):
        (directory / name).mkdir()
        (directory / name / "wal-1").write_text(text)


# --- keys


@pytest.mark.parametrize("left", ["the log", "only the key"])
def test_a_node_that_has_lost_its_identity_keeps_its_master_key(tmp_path, left):
    home = create(tmp_path)
    (home.identity_path / "member").unlink()
    add_replica(tmp_path) if left == "the log" else home.remove_genesis()
    before = contents(tmp_path)
    with pytest.raises(Refused, match="holds the master key of a cluster"):
        create(tmp_path)
    token = SimpleNamespace(role=Role.META)
    with (
        mock.patch("cfs.fs.membership.join.decode_token", return_value=token),
        pytest.raises(Refused, match="holds the master key of a cluster"),
    ):
        trio.run(lambda: join("", tmp_path, name="m", host="127.0.0.1", port=1))
    assert contents(tmp_path) == before


@pytest.mark.parametrize("step", ["write_genesis", "write_master_key", "save_map"])
def test_an_interrupted_creation_of_a_cluster_can_be_repeated(tmp_path, step):
    with mock.patch.object(NodeDirectory, step, side_effect=OSError), pytest.raises(OSError):
        create(tmp_path)
    assert create(tmp_path).exists()


def test_a_rotation_whose_new_key_file_is_lost_still_stores_that_key(tmp_path):
    home, new = create(tmp_path), bytes(range(32))
    home.write_next_master_key(new)
    (tmp_path / "master.next").unlink()
    home.promote_master_key(new)
    assert home.master_key() == new


@pytest.mark.parametrize("earlier", ["another key", "unreadable"])
def test_shares_replace_only_shares_of_the_same_key(tmp_path, earlier):
    home, out = create(tmp_path / "meta"), tmp_path / "shares"
    for _ in range(2):
        key.split(home.path, 3, 2, out)
    if earlier == "another key":
        home.write_master_key(bytes(32))
    else:
        (out / "share-3-of-3").write_bytes(b"\xff")
    before = contents(out)
    with pytest.raises(Refused, match="is not a share of this key"):
        key.split(home.path, 3, 2, out)
    assert contents(out) == before


def test_a_saved_master_key_is_replaced_only_after_it_has_been_copied(tmp_path):
    objects, keys = Directory(tmp_path), [bytes([number]) * 32 for number in range(2)]
    backup_format.save_master_key(objects, keys[0])
    with mock.patch.object(objects, "get", side_effect=Unavailable), pytest.raises(Unavailable):
        backup_format.save_master_key(objects, keys[1])
    assert list(contents(tmp_path).values()) == keys[:1]
    backup_format.save_master_key(objects, keys[1])
    assert sorted(contents(tmp_path).values()) == keys


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "without attributes"])
def test_a_locked_file_keeps_the_keys_of_its_volume(is_listed):
    async def scenario(world):
        files = await world.client("a")
        handle, attr = await files.create_file(ROOT_INO, b"evidence", 0o644, os.O_WRONLY)
        await files.release(handle)
        real_pages = files.pages

        async def pages(ino):
            async for page in real_pages(ino):
                yield [entry if is_listed else replace(entry, attr=None) for entry in page]

        files.pages = pages
        runtime = SimpleNamespace(replica=SimpleNamespace(earliest_ms=int))
        removal = VolumeRemoval(runtime, None, None, None)
        search = files, SimpleNamespace(name="v", path="/v"), ROOT_INO, SimpleNamespace()
        await removal._check_unlocked(*search)
        await files.retention.set(attr.ino, legal_hold=True)
        with pytest.raises(Refused, match="evidence"):
            await removal._check_unlocked(*search)

    run(scenario)


# --- replicas


@pytest.mark.parametrize("has_started", [False, True])
def test_a_second_rebuild_keeps_the_files_of_the_first(tmp_path, has_started):
    home = create(tmp_path)
    add_replica(tmp_path, "first")
    rebuild_meta._empty(home, {0: 1}, discard=False)
    if has_started:
        add_replica(tmp_path, "second")
    rebuild_meta._empty(home, {0: 1}, discard=False)
    kept = sorted(path.read_text() for path in tmp_path.glob("*.damaged/wal-1"))
    assert kept == ["first"] * 2 + ["second"] * 2 * has_started
    rebuild_meta._empty(home, {0: 1}, discard=True)
    assert list(tmp_path.glob("*/wal-1")) == []


@pytest.mark.parametrize("saved", ["missing", "unreadable", "foreign", "newer", "own"])
def test_a_process_directory_is_deleted_only_with_its_own_older_map(tmp_path, saved):
    current, process = create(tmp_path).load_map(), ProcessDirectory(tmp_path, 7)
    changes = {"foreign": {"cluster_id": bytes(16)}, "newer": {"epoch": current.epoch + 1}}
    process.create(replace(current, **changes.get(saved, {})))
    add_replica(process.path)
    if saved == "missing":
        (process.path / "map").unlink()
    elif saved == "unreadable":
        (process.path / "map").write_bytes(b"\x01damaged")
    assert shard_supervisor._delete(process, current) == (saved == "own")
    assert (process.path / "wal/wal-1").exists() == (saved != "own")


@pytest.mark.parametrize(
    ("voters", "is_committed", "in_map", "confirmed_at", "is_removed"),
    [
        ((2, 3), True, False, None, True),
        ((1, 2), True, False, 5, True),
        ((), True, False, None, False),
        ((2, 3), False, False, None, False),
        ((2, 3), True, True, 5, False),
        ((1, 2), True, False, 4, False),
    ],
)
def test_a_replica_is_removed_only_on_a_committed_or_current_decision(
    voters, is_committed, in_map, confirmed_at, is_removed
):
    machine = SimpleNamespace(config_settled=is_committed)
    group = SimpleNamespace(config=Config(voters=voters), machine=machine)
    host = SimpleNamespace(groups={1: group}, remove=mock.AsyncMock())
    assigned = SimpleNamespace(group=1, voters=(1, 2) if in_map else (2, 3), learners=())
    view = SimpleNamespace(map=SimpleNamespace(groups=[assigned]), epoch=5)
    members = Members(node_id=1, host=host, view=view, worker=None)
    if confirmed_at:
        members.on_discard(None, SimpleNamespace(group=1, epoch=confirmed_at), None)
    trio.run(members._remove_left)
    assert host.remove.called == is_removed


@pytest.mark.parametrize("missing", ["restored", "map"])
def test_an_abort_removes_only_a_restore_that_is_known_to_be_on_hold(tmp_path, missing):
    home = create(tmp_path)
    home.save_map(replace(home.load_map(), held=True))
    (tmp_path / "restored").write_text("1")
    evidence = (tmp_path / missing).read_bytes()
    (tmp_path / missing).unlink()
    before = contents(tmp_path)
    with pytest.raises(Refused, match="so it stays"):
        restore.abort(tmp_path, accept_loss=True)
    assert contents(tmp_path) == before
    (tmp_path / missing).write_bytes(evidence)
    assert restore.abort(tmp_path, accept_loss=True)


def test_an_abort_leaves_unmarked_metadata_and_that_of_a_running_node(tmp_path):
    assert not restore.abort(tmp_path)
    (tmp_path / "state").mkdir()
    with pytest.raises(Refused, match="not marked as a restore"):
        restore.abort(tmp_path)
    (tmp_path / "restored").write_text("1")
    (tmp_path / PID_FILE).write_text(f"{os.getpid()} {start_time(os.getpid())}")
    with pytest.raises(Refused, match="is running"):
        restore.abort(tmp_path)
    (tmp_path / PID_FILE).unlink()
    assert restore.abort(tmp_path)
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize(("index", "has_entry"), [(5, False), (5, True), (6, False)])
def test_an_abort_removes_a_log_only_if_it_is_as_it_was_restored(tmp_path, index, has_entry):
    (tmp_path / "restored").write_text("5")
    snapshot = SnapshotMeta(index=index, term=1, config=Config(voters=(1,)))
    entry = LogEntry(index=index + 1, term=1, kind=EntryKind.EMPTY, data=b"")
    with closing(RealDirectory(tmp_path / "wal")) as directory, closing(Wal(directory)) as log:
        log.write([Record(Kind.RESET, ROOT_GROUP, snapshot)])
        if has_entry:
            log.write([Record(Kind.ENTRIES, ROOT_GROUP, (entry,))])
    has_run = has_entry or index != 5
    with pytest.raises(Refused, match="has run") if has_run else nullcontext():
        restore.abort(tmp_path)
    assert (tmp_path / "wal").exists() == has_run


# --- data


def test_inline_data_stays_unless_its_segment_is_stored():
    uploader = SimpleNamespace(pack=mock.AsyncMock(side_effect=[Unavailable("down"), ["ref"]]))
    leader = SimpleNamespace(work=mock.AsyncMock(return_value=(0, [])))
    chunk = SimpleNamespace(ino=2, inline_id=1, chunk_id=b"", key_version=1, raw=1, ciphertext=b"x")
    packer = Packer(uploader=uploader, clock=SystemClock(), after_s=0)
    with pytest.raises(Unavailable):
        trio.run(packer._pack, leader, [chunk], "")
    leader.work.assert_not_called()
    trio.run(packer._pack, leader, [chunk], "")
    assert leader.work.call_args.args[0].replacements == ((1, "ref"),)


@pytest.mark.parametrize(("epochs", "evicts"), [((), True), ((1,), True), ((1, LOCAL), False)])
def test_a_secondary_with_a_snapshot_of_its_own_evicts_nothing(monkeypatch, epochs, evicts):
    monkeypatch.setattr(space.snapshots, "epochs", lambda _state: epochs)
    replica = SimpleNamespace(state=None, require=lambda: SimpleNamespace(level=newest()))
    assert space.may_evict(replica) == evicts
