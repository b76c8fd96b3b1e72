"""Tests the cluster's snapshot catalogue: unique epochs and names, schedules and retention."""

from __future__ import annotations

import pytest

from cfs.core.api.snapshots import is_local
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.root import commands as c
from cfs.core.root import sites, snapshots
from cfs.core.root.snapshots import SLOTS
from cfs.fs.client.numbers import live_ino, slot_of, slot_of_epoch, snapshot_ino
from tests.unit.core.root.test_root_machine import Root, new_cluster

HOUR_MS, DAY_MS = 3_600_000, 86_400_000


def begin(root: Root, name: str, now_ms: int = 1, *, scope: int = 1, schedule: str = "") -> int:
    return root.do(
        c.BeginSnapshot(name=name, scope=scope, path="/", now_ms=now_ms, schedule=schedule)
    )


def take(root: Root, name: str, now_ms: int = 1, *, scope: int = 1, schedule: str = "") -> int:
    epoch = begin(root, name, now_ms, scope=scope, schedule=schedule)
    return root.do(c.SettleSnapshot(epoch=epoch, ready=True))


def names(root: Root) -> list[str]:
    return [s.name for s in snapshots.ready(root.kv)]


def test_a_snapshot_is_readable_only_after_every_shard_has_taken_it() -> None:
    root = new_cluster()
    first = begin(root, "a")
    assert names(root) == []
    root.refuses(c.BeginSnapshot(name="a", scope=1, path="/", now_ms=2), Refused)
    root.refuses(c.DeleteSnapshot(epoch=first), Refused)
    root.do(c.SettleSnapshot(epoch=first, ready=False))
    root.refuses(c.SettleSnapshot(epoch=first, ready=True), Refused)
    second = take(root, "a")
    assert second > first
    assert names(root) == ["a"]
    root.do(c.ForgetSnapshot(epoch=first))
    root.do(c.ForgetSnapshot(epoch=first))
    root.refuses(c.ForgetSnapshot(epoch=second), Refused)
    root.do(c.DeleteSnapshot(epoch=second))
    assert names(root) == []
    assert take(root, "a") > second
    root.do(c.ForgetSnapshot(epoch=second))
    root.refuses(c.SettleSnapshot(epoch=second, ready=True), NotFound)


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "a\n", "x" * 129])
def test_a_name_must_be_a_valid_directory_name(name: str) -> None:
    new_cluster().refuses(c.BeginSnapshot(name=name, scope=1, path="/", now_ms=1), Malformed)


def test_coexisting_epochs_use_different_slots() -> None:
    root = new_cluster()
    kept = take(root, "kept")
    for number in range(SLOTS + 5):
        epoch = take(root, f"n{number}")
        assert epoch % SLOTS not in {0, kept % SLOTS}
        root.do(c.DeleteSnapshot(epoch=epoch))
        root.do(c.ForgetSnapshot(epoch=epoch))


def test_a_schedule_takes_due_snapshots_and_expires_old_ones() -> None:
    root = new_cluster()
    root.refuses(c.SetSchedule(scope=5, path="/d", keep={"yearly": 1}), Malformed)
    root.refuses(c.SetSchedule(scope=5, path="/d", keep={"hourly": 0}), Malformed)
    root.do(c.SetSchedule(scope=5, path="/d", keep={"hourly": 3, "daily": 2}))
    root.do(c.SetSchedule(scope=1, path="/", keep={"daily": 1}))
    kept: dict[str, list[int]] = {}
    for hour in range(60):
        now_ms = 10 * DAY_MS + hour * HOUR_MS + 7
        for plan, period in snapshots.due(root.kv, now_ms):
            tag = snapshots.tag(period, plan.scope)
            epoch = take(
                root, f"{tag} {hour}".replace("/", "-"), now_ms, scope=plan.scope, schedule=tag
            )
            kept.setdefault(tag, []).append(epoch)
        assert snapshots.due(root.kv, now_ms + HOUR_MS // 2) == []
        for old in snapshots.expired(root.kv):
            root.do(c.DeleteSnapshot(epoch=old.epoch))
            root.do(c.ForgetSnapshot(epoch=old.epoch))
    assert {tag: len(epochs) for tag, epochs in kept.items()} == {
        "hourly/5": 60,
        "daily/5": 3,
        "daily/1": 3,
    }
    remaining = sorted(s.epoch for s in snapshots.ready(root.kv))
    wanted = kept["hourly/5"][-3:] + kept["daily/5"][-2:] + kept["daily/1"][-1:]
    assert remaining == sorted(wanted)
    root.do(c.SetSchedule(scope=5, path="/d", keep={}))
    assert [s.scope for s in snapshots.read_schedules(root.kv)] == [1]
    assert snapshots.due(root.kv, 10 * DAY_MS + 60 * HOUR_MS) == []


def take_local(root: Root, name: str, now_ms: int = 1, schedule: str = "") -> int:
    begin = c.BeginLocalSnapshot(name=name, scope=1, path="/", now_ms=now_ms, schedule=schedule)
    return root.do(c.SettleSnapshot(epoch=root.do(begin), ready=True))


def test_replication_neither_sends_nor_replaces_local_snapshots_and_schedules() -> None:
    primary, secondary = new_cluster(), new_cluster()
    take(primary, "monday")
    take_local(primary, "private")
    mine = take_local(secondary, "monday")
    secondary.do(c.SetLocalSchedule(scope=1, path="/", keep={"hourly": 1}))
    forged = tuple((key, b"") for key, _ in secondary.kv.scan(b"L", b"N"))
    records = sites.shared(primary.kv) + forged
    secondary.do(c.Mirror(records=records, next_snapshot=2, quota_version=0, quota_base=0))
    shown = {snapshot.name: snapshot.epoch for snapshot in snapshots.visible(secondary.kv)}
    assert shown == {"monday@1": 1, "monday": mine}
    assert slot_of_epoch(mine) != slot_of_epoch(1)
    assert slot_of(snapshot_ino(slot_of_epoch(mine), 77)) == slot_of_epoch(mine)
    assert live_ino(snapshot_ino(slot_of_epoch(mine), 77), 0) == 77

    secondary.do(c.Mirror(records=(), next_snapshot=2, quota_version=0, quota_base=0))
    assert [snapshot.epoch for snapshot in snapshots.visible(secondary.kv)] == [mine]
    assert len(snapshots.read_schedules(secondary.kv, local=True)) == 1


def test_a_local_schedule_counts_and_expires_only_its_own_snapshots() -> None:
    root = new_cluster()
    root.do(c.SetLocalSchedule(scope=1, path="/", keep={"hourly": 2}))
    tag = snapshots.tag("hourly", 1)
    for hour in range(3):
        take(root, f"h{hour}", hour * HOUR_MS + 1, schedule=tag)
        assert len(snapshots.due(root.kv, hour * HOUR_MS + 2, local=True)) == 1
        take_local(root, f"h{hour}", hour * HOUR_MS + 2, schedule=tag)
        assert snapshots.due(root.kv, hour * HOUR_MS + 3, local=True) == []
    (oldest,) = snapshots.expired(root.kv, local=True)
    assert (oldest.name, is_local(oldest.epoch)) == ("h0", True)
    assert snapshots.expired(root.kv) == []


def test_a_snapshot_from_the_future_does_not_stop_its_schedule() -> None:
    root = new_cluster()
    root.do(c.SetSchedule(scope=1, path="/", keep={"hourly": 1}))
    take(root, "ahead", 1000 * HOUR_MS, schedule=snapshots.tag("hourly", 1))
    assert len(snapshots.due(root.kv, HOUR_MS)) == 1
    take(root, "now", HOUR_MS, schedule=snapshots.tag("hourly", 1))
    assert snapshots.due(root.kv, HOUR_MS + 1) == []
    assert [snapshot.name for snapshot in snapshots.expired(root.kv)] == ["ahead"]
