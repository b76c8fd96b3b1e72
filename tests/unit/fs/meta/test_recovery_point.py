"""Tests that a recovery point is exported as of the time it was taken, despite later changes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from cfs.core import levels
from cfs.core.raft.message import Config
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.state import key_set, snapshot, tracker
from cfs.fs.meta.state.group_record import TRACKER_PREFIX, encode_group, meta_key, pack_slot
from cfs.fs.meta.state.recovery_point import DELETED, Outgoing
from cfs.fs.meta.state.snapshot import records_of
from cfs.fs.meta.state.state import GroupState, State


def flush(state: State) -> None:
    if state.begin_flush():
        state.commit_flush()
        state.end_flush()


def change(group: GroupState, chance: random.Random, count: int) -> None:
    for _ in range(count):
        transaction = group.transaction()
        key = chance.choice([b"i", b"e", b"s"]) + b"%03d" % chance.randrange(200)
        if chance.random() < 0.3:
            transaction.delete(key)
        else:
            transaction.put(key, b"%d" % chance.randrange(10**6))
        transaction.commit()
        group.advance(group.applied + 1, 1)


def seen(group: GroupState) -> dict[bytes, bytes]:
    return {key: value for key, value in group.scan(b"", b"\xff") if key[:1] != b"s"}


def arrived(state: State, group: GroupState, before: dict[bytes, bytes], since: int, mark: int):
    """Apply a shard's metadata export for site replication to a copy of the secondary's state.

    `before` is that state. Return the result and whether the export was a delta.
    """
    assert group.tracker is not None
    changed = group.tracker.between(since, mark)
    out = Outgoing(state.store, group.group, dict(group.tracker.before or {}), changed)
    replica = dict(before) if changed is not None else {}
    while piece := out.next_piece():
        for key, value in records_of(piece):
            if value == DELETED:
                replica.pop(key, None)
            else:
                replica[key] = value[1:]
    out.close()
    return replica, changed is not None


@pytest.mark.parametrize("seed", range(5))
def test_a_mark_is_sent_as_it_was(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(seed)
    monkeypatch.setattr(tracker, "RUN_BYTES", 48)
    monkeypatch.setattr(tracker, "MARKS_MAX", 4)
    store = LmdbStore(tmp_path, sync=False)
    state = State(store)
    group = state.create(7, Config(voters=(1,)))
    group.raise_level(levels.newest())
    change(group, chance, 300)
    replica: dict[bytes, bytes] = {}
    since = 0
    for mark in range(10, 80, 10):
        for _ in range(chance.randrange(3)):  # a mark that failed on another shard
            group.mark(mark - chance.randrange(6))
            change(group, chance, 10)
        group.mark(mark)
        wanted = seen(group)
        change(group, chance, chance.randrange(40))
        flush(state)
        change(group, chance, chance.randrange(40))
        replica, only_changes = arrived(state, group, replica, since, mark)
        assert replica == wanted
        assert only_changes or not since
        since = mark
        change(group, chance, chance.randrange(20))
    store.close()


def test_too_many_changes_are_forgotten_and_everything_is_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tracker, "KEYS_MAX", 10)
    tracked = tracker.Tracker()
    tracked.mark(1)
    tracked.mark(2)
    nothing = tracked.between(1, 2)
    assert nothing is not None
    assert not list(nothing)
    for number in range(12):
        tracked.changed(b"i%d" % number, None)
    assert tracked.between(2, 2) is None
    tracked.mark(3)
    tracked.changed(b"ia", b"old")
    assert tracked.before == {b"ia": b"old"}


@pytest.fixture
def old_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(tracker, "RUN_BYTES", 48)
    state = State(LmdbStore(tmp_path, sync=False))
    state.create(7, Config(voters=(1,))).raise_level(levels.SITE_RESUME - 1)
    yield state
    state.store.close()


@pytest.fixture
def state(old_state: State) -> State:
    old_state.groups[7].raise_level(levels.newest())
    return old_state


def mark(group: GroupState, number: int) -> None:
    group.apply_mark(group.mark_entry(number))
    group.advance(group.applied + 1, 1)


def tracker_keys(group: GroupState) -> list[bytes]:
    return [key for key, _ in group.scan(TRACKER_PREFIX, b"\xff" * 3)]


def install_own_snapshot(state: State, *, for_replica: bool) -> None:
    out = snapshot.Outgoing(state.store, 7, for_replica=for_replica)
    incoming = snapshot.Incoming(state.store, state.free_slot(), out.header)
    pieces = list(iter(out.next_piece, b""))
    out.close()
    for piece in pieces:
        incoming.take(piece)
    state.store.write([(meta_key(7), encode_group(incoming.record()))], sync=False)
    state.groups[7].replace(incoming.record())


@pytest.mark.parametrize("seed", range(5))
def test_changes_survive_restarts_snapshots_and_failed_flushes(seed: int, old_state: State) -> None:
    chance, group = random.Random(seed), old_state.groups[7]
    mark(group, 1)
    change(group, chance, 50)
    flush(old_state)
    assert not tracker_keys(group)  # level 4 stores nothing new
    group.raise_level(levels.newest())
    replica: dict[bytes, bytes] = {}
    for number in range(2, 30):
        for _ in range(3):
            change(group, chance, chance.randrange(1, 20))
            old_state.begin_flush()
            old_state.undo_flush()
            change(group, chance, chance.randrange(10))
            flush(old_state)
            if chance.random() < 0.4:
                old_state = State(old_state.store)
                group = old_state.groups[7]
                follower_changes = {b"i-": b"%d" % chance.getrandbits(30)}
                leader = State(old_state.store).groups[7]
                leader.fold(follower_changes)
                group.take_over(follower_changes, leader.digest)
            elif chance.random() < 0.2:
                install_own_snapshot(old_state, for_replica=True)
        mark(group, number)
        flush(old_state)
        replica, only_changes = arrived(old_state, group, replica, number - 1, number)
        assert only_changes
        assert replica == seen(group)
    assert len(tracker_keys(group)) < 25  # the runs of at most two periods
    snapshot.check_digest(old_state.store, 7)


@pytest.mark.parametrize("event", ["backup", "lost header", "lost run", "untracked change"])
def test_a_doubtful_tracker_causes_a_full_copy(event: str, old_state: State) -> None:
    group = old_state.groups[7]
    group.raise_level(levels.newest())
    mark(group, 1)
    change(group, random.Random(0), 50)
    flush(old_state)
    if event == "backup":
        install_own_snapshot(old_state, for_replica=False)
    elif event == "untracked change":
        group.tracker = None
        change(group, random.Random(1), 5)
        flush(old_state)
    else:
        key = tracker_keys(group)[0 if event == "lost header" else 2]
        old_state.store.write([(pack_slot(group.slot) + key, None)], sync=False)
    old_state = State(old_state.store)
    group = old_state.groups[7]
    mark(group, 2)
    flush(old_state)
    assert arrived(old_state, group, {}, 1, 2) == (seen(group), False)
    assert len(tracker_keys(group)) == 2


@pytest.mark.parametrize("level", [4, levels.newest()])
def test_a_follower_can_take_over_after_many_recovery_points(level: int, old_state: State) -> None:
    leader, follower = old_state.groups[7], old_state.create(8, Config(voters=(1,)))
    leader.raise_level(level)
    for number in range(1, 200):
        entry = leader.mark_entry(number)
        for group in (leader, follower):
            group.fold({b"i%d" % number: b"x"})
            group.apply_mark(entry)
        leader.tracker.between(number - 1, number)
    assert (len(entry), follower.tracker.oldest) == ((8, 1) if level == 4 else (16, 197))
    assert list(follower.tracker.between(198, 199)) == [b"i199"]


def test_a_resumed_copy_has_the_changes_and_the_records_beyond_its_cursor(state: State) -> None:
    group = state.groups[7]
    group.fold(dict.fromkeys([b"i1", b"i2", b"i3", b"i4", b"i5", b"i6"], b"old"))
    mark(group, 1)
    group.fold({b"i2": b"new", b"i4": None, b"i5": b"new"})
    mark(group, 2)
    group.fold({b"i1": b"later", b"i6": None})
    flush(state)
    out = Outgoing(state.store, 7, group.tracker.before, group.tracker.between(1, 2), b"i3")
    sent = list(records_of(out.next_piece()))
    out.close()
    assert sent == [(b"i2", b"\1new"), (b"i4", DELETED), (b"i5", b"\1new"), (b"i6", b"\1old")]


def test_the_stored_bytes_of_a_tracker() -> None:
    run = bytes.fromhex("00000001 28b52ffd 2004 210000 0002 6931")
    stored = {
        b"\xff\xfftrackerh": bytes.fromhex("01 94 09 c40164 91920500 00"),
        b"\xff\xfftrackerr" + bytes(8): run,
    }
    assert list(key_set.unpack(run)) == [b"i1"]
    assert tracker.Tracker.load(stored, 9, b"d").save(9, b"d") == stored
    assert not tracker.Tracker.load(stored | {tracker.HEADER_KEY: b"\2newer"}, 9, b"d").oldest
