"""The mirror deletes nothing without evidence, and a restore claims nothing without proof."""

import errno
import itertools
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from cfs.core import levels
from cfs.core.errors import Corrupt, NotFound, Refused, Unavailable
from cfs.core.mirror import machine as decisions
from cfs.core.mirror.lineage import Mark
from cfs.core.mirror.machine import RENEW_S, RETRY_S, Device
from cfs.fs.meta.log.wal import LogFailed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.mirror import driver, history, replay
from cfs.fs.meta.mirror.copy_format import HEADER_BYTES, discard
from cfs.fs.meta.mirror.driver import MustRestore
from cfs.fs.meta.mirror.survey import MasterKey, Members
from cfs.fs.meta.state.group_record import meta_key
from tests.sim.mirror import oracle
from tests.sim.mirror.machine import GROUP, SLOT, TALLY, Machine, PowerCut, _position
from tests.sim.mirror.story import tiny_pieces

OLD = levels.MIRROR_RUNS - 1
BOTH_LEVELS = pytest.mark.parametrize("level", [OLD, levels.newest()])
TWO_COPIES = {"a": [".current"], "b": [".current"], "c": []}
FIRST_KEY = SLOT + b"c000001"


@pytest.fixture(autouse=True)
def _pieces():
    with tiny_pieces():
        yield


def mirrored(disks="abc", level=None):
    machine = Machine(1, disks, level)
    machine.work(4)
    machine.tend()
    machine.work(2)
    return machine


def changes_of(machine):
    return tuple(change for change, _ in machine.acknowledged)


def files_of(machine):
    return {(d.name, n): data for d in machine.disks.values() for n, data in d.contents().items()}


def mount(machine, names, *, is_mounted=True):
    for name in names:
        machine.disks[name].is_mounted = is_mounted


def flip(disk, offset, name=None):
    name = name or next(iter(disk.contents()))
    disk.flip(name, offset % len(disk.contents()[name]))


def size_of(disk):
    (data,) = disk.contents().values()
    return len(data)


def segments_of(machine):
    return sorted(name for name in machine.system.contents() if name.startswith("wal-"))


def assert_restores(machine, *disks, **options):
    """Check that a restore has every acknowledged change, and doubts it only if that is allowed."""
    choice = machine.restore(*disks, **options)
    assert oracle.on_system_disk(machine) == changes_of(machine)
    assert bool(choice.doubts) == options.get("accept_loss", False)


def assert_whole(machine):
    machine.tend()
    assert machine.problems() == []
    assert sorted(machine.copies().values())[-2:] == [[".current"], [".current"]]
    assert list(oracle.on_data_disks(machine).values()) == [changes_of(machine)] * 2


def renew(machine):
    machine.now_s += RENEW_S + 1
    machine.tend()


# --- writing


def test_an_acknowledged_change_survives_a_power_cut_in_every_copy():
    machine = mirrored()
    machine.write()
    machine.stop()
    assert list(oracle.on_data_disks(machine).values()) == [changes_of(machine)] * 2


def test_the_remaining_copy_knows_of_an_abandoned_one_before_a_change_is_acknowledged():
    machine = mirrored()
    mount(machine, "a", is_mounted=False)
    machine.write()
    machine.stop()
    _, choice = machine.choose("bc", lost="a", accept_loss=True)
    assert choice.copy.last.copies == (choice.copy.header.copy_id,)


def test_the_mark_of_an_abandoned_copy_survives_a_power_cut():
    machine = mirrored()
    for disk in machine.disks.values():
        disk.fail_sync()
    machine.write()
    machine.stop()
    with pytest.raises(Refused, match="is outdated"):
        machine.choose()


def test_a_copy_that_has_missed_a_record_gets_no_other():
    machine = mirrored()
    copies = machine.mirror._copies
    machine.disks["a"].fail(1, errno.EIO)
    receipts = [copies.send(None), copies.send(None)]
    assert all(receipt[copies.current[0]].exception() for receipt in receipts)


def test_no_copy_is_created_on_another_disk_at_the_same_path():
    machine = mirrored()
    disk = machine.mirror._copies.current[0].disk
    disk.disk_id = "former"
    assert machine.mirror._create(disk, machine.need) is None
    assert machine.copies() == TWO_COPIES


def test_a_copy_that_was_discarded_in_use_is_replaced():
    machine = mirrored()
    machine.disks["a"].remove(*machine.disks["a"].names())
    machine.write()
    assert machine.copies()["a"] == []
    assert_whole(machine)


def test_a_copy_whose_disk_went_back_in_time_is_replaced():
    machine = mirrored()
    image = machine.disks["a"].image()
    machine.work()
    machine.disks["a"].revert(image)
    machine.write()
    assert machine.mirror.complete == [Path("/srv/b")]
    assert_whole(machine)


def test_copies_go_to_separate_drives_ssds_first_and_never_to_the_system_disk():
    machine = Machine(1, "abcde")
    for name, drive in zip("abcde", ("system", "x", "x", "y", "z"), strict=True):
        machine.disks[name].hardware = Device(frozenset({drive}), name in "ac", 1 << 40)
    machine.restart()
    machine.disks["a"].hardware = Device(frozenset({"system", "w"}), True, 1 << 40)
    machine.restart()
    machine.tend()
    assert machine.mirror.complete == [Path("/srv/c"), Path("/srv/d")]


def test_copies_that_turn_out_to_share_a_drive_get_another():
    machine = mirrored("abcd")
    machine.disks["b"].hardware = machine.disks["a"].hardware
    machine.now_s += RETRY_S
    machine.tend()
    assert machine.mirror.complete == [Path("/srv", name) for name in "abc"]


def test_a_failed_disk_is_tried_again_after_a_pause():
    machine = mirrored("ab")
    machine.disks["a"].fail_sync()
    machine.write()
    machine.now_s += RETRY_S - 1
    machine.tend()
    assert machine.copies() == {"a": [], "b": [".current"]}
    machine.now_s += 1
    assert_whole(machine)


def test_disks_that_are_away_in_turn_each_get_a_copy_as_soon_as_they_are_back():
    machine = mirrored("ab")
    for name in "ab":
        mount(machine, name, is_mounted=False)
        machine.work()
        machine.tend()
        mount(machine, name)
        assert_whole(machine)


@BOTH_LEVELS
def test_a_restart_continues_the_copies(level):
    machine = mirrored(level=level)
    names = set(files_of(machine))
    machine.write()
    machine.restart()
    assert len(machine.mirror.complete) == 2
    machine.work()
    assert_whole(machine)
    assert set(files_of(machine)) == names
    assert (history.FILE_NAME in machine.system.contents()) == (level > OLD)


# --- deleting


@pytest.mark.parametrize("listed", [None, {}])
def test_a_missing_or_empty_list_of_disks_deletes_nothing(listed):
    machine = mirrored()
    machine.listed = listed
    machine.tend()
    machine.work()
    assert machine.copies() == TWO_COPIES
    assert_restores(machine)


def test_a_node_that_starts_without_the_list_uses_the_disks_that_it_remembers():
    machine = mirrored()
    machine.restore()
    machine.start()
    assert (machine.listed, len(machine.mirror.complete)) == (None, 2)


def test_a_removed_directory_leaves_the_log_of_the_copies_whole():
    machine = mirrored()
    machine.remove_directory()
    with pytest.raises(LogFailed, match="No such file"):
        machine.work(100)
    assert machine.restore().doubts == []
    assert set(changes_of(machine)) <= set(oracle.on_system_disk(machine))


def test_a_drained_disk_keeps_its_copy_until_another_disk_has_one():
    machine = mirrored()
    del machine.listed["a"]
    while machine.copies()["a"]:
        assert len(machine.mirror.complete) >= 2
        machine.mirror.tend(machine.need)
    assert machine.mirror.complete == [Path("/srv/b"), Path("/srv/c")]
    assert_restores(machine, "bc")


def test_a_drained_disk_keeps_its_copy_until_the_damaged_other_one_is_renewed():
    machine = mirrored("ab")
    flip(machine.disks["b"], 400)
    del machine.listed["a"]
    while machine.copies()["a"]:
        assert changes_of(machine) in oracle.on_data_disks(machine).values()
        machine.mirror.tend(machine.need)
    assert list(oracle.on_data_disks(machine).values()) == [changes_of(machine)]


def test_a_successor_that_its_disk_damages_replaces_nothing():
    machine = mirrored("ab")
    names = set(files_of(machine))
    machine.now_s += RENEW_S + 1
    machine.mirror.tend(machine.need)
    for disk, name in files_of(machine).keys() - names:
        flip(machine.disks[disk], HEADER_BYTES + 30, name)
    machine.tend()
    assert set(files_of(machine)) == names
    machine.now_s += RETRY_S
    assert_whole(machine)
    assert names.isdisjoint(files_of(machine))


@pytest.mark.parametrize("cause", ["size", "age", "clock", "key"])
def test_a_copy_is_renewed(cause, monkeypatch):
    machine = mirrored()
    names = set(files_of(machine))
    machine.now_s += RENEW_S - 200
    machine.tend()
    assert set(files_of(machine)) == names
    if cause == "size":
        monkeypatch.setattr(decisions, "SLACK_BYTES", 10_000)
        machine.work(20)
        machine.used_bytes = 2000
    elif cause == "key":
        machine.replace_key()
    else:
        machine.now_s += 201 if cause == "age" else -3 * RENEW_S
    assert_whole(machine)
    assert names.isdisjoint(files_of(machine))
    assert_restores(machine)


def test_a_new_master_key_opens_the_copies_before_they_are_renewed():
    machine = mirrored()
    names = set(files_of(machine))
    machine.replace_key()
    machine.mirror.tend(machine.need)
    assert machine.choose()[1].doubts == []
    machine.restart()
    assert_whole(machine)
    assert names.isdisjoint(files_of(machine))


def test_the_header_of_a_copy_is_rewritten_only_once_for_a_new_master_key():
    machine = mirrored()
    files = files_of(machine)
    machine.replace_key()
    headers = [{name: data[:HEADER_BYTES] for name, data in files.items()}]
    for _ in range(2):
        machine.mirror.tend(machine.need)
        headers.append({name: files_of(machine)[name][:HEADER_BYTES] for name in files})
    assert headers[0] != headers[1] == headers[2]


def test_a_mirror_that_is_not_wanted_goes_even_from_a_disk_that_was_away():
    machine = mirrored()
    mount(machine, "a", is_mounted=False)
    machine.wanted = 0
    machine.tend()
    machine.restart()
    mount(machine, "a")
    machine.tend()
    assert files_of(machine) == {}


@pytest.mark.parametrize("restarts", [0, 1, 3])
def test_the_old_copy_of_a_returning_disk_goes_without_a_word(restarts):
    machine = mirrored()
    mount(machine, "a", is_mounted=False)
    for _ in range(restarts):
        machine.restart()
        machine.work()
    machine.work()
    machine.tend()
    mount(machine, "a")
    assert_whole(machine)


@pytest.mark.old_level
def test_without_its_runs_a_node_keeps_and_reports_an_old_copy():
    machine = mirrored(level=OLD)
    mount(machine, "a", is_mounted=False)
    machine.work()
    machine.restart()
    mount(machine, "a")
    machine.tend()
    (name,) = (name for name in machine.disks["a"].contents() if name in machine.problems()[0])
    assert "discard-mirror" in machine.problems()[0]
    machine.disks["a"].remove(name)
    assert_whole(machine)


@pytest.mark.parametrize("offset", [20, -60], ids=["header", "end"])
@pytest.mark.parametrize("wanted", [2, 0])
def test_an_unreadable_copy_is_kept_and_reported(offset, wanted):
    machine = mirrored()
    machine.stop()
    disk, machine.wanted = machine.disks["a"], wanted
    ((name, data),) = disk.contents().items()
    disk.write_whole(name, data := data[:offset] + bytes(400) + data[offset:][400:])
    machine.start()
    renew(machine)
    assert disk.contents()[name] == data
    assert f"{name} is kept" in machine.problems()[0]


def test_the_copy_of_an_unknown_node_stays_and_that_of_a_removed_shard_process_goes():
    machine = mirrored()
    machine.processes = Members({1, 5, 6}, {5})
    names = [f"{node}-{'a' * 16}.current" for node in (5, 6, 7)]
    for name in (*names, "1-saved.current", "notes.txt"):
        machine.disks["c"].write_whole(name, bytes(200))
    machine.tend()
    machine.processes = Members({1, 6}, ())
    machine.tend()
    assert machine.disks["c"].names() == ["1-saved.current", *names[1:], "notes.txt"]
    (problem,) = machine.problems()
    assert "the cluster has no metadata node 7" in problem


def test_interrupted_fills_leave_nothing_behind():
    machine = mirrored()
    for steps in (1, 2, 5):
        machine.now_s += RENEW_S + 1
        for _ in range(steps):
            machine.mirror.tend(machine.need)
        machine.restart()
        assert len(files_of(machine)) == 2
    assert_whole(machine)


# --- going back in time


def reverted(level=None, *, late="abc", restart=True):
    """Return a machine whose system disk lacks changes, and the files on its data disks."""
    machine = mirrored(level=level)
    snapshot = machine.snapshot()
    if restart:
        machine.now_s += 5
        machine.restart()
    machine.work(3)
    machine.revert(snapshot)
    machine.now_s += 5
    mount(machine, late, is_mounted=False)
    return machine, files_of(machine)


@BOTH_LEVELS
@pytest.mark.parametrize("wanted", [2, 0])
@pytest.mark.parametrize("restart", [False, True])
def test_a_newer_copy_stops_the_node_after_it_has_overtaken_that_copy(level, wanted, restart):
    machine, files = reverted(level, restart=restart)
    machine.wanted, changes = wanted, changes_of(machine)
    machine.start()
    machine.work(9)
    mount(machine, "abc")
    with pytest.raises(MustRestore, match=r"has later changes.*discard-mirror /srv/a/\S+ /srv/b/"):
        machine.tend()
    assert files_of(machine) == files
    machine.restore()
    assert oracle.on_system_disk(machine) == changes


@BOTH_LEVELS
def test_a_newer_copy_survives_restarts_of_the_node_without_its_disk(level):
    machine, files = reverted(level)
    machine.start()
    machine.work(9)
    machine.restart()
    mount(machine, "abc")
    if level == OLD:
        machine.tend()
        assert [" is kept" in text for text in machine.problems()] == [True, True, False]
    else:
        with pytest.raises(MustRestore):
            machine.tend()
    assert files.items() <= files_of(machine).items()


@pytest.mark.parametrize("is_reverted", [True, False])
def test_the_writes_of_a_command_do_not_count_as_progress_of_the_last_run(is_reverted):
    machine = mirrored()
    snapshot, start = machine.snapshot(), Mark({GROUP: machine.applied}, machine.mirror.log.end)
    if is_reverted:
        machine.write(3)
    machine.revert(snapshot)
    history.record_run(machine.history, start, machine.now_s)
    log = Wal(machine.system)
    for _ in range(30):
        log.write([Record(Kind.DOUBT, GROUP, False)])
    with pytest.raises(MustRestore) if is_reverted else nullcontext():
        machine.start()
        assert_whole(machine)


def test_a_copy_that_is_newer_only_in_its_log_stops_the_node():
    machine = mirrored()
    snapshot = machine.snapshot()
    machine.write(2)
    machine.revert(snapshot)
    mount(machine, "ab", is_mounted=False)
    machine.start()
    mount(machine, "ab")
    with pytest.raises(MustRestore):
        machine.tend()


def moved(level=None):
    """Return a machine whose mirror has moved to added disks, and a snapshot from before."""
    machine = Machine(1, "abcd", level)
    machine.listed = {name: machine.listed[name] for name in "ab"}
    machine.restart()
    machine.work()
    machine.tend()
    snapshot = machine.snapshot()
    machine.level = levels.newest()
    machine.list_all()
    mount(machine, "ab", is_mounted=False)
    machine.restart()
    machine.tend()
    mount(machine, "ab")
    machine.work()
    assert_whole(machine)
    assert machine.copies() == {"a": [], "b": [], "c": [".current"], "d": [".current"]}
    return machine, snapshot


@BOTH_LEVELS
@pytest.mark.parametrize("remedy", ["restore", "discard"])
def test_a_node_stops_if_its_mirror_has_moved_to_disks_that_it_does_not_know(level, remedy):
    machine, snapshot = moved(level)
    machine.revert(snapshot)
    machine.level = level
    with pytest.raises(MustRestore, match=r"added later.*discard-mirror /srv/a/\S+ /srv/b/\S+$"):
        machine.start()
    if remedy == "restore":
        machine.level = levels.newest()
        assert_restores(machine)
    else:
        for name in "ab":
            discard(machine.disks[name], *machine.disks[name].names())
    machine.start()
    machine.tend()


@pytest.mark.parametrize("record", ["kept", "damaged", "full"])
def test_a_node_does_not_stop_for_its_own_notes(record, monkeypatch):
    monkeypatch.setattr(history, "MOVES_MAX", 1 if record == "full" else 100)
    machine, _ = moved()
    if record == "damaged":
        machine.history.write(b"damaged")
    machine.now_s += 5
    machine.restart()
    assert_whole(machine)
    assert [name[-6:] for name in machine.disks["a"].names()] == [".moved"]
    machine.wanted = 0
    machine.tend()
    assert not any(disk.names() for disk in machine.disks.values())


def test_a_restore_learns_from_a_note_that_a_disk_which_went_back_in_time_is_outdated():
    machine = mirrored("ab")
    machine.disks["a"].write_whole(f"1-{machine.now_s + 100}.moved", b"")
    with pytest.raises(Refused, match="has gone on with other disks"):
        machine.choose()
    machine.restore(accept_loss=True)
    machine.start()
    machine.list_all()
    assert_whole(machine)


def reverted_over_a_key_change(level=None, *, keeps_times=False, is_renewed=True):
    machine = mirrored(level=level)
    snapshot = machine.snapshot()
    machine.replace_key()
    machine.tend() if is_renewed else machine.mirror.send_files(machine.need)
    machine.work()
    machine.now_s += 5
    key = snapshot.key if keeps_times else snapshot.key._replace(since_s=machine.now_s)
    machine.revert(snapshot._replace(key=key))
    return machine


@pytest.mark.parametrize(
    ("level", "keeps_times", "is_renewed"),
    [(OLD, True, True), (None, True, True), (None, False, True), (None, False, False)],
)
def test_a_copy_under_a_later_master_key_stops_the_node(level, keeps_times, is_renewed):
    machine = reverted_over_a_key_change(level, keeps_times=keeps_times, is_renewed=is_renewed)
    with pytest.raises(MustRestore, match="with the master key that was saved last"):
        machine.start()
    assert_restores(machine)


@pytest.mark.parametrize("has_record", [True, False])
def test_a_copy_under_an_earlier_master_key_never_stops_the_node(has_record):
    machine = mirrored()
    mount(machine, "a", is_mounted=False)
    machine.now_s -= 1000
    machine.replace_key()
    machine.tend()
    if not has_record:
        machine.history.write(b"damaged")
    mount(machine, "a")
    machine.restart()
    machine.tend()
    assert "is kept, because it needs another master key" in machine.problems()[0]


@pytest.mark.old_level
def test_the_copies_get_a_generation_when_the_feature_level_is_raised():
    machine = mirrored(level=levels.KEY_GENERATIONS - 1)
    names = set(files_of(machine))
    assert {data[8] for data in files_of(machine).values()} == {1}
    assert b'"key"' not in machine.history.read()
    assert b'"holders"' not in machine.history.read()
    machine.level = levels.KEY_GENERATIONS
    machine.tend()
    assert {name: data[8] for name, data in files_of(machine).items()} == dict.fromkeys(names, 2)
    assert_restores(machine)


def test_a_restore_with_an_earlier_key_gives_up_the_copies_under_the_later_one():
    machine = mirrored("abcd")
    mount(machine, "ab", is_mounted=False)
    machine.now_s -= 1000
    machine.replace_key()
    machine.tend()
    mount(machine, "ab")
    with pytest.raises(Refused, match="this master key does not open"):
        machine.choose(key=machine.saved_keys[0])
    assert machine.restore(key=machine.saved_keys[0], accept_loss=True).doubts
    machine.start()
    assert machine.copies()["c"] == [".rejected"]


def test_a_wrong_master_key_makes_no_copy_and_the_right_one_finds_the_old_ones():
    machine = mirrored()
    right, files = machine.key, files_of(machine)
    machine.key = MasterKey(bytes(32), 0, is_wrong=True)
    machine.restart()
    with pytest.raises(Unavailable):
        machine.tend()
    assert files_of(machine) == files
    machine.key = right
    assert_whole(machine)


def escrows_of(machine):
    return {n: [f for f in d.names() if f.endswith(".escrow")] for n, d in machine.disks.items()}


@pytest.mark.parametrize("is_renewed", [False, True])
@pytest.mark.parametrize("used", [0, 1, 2])
def test_every_key_since_the_saved_one_restores_the_mirror(used, is_renewed):
    machine = mirrored()
    for _ in range(2):
        machine.replace_key(saves=False)
        machine.tend() if is_renewed else machine.mirror.send_files(machine.need)
        machine.work()
    assert "run cfs key confirm" in machine.problems()[0]
    assert_restores(machine, key=machine.keys[used])
    assert machine.key.key == machine.keys[2]
    machine.start()
    machine.list_all()
    machine.tend()
    assert "run cfs key confirm" in machine.problems()[0]


def test_the_saved_key_restores_the_mirror_wherever_the_system_disk_is_lost_in_a_rotation():
    for cut_at in range(1, 200):
        machine = mirrored()
        machine.cut_at = cut_at
        with suppress(PowerCut):
            machine.replace_key(saves=False)
            machine.mirror.send_files(machine.need)
        is_finished = machine.cut_at > 0
        assert_restores(machine)
        machine.start()
        machine.list_all()
        machine.tend()
        assert len(machine.mirror.complete) == 2
        if is_finished:
            return
    raise AssertionError("the rotation never ends")


def test_an_earlier_key_opens_nothing_once_the_new_one_is_confirmed():
    machine = mirrored()
    machine.replace_key(saves=False)
    machine.tend()
    mount(machine, "a", is_mounted=False)
    machine.work()
    machine.tend()
    assert "1-1.escrow" in machine.disks["c"].names()
    machine.save_key()
    mount(machine, "a")
    assert_whole(machine)
    assert escrows_of(machine) == {"a": [], "b": [], "c": []}
    assert b"escrow" not in machine.history.read()
    with pytest.raises(Refused, match="does not open"):
        machine.choose(key=machine.keys[0])


@pytest.mark.parametrize("loss", ["confirmation", "runs", "directory", "time"])
def test_a_key_stays_in_escrow_without_the_evidence_that_it_is_saved(loss):
    machine = mirrored()
    machine.save_key()
    snapshot, confirmation = machine.snapshot(), dict(machine.key_files)
    machine.replace_key(saves=False)
    machine.tend()
    if loss == "confirmation":
        machine.key_files.clear()
    elif loss == "runs":
        machine.history.write(b"damaged")
        machine.restart()
    elif loss == "directory":
        machine.remove_directory()
    else:
        machine.revert(snapshot)
        machine.key_files = confirmation
        mount(machine, "ab", is_mounted=False)
        machine.start()
        mount(machine, "ab")
        machine.mirror.send_files(machine.need)
    with suppress(MustRestore):
        machine.tend()
    assert escrows_of(machine) == {"a": ["1-1.escrow"], "b": ["1-1.escrow"], "c": []}
    assert_restores(machine)


@pytest.mark.parametrize("damage", ["removed", "flipped"])
def test_a_damaged_escrow_is_written_again(damage):
    machine = mirrored()
    machine.replace_key(saves=False)
    machine.tend()
    for disk in map(machine.disks.get, "ab"):
        disk.remove("1-1.escrow") if damage == "removed" else disk.flip("1-1.escrow", 30)
    machine.scrub()
    machine.tend()
    assert_restores(machine)


@pytest.mark.old_level
def test_no_key_is_put_in_escrow_below_its_level():
    machine = mirrored(level=levels.KEY_ESCROW - 1)
    machine.replace_key(saves=False)
    assert_whole(machine)
    assert escrows_of(machine) == {"a": [], "b": [], "c": []}
    assert b"escrow" not in machine.history.read()


# --- without any copy


@pytest.mark.parametrize("remedy", ["mount", "another disk", "give up", "a note"])
@pytest.mark.parametrize("restarts", [False, True])
def test_changes_wait_while_a_restore_would_miss_them_unknowingly(restarts, remedy):
    machine = mirrored()
    changes = changes_of(machine)
    mount(machine, "abc", is_mounted=False)
    if restarts:
        machine.restart()
    for _ in range(2):
        machine.work()
        machine.tend()
    assert changes_of(machine) == changes
    assert "files cannot be changed, because the mirror has no disk" in machine.problems()[-1]
    assert machine.mirror.may_be_behind
    if remedy == "give up":
        del machine.listed["a"]
    elif remedy == "a note":
        machine.wanted = 0
        machine.restart()
        machine.tend()
        assert machine.mirror.must_wait
        assert "files cannot be changed" in machine.problems()[-1]
        mount(machine, "c")
    else:
        mount(machine, "a" if remedy == "mount" else "c")
    machine.tend()
    assert not machine.mirror.must_wait


def test_changes_wait_for_copies_on_disks_that_have_turned_read_only(monkeypatch):
    machine = mirrored("ab")
    for disk in machine.disks.values():
        for call in ("rename", "sync"):
            monkeypatch.setattr(disk, call, Mock(side_effect=OSError(errno.EROFS, "read-only")))
        disk.fail_sync()
    machine.write()
    machine.tend()
    assert machine.mirror.must_wait


@pytest.mark.parametrize("cause", ["marked", "one by one", "one marked"])
def test_changes_go_on_without_a_copy_if_a_restore_can_tell(cause):
    machine = mirrored("ab")
    machine.disks["a"].fail_sync()
    if cause == "one by one":
        machine.write()
    if cause == "marked":
        machine.disks["b"].fail_sync()
    else:
        mount(machine, "b", is_mounted=False)
    machine.write()
    machine.tend()
    assert (machine.mirror.complete, machine.mirror.must_wait) == ([], False)
    machine.write()
    mount(machine, "b")
    with pytest.raises(Refused, match="may be missing"):
        machine.choose()


def test_changes_do_not_wait_for_a_first_copy_or_for_disks_that_never_had_one():
    machine = Machine(1, "abcd")
    mount(machine, "cd", is_mounted=False)
    machine.restart()
    while machine.mirror.tend(machine.need):
        assert not machine.mirror.must_wait
    assert len(machine.mirror.complete) == 2


def test_a_restore_learns_from_the_other_disks_that_the_mirror_was_turned_off():
    machine = mirrored()
    mount(machine, "ab", is_mounted=False)
    machine.wanted = 0
    for _ in range(2):
        machine.restart()
        machine.tend()
        machine.work()
    assert len(machine.disks["c"].names()) == 1
    mount(machine, "ab")
    with pytest.raises(Refused, match="has gone on with"):
        machine.choose()
    machine.tend()
    machine.tend()
    assert not any(disk.names() for disk in machine.disks.values())


def test_a_restore_learns_that_the_mirror_was_turned_off_while_its_disks_were_read_only():
    machine = mirrored()
    machine.wanted = 0
    with pytest.MonkeyPatch.context() as patch:
        for name, call in itertools.product("ab", ("rename", "remove", "sync")):
            patch.setattr(machine.disks[name], call, Mock(side_effect=OSError(errno.EROFS, "")))
        machine.restart()
        assert (machine.mirror.must_wait, machine.mirror.may_be_behind) == (False, True)
        machine.work()
    with pytest.raises(Refused, match="has gone on with"):
        machine.choose()


def test_copies_that_a_hold_keeps_are_marked_when_the_mirror_is_turned_off(monkeypatch):
    machine = mirrored()
    monkeypatch.setattr(Machine, "need", machine.need._replace(wanted=0, is_held=True))
    machine.restart()
    assert machine.copies() == {"a": [".outdated"], "b": [".outdated"], "c": []}
    assert not machine.mirror.must_wait


def test_a_mirror_that_is_turned_off_with_its_disks_present_holds_and_leaves_nothing():
    machine = mirrored()
    machine.replace_key(saves=False)
    machine.tend()
    machine.wanted = 0
    machine.restart()
    assert (machine.mirror.must_wait, machine.mirror.may_be_behind) == (False, False)
    machine.tend()
    assert machine.problems() == []
    assert not any(disk.names() for disk in machine.disks.values())


@pytest.mark.parametrize("remedy", ["mount", "give up"])
@pytest.mark.parametrize("away", ["a", "ab"])
def test_nothing_is_collected_while_a_mirror_that_is_off_has_left_a_copy_behind(away, remedy):
    machine = mirrored()
    mount(machine, away, is_mounted=False)
    machine.wanted = 0
    for _ in range(2):
        machine.restart()
        assert machine.mirror.may_be_behind
        machine.tend()
    assert "no space is freed, because the mirror is off, but /srv/a " in machine.problems()[0]
    for name in away:
        mount(machine, name) if remedy == "mount" else machine.listed.pop(name)
    machine.tend()
    assert not machine.mirror.may_be_behind


def test_nothing_is_collected_beside_an_unknown_copy_of_a_mirror_that_is_off():
    machine = mirrored()
    machine.stop()
    flip(machine.disks["a"], 20)
    machine.wanted = 0
    machine.start()
    machine.tend()
    assert machine.mirror.may_be_behind


@pytest.mark.parametrize("wanted", [2, 0])
def test_changes_do_not_wait_on_a_node_with_a_peer(wanted):
    machine = mirrored()
    mount(machine, "abc", is_mounted=False)
    machine.write()
    machine.mirror.tend(machine.need._replace(has_peer=True, wanted=wanted))
    assert (machine.mirror.must_wait, machine.mirror.may_be_behind) == (False, False)


# --- holding the collector


@BOTH_LEVELS
@pytest.mark.parametrize("late", ["ab", "abcd"])
def test_nothing_is_collected_while_the_disks_that_are_away_may_have_a_newer_copy(level, late):
    machine = mirrored("abcd", level)
    snapshot = machine.snapshot()
    machine.work(3)
    machine.revert(snapshot)
    mount(machine, late, is_mounted=False)
    for _ in range(2):  # the second start resumes copies of the node's own
        machine.restart()
        assert machine.mirror.may_be_behind
        machine.work(9)
        machine.tend()
        assert machine.mirror.may_be_behind
        assert "no space is freed, because /srv/a and /srv/b " in machine.problems()[0]
    mount(machine, "a")
    with suppress(MustRestore):
        machine.tend()
    assert machine.mirror.may_be_behind


@pytest.mark.parametrize("remedy", ["mount", "give up"])
def test_collection_goes_on_once_the_other_disks_cannot_hide_all_copies(remedy):
    machine = mirrored("abcd")
    mount(machine, "ab", is_mounted=False)
    machine.restart()
    machine.tend()
    assert machine.mirror.may_be_behind
    if remedy == "mount":
        mount(machine, "a")
    else:
        for name in "ab":
            machine.tend()
            assert machine.mirror.may_be_behind
            del machine.listed[name]
    machine.tend()
    assert not machine.mirror.may_be_behind
    assert machine.mirror.has_unseen_disk == (remedy == "mount")
    assert machine.problems() == []


def test_disks_that_fail_under_a_running_node_or_one_at_a_start_do_not_stop_collection():
    machine = mirrored("abcd")
    mount(machine, "a", is_mounted=False)
    machine.restart()
    machine.tend()
    assert not machine.mirror.may_be_behind
    mount(machine, "bc", is_mounted=False)
    machine.work()
    machine.tend()
    assert not machine.mirror.may_be_behind


def test_nothing_is_collected_while_the_only_disk_that_can_hold_a_copy_is_away():
    machine = Machine(1, "ab")
    machine.disks["b"].hardware = Device(machine.drives, is_ssd=False, size_bytes=1 << 40)
    mount(machine, "a", is_mounted=False)
    machine.restart()
    machine.tend()
    assert machine.mirror.may_be_behind
    machine.wanted = 0
    machine.tend()
    assert not machine.mirror.may_be_behind


@pytest.mark.old_level
def test_nothing_is_collected_until_a_copy_that_cannot_be_judged_is_discarded():
    machine = reverted_over_a_key_change(levels.KEY_GENERATIONS - 1)
    *others, (last_disk, last_name) = files_of(machine)
    machine.start()
    assert machine.mirror.may_be_behind
    machine.tend()
    for disk, name in others:
        machine.disks[disk].remove(name)
    for is_mounted in (False, True):
        mount(machine, last_disk, is_mounted=is_mounted)
        machine.tend()
        assert machine.mirror.may_be_behind
        assert machine.problems()[-1].startswith("no space is freed")
    machine.disks[last_disk].remove(last_name)
    machine.tend()
    assert not machine.mirror.may_be_behind


def test_a_node_that_is_reverted_with_its_memory_does_not_overwrite_its_copies():
    machine = mirrored()
    sizes = {copy: (copy.size, copy.written) for copy in machine.mirror._copies.current}
    machine.work(3)
    files = files_of(machine)
    for copy, remembered in sizes.items():
        copy.size, copy.written = remembered
    machine.write()
    with pytest.raises(MustRestore):
        machine.tend()
    assert files_of(machine) == files


def test_a_restore_with_the_right_key_explains_the_copies_that_were_made_under_a_wrong_one():
    machine = mirrored()
    machine.now_s += 5
    machine.key = machine.key._replace(key=bytes(32), since_s=machine.now_s)
    machine.restart()
    machine.tend()
    assert machine.mirror.may_be_behind
    with pytest.raises(Refused, match=r"earlier or wrong one.*--accept-loss"):
        machine.choose()
    with pytest.raises(Refused, match=r"replace-master$"):
        machine.choose(key=b"x" * 32)
    machine.restore(accept_loss=True)
    assert oracle.on_system_disk(machine) == changes_of(machine)


@pytest.mark.parametrize("finder", ["flush", "tend", "repair", "renewal"])
def test_a_state_that_goes_back_under_a_running_node_stops_it_and_spoils_no_copy(finder):
    machine = mirrored()
    old = machine.store.contents()
    machine.work(3)
    if finder == "renewal":
        machine.now_s += RENEW_S + 1
        machine.mirror.tend(machine.need)
    machine.store.revert(old)
    machine.write()
    if finder == "flush":
        with pytest.raises(Corrupt, match="has lost changes"):
            machine.flush()
    elif finder == "repair":
        with pytest.raises(Corrupt):
            list(machine.mirror.repair())
    elif finder == "renewal":
        list(machine.mirror._task)
    with pytest.raises(MustRestore, match=r"has lost changes.*cfs node restore-meta"):
        machine.tend()
    assert machine.store.contents() == old
    with pytest.raises((MustRestore, Corrupt)):
        machine.restart()
    assert_restores(machine)


def test_a_state_that_goes_back_while_the_copies_get_a_write_does_not_get_that_write(monkeypatch):
    machine = mirrored()
    old = machine.store.contents()
    machine.work(3)
    machine.write()
    monkeypatch.setattr(machine.mirror._copies, "wait", lambda _: machine.store.revert(old))
    with pytest.raises(Corrupt, match="has lost changes"):
        machine.flush()
    assert machine.store.contents() == old
    assert_restores(machine)


def test_the_copies_do_not_follow_a_record_of_the_runs_that_goes_back():
    machine = mirrored()
    earlier = machine.history.read()
    machine.now_s += 5
    machine.restart()
    mount(machine, "a", is_mounted=False)
    machine.work()
    machine.history.write(earlier)
    machine.tend()
    machine.work()
    assert_restores(machine, "bc", lost="a", accept_loss=True)
    mount(machine, "a")
    machine.start()
    machine.list_all()
    assert_whole(machine)


def test_a_damaged_group_record_is_repaired_and_not_taken_for_a_reversion():
    machine = mirrored()
    machine.store.flipped.add(meta_key(GROUP))
    machine.tend()
    assert machine.scrub()
    machine.work()
    assert_whole(machine)


@pytest.mark.parametrize("doubt", ["", "late", "discarded"])
def test_a_start_that_the_copies_do_not_confirm_is_in_doubt(doubt):
    assert not Machine().mirror.may_have_gone_back
    machine = mirrored()
    mount(machine, "c", is_mounted=doubt != "late")
    for disk, name in files_of(machine) if doubt == "discarded" else ():
        machine.disks[disk].remove(name)
        machine.disks[disk].sync()
    machine.restart()
    assert machine.mirror.may_have_gone_back == bool(doubt)


@pytest.mark.parametrize("vanished", ["a", "ab"])
def test_nothing_is_collected_if_all_copies_have_vanished_between_two_runs(vanished):
    machine = mirrored()
    machine.stop()
    for name in vanished:
        machine.disks[name].remove(*machine.disks[name].names())
        machine.disks[name].sync()
    for _ in range(2):
        machine.restart()
        assert machine.mirror.may_be_behind == (vanished == "ab")
        machine.tend()
    if vanished == "ab":
        assert "has vanished" in machine.problems()[0]
        for name in vanished:
            discard(machine.disks[name], "1-0.missing")
    assert_whole(machine)


@pytest.mark.parametrize("has_peer", [False, True])
def test_only_a_lone_node_that_stops_for_a_newer_copy_has_lost_changes(has_peer):
    machine, _ = reverted()
    machine.start()
    assert not machine.mirror.has_lost_changes
    mount(machine, "abc")
    with pytest.raises(MustRestore):
        machine.mirror.tend(machine.need._replace(has_peer=has_peer))
    assert machine.mirror.has_lost_changes != has_peer


def test_the_node_starts_once_the_newer_copies_are_discarded():
    machine, files = reverted(late="")
    with pytest.raises(MustRestore):
        machine.start()
    for disk, name in files:
        discard(machine.disks[disk], name)
    machine.start()
    machine.tend()
    assert machine.problems() == []
    assert machine.copies() == TWO_COPIES


def test_a_copy_is_discarded_from_a_disk_that_is_too_full_for_its_note(monkeypatch):
    disk = mirrored().disks["a"]
    (name,), create = disk.names(), disk.open

    def open_on_full_disk(new, **options):
        if name in disk.names():
            raise OSError(errno.ENOSPC, "full")
        return create(new, **options)

    monkeypatch.setattr(disk, "open", open_on_full_disk)
    for each in (name, "1-0.moved"):
        discard(disk, each)
        assert disk.names() == ["1-0.moved"]


def test_a_copy_is_not_discarded_if_its_note_fails_for_another_reason(monkeypatch):
    disk = mirrored().disks["a"]
    (name,) = disk.names()
    monkeypatch.setattr(disk, "open", Mock(side_effect=OSError(errno.EIO, "bad sector")))
    with pytest.raises(OSError, match="bad sector"):
        discard(disk, name)
    assert disk.names() == [name]


def test_a_rebuilt_node_keeps_its_copies_until_it_has_caught_up():
    machine = mirrored()
    machine.stop()
    machine.format_system()
    machine.list_all()
    Wal(machine.system).write([Record(Kind.RESET, GROUP, _position(0))])
    machine.start(rebuilt=True)
    machine.tend()
    machine.restart()
    machine.tend()
    assert machine.copies()["a"] == [".current", ".rejected"]
    machine.work(7)
    machine.tend()
    assert machine.copies() == TWO_COPIES


def test_the_record_of_the_runs_is_bounded(monkeypatch):
    monkeypatch.setattr(history, "RUNS_MAX", 3)
    machine = mirrored()
    for _ in range(5):
        machine.restart()
    assert len(history.decode(machine.history.read()).runs) == 3


# --- a damaged source


def flip_first_segment(machine):
    flip(machine.system, 60, segments_of(machine)[0])


def lose_last_batch(machine):
    machine.write()
    machine.system.open(segments_of(machine)[-1]).truncate(machine.log._offset - 30)
    machine.system.open(segments_of(machine)[-1]).sync()


DAMAGE = {
    "log": flip_first_segment,
    "last batch": lambda m: flip(m.system, -3, segments_of(m)[-1]),
    "value": lambda machine: machine.store.flipped.add(FIRST_KEY),
    "record": lambda machine: machine.store.delete(FIRST_KEY),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("finder", [renew, Machine.scrub])
def test_a_damaged_source_is_repaired_and_not_copied(damage, finder):
    machine = mirrored()
    machine.write()
    DAMAGE[damage](machine)
    finder(machine)
    assert oracle.on_system_disk(machine) == changes_of(machine)
    assert_whole(machine)
    assert machine.scrub() == []


@pytest.mark.parametrize("size_max", [1 << 30, -1])
def test_a_start_repairs_a_stale_record_of_a_small_state(size_max, monkeypatch):
    monkeypatch.setattr(driver, "VERIFIED_BYTES_MAX", size_max)
    machine = mirrored()
    machine.store.put(FIRST_KEY, b"an earlier value")
    machine.restart()
    assert (oracle.on_system_disk(machine) == changes_of(machine)) == (size_max > 0)


def with_a_stale_read():
    machine = mirrored()
    stale = machine.store.get(SLOT + TALLY)
    machine.work(2)
    machine.store.put(SLOT + TALLY, stale)
    first_segment = segments_of(machine)[-1]
    machine.work(60)
    assert first_segment not in segments_of(machine)
    return machine


@pytest.mark.parametrize("finder", [renew, Machine.scrub, None])
def test_changes_that_rest_on_a_stale_read_are_restored_on_the_true_records(finder):
    machine = with_a_stale_read()
    names = set(files_of(machine))
    if finder:
        finder(machine)
        machine.tend()
        assert "run cfs node restore-meta; until then no space is freed" in machine.problems()[0]
        assert machine.mirror.may_be_behind
        machine.work(2)
        machine.write()
    assert set(files_of(machine)) == names
    with pytest.raises(Refused, match="has read stale records"):
        machine.choose()
    assert_restores(machine, accept_loss=True)
    machine.start()
    machine.list_all()
    machine.work()
    assert_whole(machine)


def test_a_node_with_stale_records_stops_before_its_copies_grow_on():
    machine = with_a_stale_read()
    renew(machine)
    machine.used_bytes = -(1 << 26)
    with pytest.raises(MustRestore, match="run cfs node restore-meta"):
        machine.tend()
    assert_restores(machine, accept_loss=True)


def test_no_restore_is_advised_once_the_copies_with_a_stale_read_have_failed():
    machine = with_a_stale_read()
    renew(machine)
    for name in "ab":
        machine.disks[name].fail_sync()
    machine.write()
    machine.tend()
    assert "take a metadata backup" in machine.problems()[-1]


def test_a_stale_read_is_not_restored_from_an_intact_copy_that_is_outdated():
    machine = mirrored()
    stale = machine.store.get(SLOT + TALLY)
    mount(machine, "a", is_mounted=False)
    machine.work()
    machine.store.put(SLOT + TALLY, stale)
    machine.work()
    mount(machine, "a")
    assert_restores(machine, accept_loss=True)


def test_a_start_repairs_the_groups_of_a_large_state_that_must_be_verified(monkeypatch):
    monkeypatch.setattr(driver, "VERIFIED_BYTES_MAX", -1)
    monkeypatch.setattr(driver.Mirror.open_log, "__defaults__", ({GROUP}.__contains__,))
    machine = mirrored()
    machine.store.put(FIRST_KEY, b"an earlier value")
    machine.restart()
    assert oracle.on_system_disk(machine) == changes_of(machine)


def test_a_start_with_a_state_beyond_repair_leaves_the_copies_current():
    machine = mirrored()
    machine.store.put(SLOT + b"deleted", b"long ago")
    with pytest.raises(Corrupt, match="do not match the stored digest"):
        machine.restart()
    assert_restores(machine)


def test_a_repair_keeps_the_changes_that_are_made_meanwhile():
    machine = mirrored()
    DAMAGE["record"](machine)
    flip(machine.system, 60, segments_of(machine)[-1])
    for step, _ in enumerate(machine.mirror.repair()):
        if step % 40 == 0:
            machine.work()
    assert oracle.on_system_disk(machine) == changes_of(machine)


@pytest.mark.parametrize("damage", [flip_first_segment, DAMAGE["last batch"], lose_last_batch])
def test_a_start_restores_the_log_from_the_mirror(damage):
    machine = mirrored()
    machine.write()
    damage(machine)
    machine.restart()
    assert oracle.on_system_disk(machine) == changes_of(machine)
    assert machine.copies() == TWO_COPIES


def test_a_source_beyond_repair_is_reported_and_stops_the_node_before_the_copies_grow_on():
    machine = mirrored()
    machine.store.put(SLOT + b"made up", b"by damage")
    renew(machine)
    assert "run cfs node restore-meta" in machine.problems()[0]
    with pytest.raises(Corrupt):
        list(machine.mirror.repair())
    machine.work(3)
    machine.tend()
    machine.used_bytes = -(1 << 26)
    with pytest.raises(MustRestore, match="is damaged"):
        machine.tend()
    assert_restores(machine)


def test_scrub_finds_a_damaged_copy_which_is_then_replaced():
    machine = mirrored()
    flip(machine.disks["a"], 500)
    (damage,) = machine.scrub()
    assert damage.startswith("/srv/a/")
    assert machine.mirror.complete == [Path("/srv/b")]
    assert_whole(machine)
    assert machine.scrub() == []


@pytest.mark.parametrize("keys", [3, 1000])
def test_the_state_is_replayed_exactly_in_any_number_of_passes(keys, monkeypatch):
    monkeypatch.setattr(replay, "KEYS_MAX", keys)
    machine = Machine()
    machine.work(20)
    for _ in range(12):
        machine.mirror.tend(machine.need)
        machine.work()
    machine.tend()
    before = machine.store.contents()
    assert_restores(machine)
    assert machine.store.contents() == before


# --- restoring


def test_a_copy_whose_partner_is_lost_is_not_called_current():
    machine = mirrored("ab")
    with pytest.raises(
        Refused, match=r"lost disk /srv/b may have had later changes.*--accept-loss"
    ):
        machine.choose("a", lost="b")
    assert_restores(machine, "a", lost="b", accept_loss=True)


def test_a_copy_whose_partner_has_gone_from_its_disk_is_not_called_current():
    machine = mirrored()
    machine.disks["b"].remove(*machine.disks["b"].names())
    with pytest.raises(Refused, match="no other disk has a copy that confirms"):
        machine.choose()


def test_a_partner_that_went_back_in_time_confirms_nothing():
    machine = mirrored()
    image = machine.disks["b"].image()
    machine.work(6)
    machine.disks["b"].revert(image)
    with pytest.raises(Refused, match="no other disk has a copy that confirms"):
        machine.choose()


def test_the_only_data_disk_cannot_prove_that_the_node_has_not_gone_on_without_it():
    machine = mirrored("a")
    with pytest.raises(Refused, match="no other disk has a copy that confirms"):
        machine.choose()
    assert_restores(machine, accept_loss=True)


@pytest.mark.parametrize(
    ("offsets", "doubt"),
    [
        ((20, None), "cannot be read"),
        ((-3, -3), "the last write to .* is damaged"),
        ((-3, None), ""),
        ((500, None), ""),
    ],
)
def test_damage_is_a_doubt_only_where_it_may_hide_a_change(offsets, doubt):
    machine = mirrored()
    machine.write()
    for name, offset in zip("ab", offsets, strict=True):
        if offset:
            flip(machine.disks[name], offset)
    if doubt:
        with pytest.raises(Refused, match=doubt):
            machine.choose()
    else:
        assert_restores(machine)


def test_a_copy_is_not_current_if_a_damaged_one_has_later_writes():
    machine = mirrored()
    image = machine.disks["a"].image()
    machine.write(2)
    machine.disks["a"].revert(image)
    flip(machine.disks["b"], size_of(machine.disks["a"]) + 40)
    with pytest.raises(Refused, match="has later writes, but cannot be restored"):
        machine.choose()


def test_copies_with_damage_in_different_places_restore_everything_together():
    machine = mirrored()
    machine.restart()
    machine.work(3)
    for name, offsets in (("a", (500, -900)), ("b", (-2500,))):
        for offset in offsets:
            flip(machine.disks[name], offset)
    with pytest.raises(Refused, match="only the intact parts"):
        machine.choose()
    assert_restores(machine, accept_loss=True)
    machine.start()
    machine.list_all()
    assert_whole(machine)


def test_copies_with_the_same_damage_restore_the_state_before_it():
    machine = mirrored()
    earlier, size = changes_of(machine), size_of(machine.disks["a"])
    machine.work(3)
    for name in "ab":
        flip(machine.disks[name], size + 40)
    assert machine.restore(accept_loss=True).is_outdated
    assert oracle.on_system_disk(machine) == earlier
    machine.start()
    assert machine.copies() == {"a": [".rejected"], "b": [".rejected"], "c": []}


def test_damaged_copies_restore_nothing():
    machine = mirrored()
    for name in "ab":
        flip(machine.disks[name], 500)
    with pytest.raises(NotFound, match="no complete mirror"):
        machine.choose(accept_loss=True)


@pytest.mark.parametrize("is_listed_again", [True, False])
def test_a_disk_with_later_changes_stops_a_node_that_was_restored_without_it(is_listed_again):
    machine = mirrored()
    mount(machine, "a", is_mounted=False)
    machine.work()
    machine.tend()
    machine.work()
    mount(machine, "a")
    machine.restore("a", lost="bc", accept_loss=True)
    mount(machine, "bc", is_mounted=False)
    machine.listed = {"a": "/srv/a"}
    for _ in range(2):
        machine.restart()
        machine.tend()
    assert machine.problems() == []
    mount(machine, "bc")
    if is_listed_again:
        machine.list_all()
    with pytest.raises(MustRestore):
        machine.tend()
    assert_restores(machine, accept_loss=True)


def test_a_disk_that_was_given_up_is_watched_until_its_old_copy_has_gone(monkeypatch):
    monkeypatch.setattr(history, "FORMER_MAX", 2)
    machine = mirrored("abcde")
    mount(machine, "ade", is_mounted=False)
    machine.work()
    for name in "dea":
        del machine.listed[name]
        machine.tend()
    assert list(history.decode(machine.history.read()).former) == ["e", "a"]
    mount(machine, "a")
    assert_whole(machine)
    assert list(history.decode(machine.history.read()).former) == ["e"]
    assert len(machine.mirror._survey.disks) == 3


@BOTH_LEVELS
def test_a_restored_node_neither_fears_nor_resumes_the_copies_that_were_given_up(level):
    machine = mirrored("ab", level)
    mount(machine, "a", is_mounted=False)
    machine.work(3)
    mount(machine, "a")
    flip(machine.disks["b"], size_of(machine.disks["a"]) + 40)
    machine.restore(accept_loss=True)
    machine.list_all()
    machine.start()
    machine.tend()
    assert machine.copies()["b"] == [".current", ".rejected"]


@BOTH_LEVELS
@pytest.mark.parametrize("rounds", [1, 9])
def test_two_histories_need_the_operators_choice(level, rounds):
    machine, files = reverted(level, late="ab")
    first = changes_of(machine)
    machine.start()
    machine.tend()
    machine.work(rounds)
    mount(machine, "ab")
    with pytest.raises(Refused, match=r"have different changes|may have changes that"):
        machine.choose()
    machine.restore(accept_loss=True)
    is_recognized = level > OLD or rounds == 1
    assert (oracle.on_system_disk(machine) == first) == is_recognized
    machine.list_all()
    machine.start()
    machine.tend()
    assert is_recognized or files.items() <= files_of(machine).items()
