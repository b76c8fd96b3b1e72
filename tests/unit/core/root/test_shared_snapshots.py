"""Tests the snapshots of volumes: separate names, shared epochs and their limits."""

from __future__ import annotations

import pytest

from cfs.core.api.volumes import Phase, Volume
from cfs.core.errors import Refused
from cfs.core.ids import ALL_VOLUMES
from cfs.core.root import commands as c
from cfs.core.root import records, snapshots, volumes
from cfs.core.root.records import Share, SnapshotPhase
from cfs.fs.root.namespace.snapshots import time_stamp
from tests.unit.core.root.test_root_machine import Root
from tests.unit.core.root.test_snapshots import HOUR_MS, new_cluster


def with_volumes(count: int = 100) -> Root:
    root = new_cluster()
    for number in range(1, count + 1):
        volume = Volume(number=number, name=f"v{number}", phase=Phase.READY, created_ms=0)
        volumes.put(root.kv, volume)
    return root


def plan(volume: int, *, directory: int = 0, **keep: int) -> c.SetSchedule:
    path = f"/{directory}" if directory else "/"
    return c.SetSchedule(scope=volume * 1000 + directory, path=path, keep=keep, volume=volume)


def run_schedules(root: Root, now_ms: int) -> int:
    """Do what the worker does, and return how often it froze the shards."""
    grouped = snapshots.rounds(snapshots.due(root.kv, now_ms))
    for plans, period in grouped:
        begin = c.BeginSnapshot(
            name=time_stamp(now_ms),
            scope=1,
            path="/",
            now_ms=now_ms,
            schedule=period,
            volume=ALL_VOLUMES,
            shares=tuple(Share(one.volume, one.scope, one.path) for one in plans),
        )
        root.do(c.SettleSnapshot(epoch=root.do(begin), ready=True))
    for old in snapshots.expired(root.kv):
        root.do(c.DeleteSnapshot(epoch=old.epoch, volumes=(old.volume,)))
    return len(grouped)


def names(root: Root, volume: int) -> list[str]:
    return [snapshot.name for snapshot in snapshots.visible(root.kv, volume)]


def test_names_are_unique_only_within_a_volume() -> None:
    root = with_volumes()
    for volume in (0, 1, 2):
        begin = c.BeginSnapshot(name="a", scope=volume + 1, path="/", now_ms=1, volume=volume)
        root.do(c.SettleSnapshot(epoch=root.do(begin), ready=True))
        root.refuses(begin, Refused)
    assert [names(root, volume) for volume in range(4)] == [["a"], ["a"], ["a"], []]
    root.do(plan(1, hourly=1))
    run_schedules(root, 0)
    taken = names(root, 1)[-1]
    root.refuses(c.BeginSnapshot(name=taken, scope=2, path="/", now_ms=1, volume=1), Refused)


def test_many_volumes_share_their_epochs_and_keep_their_own_numbers() -> None:
    root = with_volumes()
    for volume in range(1, 41):
        root.do(plan(volume, hourly=1 + volume % 3))
    root.do(plan(3, directory=7, hourly=2))
    assert [run_schedules(root, hour * HOUR_MS) for hour in (0, 0, 1, 2, 3)] == [2, 0, 2, 2, 2]
    assert names(root, 0) == []
    assert names(root, 1) == ["hourly-1970-01-01T02:00:00Z", "hourly-1970-01-01T03:00:00Z"]
    assert len(names(root, 2)) == 3
    assert names(root, 3)[0] == "hourly-bbf-1970-01-01T02:00:00Z"
    assert len({one.epoch for one in snapshots.visible(root.kv, 3)}) == 3
    assert len(snapshots.epochs(root.kv)) == 4


def test_an_epoch_goes_with_its_last_volume() -> None:
    root = with_volumes()
    for volume in (1, 2):
        root.do(plan(volume, hourly=1))
    run_schedules(root, 0)
    snapshots.forget_volume(root.kv, 1)
    assert (names(root, 1), len(names(root, 2))) == ([], 1)
    assert [one.volume for one in snapshots.read_schedules(root.kv)] == [2]
    snapshots.forget_volume(root.kv, 2)
    assert [r.phase for r in snapshots.read_snapshots(root.kv)] == [SnapshotPhase.DELETING]


def test_a_volume_that_is_being_removed_gets_no_new_snapshot_or_schedule() -> None:
    root = with_volumes()
    for volume in (1, 2):
        root.do(plan(volume, hourly=1))
    volumes.put(root.kv, Volume(number=1, name="v1", phase=Phase.REMOVING, created_ms=0))
    run_schedules(root, 0)
    assert (names(root, 1), len(names(root, 2))) == ([], 1)
    root.refuses(c.BeginSnapshot(name="a", scope=1000, path="/", now_ms=1, volume=1), Refused)
    root.refuses(plan(1, daily=1), Refused)


@pytest.mark.parametrize(("count", "keep"), [(1, {"daily": 101}), (55, {"hourly": 900})])
def test_schedules_that_cannot_fit_are_refused(count: int, keep: dict[str, int]) -> None:
    root = with_volumes()
    for volume in range(1, count + 1):
        root.do(plan(volume, hourly=900))
    root.refuses(plan(99, **keep), Refused)
    root.do(plan(99, daily=99))


def test_golden_bytes_of_a_shared_epoch() -> None:
    root = with_volumes()
    root.do(plan(1, hourly=1))
    run_schedules(root, 0)
    assert records.encode(snapshots.read_snapshots(root.kv)[0]) == (
        b"\x01\x93\x97\x01\xb41970-01-01T00:00:00Z\x01\xa1/\x00\xa6hourly\xcd\xff\xff"
        b"\x01\x91\x93\x01\xcd\x03\xe8\xa1/"
    )
    assert records.encode(snapshots.read_schedules(root.kv)[0]) == (
        b"\x01\x94\xcd\x03\xe8\xa1/\x81\xa6hourly\x01\x01"
    )
