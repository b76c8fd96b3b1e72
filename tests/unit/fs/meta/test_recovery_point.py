"""Tests that a recovery point is exported as of the time it was taken, despite later changes."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from cfs.core.raft.message import Config
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.state import key_set, tracker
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
    monkeypatch.setattr(key_set, "RUN_KEYS", 8)
    monkeypatch.setattr(tracker, "MARKS_MAX", 4)
    store = LmdbStore(tmp_path, sync=False)
    state = State(store)
    group = state.create(7, Config(voters=(1,)))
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
