"""The metadata mirror gives back every acknowledged write, or says that it cannot.

These tests use real files, threads and LMDB. `test_mirror_faults` has the faults that need a port.
"""

import errno
import itertools
import json
import os
import random
import re
import shutil
import threading
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

from cfs.cli.commands.cluster import create
from cfs.cli.commands.discard_mirror import discard_mirror
from cfs.cli.commands.key import confirm
from cfs.core import levels
from cfs.core.errors import Corrupt, NoSpace, NotFound, Refused
from cfs.core.formats import check_of, with_check
from cfs.core.levels import Newer
from cfs.core.mirror import machine as decisions
from cfs.core.mirror.lineage import Mark, Run
from cfs.core.mirror.machine import Device
from cfs.core.raft.message import Config, EntryKind, LogEntry, SnapshotMeta
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import RealStateFile, write_whole
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.mirror import copies, copy_format, driver, escrow, history, sources, survey
from cfs.fs.meta.mirror.copy_format import Cipher, Frame, Header, LogWrite, Owner, Reader, files_on
from cfs.fs.meta.mirror.directory import RealMirrorDirectory
from cfs.fs.meta.mirror.driver import Mirror, Need
from cfs.fs.meta.mirror.survey import Members
from cfs.fs.meta.state.group_record import GroupRecord, encode_group, meta_key
from cfs.fs.node.meta_mirror import SystemHome
from cfs.fs.node.mirrored_files import MasterKeyFile, MirroredFiles
from cfs.fs.recovery import mirror_restore
from cfs.fs.recovery.mirror_choice import Chooser
from cfs.fs.recovery.quorum import Survivor
from cfs.fs.store import identity
from cfs.net.system import SystemClock, SystemEntropy
from tests.power_failure import Ext4, needs_loop, outcomes

SECRET = b"the salaries of 2027"
CONFIG = Config(voters=(1,))
NEED = Need(wanted=2, used_bytes=1 << 30, level=levels.newest())
ZEROES = type("Zeroes", (), {"random_bytes": staticmethod(bytes)})()


class Drive(RealMirrorDirectory):
    def device(self):
        return Device(frozenset({self.disk.name}), is_ssd=False, size_bytes=1 << 40)


class Machine:
    """A metadata node's log and state with their mirror, and the data disks; also its `Home`."""

    drives = frozenset({"system"})

    def __init__(self, path, template):
        self.directory, self.restored = path / "meta", path / "restored"
        shutil.copytree(template, self.directory)
        self.path, self.home = self.directory, NodeDirectory(self.directory)
        self.history = RealStateFile(self.path / history.FILE_NAME)
        self.owner = Owner(self.home.membership().cluster_id, 1)
        self.disks = [path / name for name in "abc"]
        self.listed = {self._format(disk).hex(): str(disk) for disk in self.disks}
        self.random = random.Random(1)
        self.index = 0
        self.start()
        self.log.write([Record(Kind.RESET, 1, SnapshotMeta(index=0, term=0, config=CONFIG))])
        self.write()

    def _format(self, disk):
        with closing(RealDirectory(disk)) as directory:
            ids = {"cluster_id": self.owner.cluster_id, "node_id": 2}
            return identity.identify(directory, name="", entropy=SystemEntropy(), **ids)

    def list_disks(self):
        return self.listed

    def open_disk(self, path, disk_id):
        return copies.DataDisk(Drive(path), disk_id, SystemClock())

    def members(self):
        return Members({1}, ())

    def damage(self):
        return list(filter(None, [*self.small_files.damage.values(), self.key_file.damage]))

    def start(self):
        self.small_files = MirroredFiles(self.path)
        self.key_file = MasterKeyFile(self.path / "master.key", lambda key: key != b"x" * 32)
        self.files, self.master_key = self.small_files.read, self.key_file.read
        self.wal_directory = RealDirectory(self.directory / "wal")
        self.store = LmdbStore(self.directory / "state", sync=False)
        self.mirror = Mirror(
            self,
            self.owner,
            log=self.wal_directory,
            store=self.store,
            clock=SystemClock(),
            entropy=SystemEntropy(),
        )
        self.log = self.mirror.open_log(partial(Wal, segment_bytes=4096))
        self.mirror.resume(NEED)

    def stop(self):
        self.settle()
        for part in (self.mirror, self.log, self.store, self.wal_directory):
            part.close()

    def settle(self):
        for disk in self.mirror._survey.disks.values():
            disk.run(int)

    def write(self):
        """Log an entry, apply it, and release the entries before it."""
        self.index += 1
        entry = LogEntry(index=self.index, term=1, kind=EntryKind.COMMAND, data=SECRET * 20)
        self.log.write([Record(Kind.ENTRIES, 1, (entry,))])
        self.mirror.store.write(self.changes(), sync=True)
        mark = SnapshotMeta(index=self.index - 1, term=1, config=CONFIG)
        self.log.write([Record(Kind.MARK, 1, mark)])

    def changes(self):
        keys = {b"\0\1%s%d" % (SECRET, self.random.randrange(60)) for _ in range(8)}
        values = (None, SECRET + self.random.randbytes(40), SECRET)
        record = GroupRecord(levels.newest(), 1, self.index, 1, CONFIG, b"")
        changes = [(key, self.random.choice(values)) for key in sorted(keys)]
        return [*changes, (meta_key(1), encode_group(record))]

    def tend(self, wanted=2, used_bytes=1 << 30):
        """Let the mirror finish its work, with writes between the first pieces that it copies."""
        need = NEED._replace(wanted=wanted, used_bytes=used_bytes)
        for step in range(100):
            with mock.patch.object(driver, "STEP_S", 0 if step < 20 else 60):
                if not self.mirror.tend(need) and not self.mirror.tend(need):
                    self.settle()
                    return
            if step < 20:
                self.write()
        raise AssertionError("the copies are never complete")

    def suffixes(self):
        return {disk.name: [path.suffix for path in files_on(disk)] for disk in self.disks}

    def restore(self, disks=None, key=None, **options):
        """Restore beside the running node, whose copies therefore keep their names."""
        shutil.rmtree(self.restored, ignore_errors=True)
        key = key or self.home.master_key()
        with (
            mock.patch.object(Chooser, "settle"),
            mock.patch.object(Survivor, "make_sole_voter") as self.recovery,
        ):
            return mirror_restore.restore(self.restored, disks or self.disks, key, **options)

    def assert_restorable(self, disks=None, **options):
        """Check that a restore has everything, and is current unless a loss is accepted."""
        outcome = self.restore(disks, **options)
        assert bool(outcome.doubts) == self.recovery.called == options.get("accept_loss", False)
        with closing(LmdbStore(self.restored / "state")) as store:
            assert records_of(store) == records_of(self.store)
        assert segments_of(self.restored) == segments_of(self.directory)
        assert NodeDirectory(self.restored).membership() == self.home.membership()
        return outcome


def records_of(store):
    return list(store.scan(b"", b"\xff" * 9))


def segments_of(directory):
    return {path.name: path.read_bytes() for path in directory.glob("wal/wal-*")}


def flip(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    path = tmp_path_factory.mktemp("template") / "meta"
    names = {"name": "test", "node": "a", "host": "localhost", "domain": "", "log_file": ""}
    create(directory=path, port=7001, admin=None, profile="2+1", shards=1, groups=8, **names)
    home = NodeDirectory(path)
    home.save_map(replace(home.load_map(), level=levels.newest()))
    return path


@pytest.fixture
def machine(tmp_path, template, monkeypatch):
    monkeypatch.setattr(sources, "PIECE_BYTES", 700)
    monkeypatch.setattr(driver, "STEP_S", 0)
    machine = Machine(tmp_path, template)
    for _ in range(20):
        machine.write()
    machine.tend()
    yield machine
    machine.stop()


def test_each_copy_alone_has_every_write_and_reveals_nothing(machine):
    assert machine.suffixes() == {"a": [".current"], "b": [".current"], "c": []}
    for _ in range(15):
        machine.write()
    a, b, c = machine.disks
    machine.assert_restorable([a, c], lost_disks=[b], accept_loss=True)
    machine.assert_restorable([b, c], lost_disks=[a], accept_loss=True)
    stored = b"".join(path.read_bytes() for disk in machine.disks for path in files_on(disk))
    private_key = (machine.directory / "identity/identity.pem").read_bytes().splitlines()[1]
    for secret in (SECRET, private_key, machine.home.master_key(), b"localhost"):
        assert secret not in stored


def test_a_restart_leaves_no_gap_wherever_the_crash_was(machine, monkeypatch):
    def only_in_the_copies():
        with monkeypatch.context() as patch:
            patch.setattr(machine.store, "write", lambda _changes, **_options: None)
            machine.index += 1
            machine.mirror.store.write(machine.changes(), sync=True)
        machine.index -= 1

    def only_in_the_log():
        with monkeypatch.context() as patch:
            patch.setattr(machine.mirror.log, "_send", lambda _record: None)
            machine.log.write([Record(Kind.DOUBT, 1, False)])

    def not_in_the_log():
        last = max(machine.directory.glob("wal/wal-*"))
        size = last.stat().st_size
        machine.log.write([Record(Kind.DOUBT, 1, False)])
        os.truncate(last, size)

    def torn():
        with files_on(machine.disks[0])[0].open("ab") as file:
            file.write(files_on(machine.disks[0])[0].read_bytes()[copy_format.HEADER_BYTES :][:90])

    before = files_on(machine.disks[0])
    for crash in (int, only_in_the_copies, only_in_the_log, not_in_the_log, torn):
        crash()
        machine.stop()
        machine.start()
        assert machine.mirror.complete == machine.disks[:2]
        machine.write()
        for lost, *left in (machine.disks, machine.disks[1::-1] + machine.disks[2:]):
            machine.assert_restorable(left, lost_disks=[lost], accept_loss=True)
    assert files_on(machine.disks[0]) == before


def raising(error):
    def call(*_args, **_options):
        raise error

    return call


def test_a_write_that_the_store_refuses_is_taken_back(machine, monkeypatch):
    monkeypatch.setattr(machine.store, "write", raising(NoSpace("full")))
    with pytest.raises(NoSpace):
        machine.mirror.store.write(machine.changes(), sync=True)
    machine.assert_restorable()


def test_the_copy_of_an_unmounted_disk_is_replaced_and_never_taken_for_current(machine, tmp_path):
    a, b, c = machine.disks
    a.rename(tmp_path / "away")
    a.mkdir()
    machine.write()
    assert machine.mirror.complete == [b]
    machine.tend()
    assert machine.mirror.complete == [b, c]
    assert list(a.iterdir()) == []
    a.rmdir()
    (tmp_path / "away").rename(a)
    assert machine.assert_restorable().source.path.parents[1] != a
    flip(files_on(b)[0], files_on(a)[0].stat().st_size + 40)
    data = files_on(c)[0].read_bytes()  # a single flipped bit would be made good from `b`
    files_on(c)[0].write_bytes(data[:200] + bytes(len(data) // 2) + data[200 + len(data) // 2 :])
    with pytest.raises(Refused, match=r"is damaged.*is outdated.*--accept-loss"):
        machine.restore()
    assert list(machine.restored.iterdir()) == []


def test_writes_go_on_without_a_hung_disk(machine, monkeypatch):
    monkeypatch.setattr(copies, "STALL_S", 0.05)
    monkeypatch.setattr(copies, "LAST_STALL_S", 60)
    hung, working = machine.mirror._copies.current
    released = threading.Event()
    hung.disk.submit(released.wait)
    try:
        machine.mirror._copies.wait(machine.mirror._copies.send(None))
        assert machine.mirror.complete == [working.disk.path]
        monkeypatch.setattr(copies, "STALL_S", 60)
        machine.write()
    finally:
        released.set()
    machine.settle()
    assert machine.suffixes()["a"] == [".outdated"]
    machine.assert_restorable(accept_loss=True)
    machine.tend()
    machine.assert_restorable()


def test_the_last_copy_is_awaited_longer_than_the_others(machine, monkeypatch):
    monkeypatch.setattr(copies, "STALL_S", 0.01)
    released = threading.Event()
    for copy in machine.mirror._copies.current:
        copy.disk.submit(released.wait)
    wait = copies.futures.wait

    def release_after_the_usual_stall(pending, seconds, *when):
        if when:
            released.set()
        return wait(pending, seconds, *when)

    monkeypatch.setattr(copies.futures, "wait", release_after_the_usual_stall)
    try:
        machine.mirror._copies.wait(machine.mirror._copies.send(None))
    finally:
        released.set()
    assert machine.mirror.complete


def test_full_disks_stop_the_mirror_but_not_the_node_and_that_is_reported(machine, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Cipher, "encode", raising(OSError(errno.ENOSPC, "No space left")))
        machine.write()
        machine.tend()
        assert re.match(r".*on one disk only.*No space left", machine.mirror.problems(NEED)[0])
        assert machine.mirror.complete == []
        with pytest.raises(Refused, match="is outdated"):
            machine.restore()
    monkeypatch.setattr(survey, "RETRY_S", 0)
    machine.tend()
    machine.assert_restorable()
    assert machine.suffixes() == {"a": [".current"], "b": [".current"], "c": []}


@pytest.mark.parametrize("cause", ["size", "age", "key"])
def test_a_copy_is_renewed_and_protects_until_its_successor_is_complete(
    machine, monkeypatch, cause
):
    before, old_key = files_on(machine.disks[0]), machine.home.master_key()
    machine.tend()
    assert files_on(machine.disks[0]) == before
    with monkeypatch.context() as patch:
        if cause == "key":
            machine.home.write_master_key(bytes(32))
        else:
            patch.setattr(decisions, "SLACK_BYTES" if cause == "size" else "RENEW_S", -1)
        assert machine.mirror.tend(NEED._replace(used_bytes=0) if cause == "size" else NEED)
    machine.write()
    machine.assert_restorable()
    machine.tend()
    assert machine.suffixes() == {"a": [".current"], "b": [".current"], "c": []}
    assert files_on(machine.disks[0]) != before
    machine.assert_restorable()
    if cause == "key":
        with pytest.raises(Refused, match="does not open"):
            machine.restore(key=old_key)


def test_the_mirror_leaves_a_drained_disk_and_ends_when_it_is_not_needed(machine):
    machine.listed = dict(itertools.islice(machine.listed.items(), 1, None))
    machine.tend()
    assert machine.mirror.complete == machine.disks[1:]
    machine.assert_restorable(machine.disks[1:])
    machine.tend(wanted=0)
    with pytest.raises(NotFound, match="no metadata mirror"):
        machine.restore(machine.disks[1:])


def test_a_node_that_went_back_in_time_does_not_overwrite_its_mirror(machine, tmp_path):
    machine.stop()
    shutil.copytree(machine.directory, tmp_path / "snapshot")
    machine.start()
    machine.write()
    machine.write()
    machine.stop()
    shutil.rmtree(machine.directory)
    (tmp_path / "snapshot").rename(machine.directory)
    with pytest.raises(Refused, match="has later changes"):
        machine.start()
    assert machine.suffixes()["a"] == [".current"]


def test_a_node_that_has_lost_all_its_groups_leaves_its_mirror_current(machine):
    machine.stop()
    shutil.rmtree(machine.directory / "state")
    with pytest.raises(Refused, match="has later changes"):
        machine.start()
    machine.settle()
    assert machine.restore().doubts == []


def test_a_node_whose_last_group_was_removed_resumes_its_mirror(machine):
    machine.mirror.store.write([(meta_key(1), None)], sync=True)
    machine.stop()
    machine.start()
    assert machine.mirror.complete == machine.disks[:2]


def test_a_copy_that_missed_a_run_is_not_resumed(machine):
    machine.stop()
    away = [disk.rename(disk.with_suffix(".away")) for disk in machine.disks]
    machine.start()
    machine.write()
    machine.stop()
    for disk in away:
        disk.rename(disk.with_suffix(""))
    machine.start()
    machine.settle()
    assert machine.mirror.complete == []
    assert machine.suffixes() == {"a": [".outdated"], "b": [".outdated"], "c": []}
    machine.tend()
    machine.assert_restorable()


@pytest.mark.parametrize("offset", [20, 100, 140, 3000, -5])
def test_damage_in_one_copy_is_made_good_by_the_other(machine, offset):
    flip(files_on(machine.disks[0])[0], offset)
    machine.assert_restorable(accept_loss=0 < offset < copy_format.HEADER_BYTES)


@pytest.mark.parametrize("part", ["value", "key"])
def test_a_flipped_bit_in_lmdb_is_repaired_from_the_mirror(machine, part):
    key, value = b"\0\1unique key a", b"a value that occurs nowhere else"
    machine.mirror.store.write([(key, value)], sync=True)
    before = records_of(machine.store)
    with machine.store.file.open("r+b") as file:
        wanted = value if part == "value" else key
        file.seek(file.read().rindex(wanted) + len(wanted) - 1)
        file.write(b"b")
    with pytest.raises(Corrupt):
        records_of(machine.store)
    list(machine.mirror.repair())
    assert records_of(machine.store) == before


def test_a_key_that_damage_has_moved_far_away_is_repaired_from_the_mirror(machine):
    keys = [b"\0\1numbered key %03d" % number for number in range(300)]
    machine.mirror.store.write([(key, b"value") for key in keys], sync=True)
    before = records_of(machine.store)
    with machine.store.file.open("r+b") as file:
        file.seek(file.read().rindex(keys[100]) + 1)
        file.write(b"\x81")
    with pytest.raises(Corrupt):
        records_of(machine.store)
    with mock.patch.object(sources, "REPAIRED_MAX", 0), pytest.raises(Corrupt):
        list(machine.mirror.repair())
    list(machine.mirror.repair())
    assert records_of(machine.store) == before


def flip_silently(path):
    status = path.stat()
    flip(path, -2)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("identity/identity.pem", lambda path: flip(path, -40)),
        ("identity/ca.pem", lambda path: flip(path, -40)),
        ("identity/member", lambda path: flip(path, 9)),
        ("identity/member", Path.unlink),
        ("map", lambda path: os.truncate(path, 9)),
        ("map", flip_silently),
        ("cfs.toml", lambda path: path.write_text("[node")),
    ],
)
def test_the_damage_of_a_small_file_is_reported_and_not_mirrored(machine, name, damage):
    intact = (path := machine.directory / name).read_bytes()
    damage(path)
    machine.tend(used_bytes=1 << 30)
    assert f"{path} is damaged" in machine.mirror.problems(NEED)[0]
    machine.restore()
    assert (machine.restored / name).read_bytes() == intact
    machine.small_files.repair()
    assert (path.read_bytes() == intact) == (name != "cfs.toml")


def test_a_changed_small_file_is_mirrored(machine):
    with (machine.directory / "cfs.toml").open("a") as file:
        file.write("# a remark\n")
    machine.home.remove_genesis()
    machine.tend()
    assert machine.mirror.problems(NEED) == []
    machine.restore()
    assert "a remark" in (machine.restored / "cfs.toml").read_text()
    assert not (machine.restored / "genesis").exists()


def test_the_old_master_key_restores_the_next_one_until_that_is_confirmed(machine, tmp_path):
    restored, old, new = NodeDirectory(machine.restored), machine.home.master_key(), bytes(32)
    machine.home.write_next_master_key(new)
    machine.mirror.send_files(NEED)
    assert "was being replaced" in machine.restore(key=old).warnings[0]
    assert restored.next_master_key() == new
    machine.home.promote_master_key(new)
    machine.mirror.send_files(NEED)
    assert f"save {restored.path}/master.key" in machine.restore(key=old).warnings[0]
    assert restored.master_key() == new
    (saved := tmp_path / "saved").write_bytes(old)
    for wrong, reason in ((saved, "is not the key"), (machine.path / "master.key", "own file")):
        with pytest.raises(Refused, match=reason):
            confirm(machine.path, [wrong])
    assert not (machine.path / "master.saved").exists()
    saved.write_bytes(new)
    os.link(machine.disks[0] / "metadata-mirror/1-1.escrow", blocks := tmp_path / "blocks")
    confirm(machine.path, [saved])
    assert (machine.path / "master.saved").read_text() == "61c0e6a742e82c0d"
    machine.tend()
    assert set(blocks.read_bytes()) == {0}
    with pytest.raises(Refused, match="does not open"):
        machine.restore(key=old)
    assert machine.restore(key=new).warnings == []
    assert restored.session_key() == machine.home.session_key()


def test_the_session_key_may_gain_a_checksum_but_not_change(machine):
    (machine.directory / "session.key").write_bytes(bytes(32))
    machine.tend()
    machine.home.save_map(machine.home.load_map())
    machine.tend()
    assert machine.mirror.problems(NEED) == []
    machine.home.write_session_key(b"x" * 32)
    machine.tend()
    assert "session.key is damaged" in machine.mirror.problems(NEED)[0]


@pytest.mark.parametrize("damage", ["flipped", "removed", "replaced"])
def test_the_copies_do_not_follow_a_damaged_master_key(machine, damage):
    key, path = machine.home.master_key(), machine.directory / "master.key"
    if damage == "replaced":
        machine.home.write_master_key(b"x" * 32)
    else:
        flip(path, 3) if damage == "flipped" else path.unlink()
    machine.tend()
    assert "master.key is damaged" in machine.mirror.problems(NEED)[0]
    machine.assert_restorable(key=key)


@pytest.mark.parametrize("between", [b"k" * 32, b"x" * 32], ids=["equal", "wrong"])
def test_a_new_master_key_counts_in_a_file_that_has_the_first_ones_number(tmp_path, between):
    path, first, new = tmp_path / "master.key", tmp_path / "first", bytes(32)
    path.write_bytes(b"k" * 32)
    file = MasterKeyFile(path, lambda key: key == new)
    path.rename(first)
    path.write_bytes(between)
    assert file.read().key == b"k" * 32
    first.write_bytes(new)
    first.rename(path)
    assert (file.read().key, file.damage) == (new, "")


@pytest.mark.parametrize("is_wrong_at_start", [False, True])
def test_a_shard_process_takes_only_the_key_that_its_main_process_uses(machine, is_wrong_at_start):
    right, wrong = machine.home.master_key(), b"x" * 32
    process = mock.Mock(directory=machine.path, node_directory=machine.home)
    process.view.map.level = levels.newest()
    machine.home.write_master_key(wrong if is_wrong_at_start else right)
    child = SystemHome(process, None)
    machine.home.write_master_key(wrong)
    machine.tend()
    key = child.master_key()
    assert key.is_wrong if is_wrong_at_start else (key.key, key.is_wrong) == (right, False)
    assert "master.key is damaged" in child.damage()[0]
    (machine.path / "master.key").write_bytes(right)
    assert (child.master_key()[::2], child.damage()) == ((right, False), [])
    machine.home.promote_master_key(new := bytes(32))
    assert child.master_key().key == right
    machine.tend()
    assert child.master_key()[::2] == (new, False)
    machine.history.write(b"damaged")
    assert SystemHome(process, None).master_key().is_wrong


@pytest.mark.parametrize("deleter", ["operator", "drain"])
def test_a_hard_link_keeps_a_copy_that_is_deleted(machine, tmp_path, deleter):
    (copy,) = files_on(machine.disks[0])
    os.link(copy, saved := tmp_path / "saved")
    before = saved.read_bytes()
    if deleter == "operator":
        discard_mirror([copy], yes=True)
    else:
        machine.listed.pop(next(iter(machine.listed)))
        machine.tend()
    assert [path.suffix for path in copy.parent.iterdir()] == [".moved"]
    assert saved.read_bytes().startswith(before)


def test_a_removed_directory_takes_nothing_from_the_mirror(machine, tmp_path, monkeypatch):
    monkeypatch.setattr(decisions, "RENEW_S", -1)
    key = machine.home.master_key()
    shutil.copytree(machine.directory, tmp_path / "before")
    shutil.rmtree(machine.directory)
    machine.listed = None
    monkeypatch.setattr(driver, "STEP_S", 60)
    while machine.mirror.tend(NEED):
        pass
    assert "run cfs node restore-meta" in machine.mirror.problems(NEED)[0]
    (tmp_path / "before").rename(machine.directory)
    machine.assert_restorable(key=key)


def test_a_restore_refuses_what_could_lose_data(machine, tmp_path):
    a, b, c = machine.disks
    with pytest.raises(Refused, match=f"at {b} is missing"):
        machine.restore([a, c])
    with pytest.raises(Refused, match="omit --lost-disk"):
        machine.restore(lost_disks=[c])
    with pytest.raises(NotFound, match="is no data disk"):
        machine.restore([a, b, c, tmp_path])
    with pytest.raises(Refused, match="choose one of these numbers"):
        machine.restore(node_id=7)
    with pytest.raises(Refused, match="is not empty"):
        mirror_restore.restore(machine.directory, machine.disks, machine.home.master_key())
    (machine.restored / "wal").mkdir(parents=True)
    (machine.restored / mirror_restore.UNFINISHED).touch()
    mirror_restore.restore(machine.restored, machine.disks, machine.home.master_key())


def test_a_restore_becomes_a_node_only_after_its_hold_and_is_then_never_emptied(machine):
    a, b, c = machine.disks
    restored, key = NodeDirectory(machine.restored), machine.home.master_key()
    was_node = []
    hold = mock.Mock(side_effect=lambda: was_node.append(restored.exists()))
    with (
        mock.patch.object(Survivor, "make_sole_voter", hold),
        mock.patch.object(Chooser, "settle", side_effect=KeyboardInterrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        mirror_restore.restore(restored.path, [a, c], key, lost_disks=[b], accept_loss=True)
    assert was_node == [False]
    assert (restored.path / mirror_restore.UNFINISHED).exists()
    with pytest.raises(Refused, match="is not empty"):
        mirror_restore.restore(restored.path, machine.disks, key)
    assert restored.membership() == machine.home.membership()


def remains_of_restore(path):
    """Return the files of a restored node, or else whether a restore can be repeated there."""
    if not NodeDirectory(path).exists():
        return (path / mirror_restore.UNFINISHED).exists() or all(
            other.name == "lost+found" for other in path.glob("*")
        )
    files = (file for file in path.rglob("*") if file.is_file())
    marks = (mirror_restore.UNFINISHED, "in-use", "lock.mdb")
    return frozenset((f.relative_to(path), f.read_bytes()) for f in files if f.name not in marks)


@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_power_failure_leaves_a_whole_node_or_a_restore_to_repeat(machine, tmp_path, is_repeated):
    def restore():
        mirror_restore.restore(target, machine.disks, machine.home.master_key())

    def read(copy):
        path = copy / target.name
        return remains_of_restore(path), (path / mirror_restore.UNFINISHED).exists()

    target = tmp_path / "top/node"
    (target / "state" if is_repeated else target.parent).mkdir(parents=True)
    for name in (mirror_restore.UNFINISHED, "stale", "state/stale") if is_repeated else ():
        (target / name).touch()
    found = outcomes(target.parent, restore, read)
    node = remains_of_restore(target)
    assert {remains for remains, _ in found.during} == {True, node}
    assert found.after == {(node, False)}
    assert not any(target.rglob("stale"))


@pytest.mark.parametrize("last", ["map", "member"])
def test_a_power_failure_after_a_failed_restore_leaves_no_part_of_a_node(machine, tmp_path, last):
    def write_and_fail(path, data, *, mode):
        write_whole(path, data, mode=mode)
        if path.name == last:
            allowed.add(remains_of_restore(target))
            raise OSError(errno.EIO, "the disk has failed")

    def restore():
        with (
            mock.patch.object(mirror_restore, "write_whole", write_and_fail),
            pytest.raises(OSError, match="has failed"),
        ):
            mirror_restore.restore(target, machine.disks, machine.home.master_key())

    target, allowed = tmp_path / "top", {True}
    (target / "lost+found").mkdir(parents=True)
    assert outcomes(target, restore, remains_of_restore) == (allowed, {True})
    assert [path.name for path in target.iterdir()] == ["lost+found"]


def test_a_restore_leaves_the_files_of_others_alone(machine):
    machine.restored.mkdir()
    (machine.restored / "notes").touch()
    with pytest.raises(Refused, match="is not empty"):
        mirror_restore.restore(machine.restored, machine.disks, machine.home.master_key())
    assert [path.name for path in machine.restored.iterdir()] == ["notes"]


@needs_loop
def test_a_real_file_system_keeps_a_restored_node(machine, tmp_path):
    with Ext4(tmp_path) as disk:
        mirror_restore.restore(disk.path, machine.disks, machine.home.master_key())
        node = remains_of_restore(disk.path)
        remainder = disk.cut_power()
        assert remains_of_restore(remainder) == node
        assert segments_of(remainder) == segments_of(machine.directory)
        with closing(LmdbStore(remainder / "state")) as store:
            assert records_of(store) == records_of(machine.store)


def test_golden_bytes_and_a_later_version(tmp_path, monkeypatch):
    header = Header.new(Owner(b"c" * 16, 3, 1), bytes(32), 5, ZEROES)
    records = (
        copy_format.StateChanges([(b"k", b"v"), (b"d", None)], {b"g": b"r"}),
        LogWrite("w", 1, 3, b"x"),
        copy_format.LogSizes({"w": 4}),
        copy_format.NodeFiles({"map": b"m"}, {"id": "/a"}),
    )
    fields = {
        "position": (1, 2),
        "time_s": 3,
        "copies": (b"i",),
        "is_complete": True,
        "state_at": 4,
    }
    frames = [Frame(record=record, **fields) for record in records]
    assert header.encode().hex() == (
        "4346534d4952520a016363636363636363636363636363636303000000000000000100000000000000050000"
        "0000000000000000000000000000000000000000000100000000000000000000000072c6980d7048cb4113dd"
        "dfa28b2520aecea7403d4d606b6e074ec5d3baf39d18726003ca37a62a74d1a2f58e7506358e9a4be2b4"
    )
    assert copy_format._encode(frames).hex() == (
        "94969201020391c40169c30493019292c4016bc4017692c40164c081c40167c40172969201020391c40169c3"
        "049502a1770103c40178969201020391c40169c304920381a17704969201020391c40169c304930481a36d61"
        "70c4016d81a26964a22f61"
    )
    assert Cipher(header, bytes(32)).encode(frames[2], 130, ZEROES).hex() == (
        "000000000000000000000000000000002d0000000000000000000000000000005835413f4ef1af6f6e8dc141"
        "b9723c6f76e8e4ee49354abe801023a2c6add3d00a"
    )
    counted = header._replace(generation=0x010203)
    assert counted.encode() == with_check(
        b"CFSMIRR\n\2" + header.encode()[9:46] + b"\3\2\1" + header.encode()[49:-4]
    )
    directory, name = RealMirrorDirectory(tmp_path), copy_format.name_of(header)
    with closing(directory.open(name, create=True)) as file:
        file.append([counted.encode()])
        assert Header.read(Reader(directory, name)) == counted
        monkeypatch.setattr(copy_format, "VERSION", 3)
        file.write_at(0, [counted.encode()])
    with pytest.raises(Newer):
        Header.read(Reader(directory, name))
    flip(files_on(tmp_path)[0], 8)
    with pytest.raises(Corrupt):
        Header.read(Reader(directory, name))


def test_the_runs_have_golden_bytes_and_are_ignored_if_damaged_or_later():
    runs = history.Contents([Run(7, Mark({0: 3, 10: 4, 2: 1}, ("wal-1", 5)))], {"id": "/a"})
    data = history.encode(runs)
    assert data == (
        b'{"format":1,"runs":[[7,[{"0":3,"10":4,"2":1},["wal-1",5]]]],'
        b'"disks":{"id":"/a"},"check":800268844}\n'
    )
    assert history.decode(data) == runs
    counted = replace(runs, key=(2, "ab"), holders=("id",), former={"f": "/b"}, moves=(9,))
    added = b'"key":[2,"ab"],"holders":["id"],"former":{"f":"/b"},"moves":[9],"check":'
    assert added in history.encode(counted)
    assert history.decode(history.encode(counted)) == counted
    held = replace(runs, escrow={1: escrow.wrap(bytes(32), b"n" * 32, ZEROES)})
    assert (
        b'"escrow":{"1":"AQAAAAAAAAAAAAAAABUAV4Oze/yK6hZUAwlbXUSgyS5T'
        b'Iw4FAGkgq73UnfN2HA5tpFnIRBq/zJvgG2hb4A=="}'
    ) in history.encode(held)
    assert escrow.unwrap(bytes(32), history.decode(history.encode(held)).escrow[1]) == b"n" * 32
    later = {"format": 2, "runs": []}
    for other in (
        None,
        data.replace(b"7", b"6", 1),
        json.dumps(later | {"check": check_of(later)}).encode(),
    ):
        assert history.decode(other) == history.Contents([], {})
