"""The cluster-control Raft group's records of snapshots, snapshot schedules and trash retention.

    TAKING ──> READY ──> DELETING ──> forgotten
       └─────────────────────┘         a taking that failed, or whose leader is gone

An epoch is given once, and rises: shards refuse one that is below what they have seen. A name is
free again when its snapshot is being deleted. What a schedule wants is decided here, from the
records and a clock: `due` and `expired`.

A snapshot or schedule belongs to one volume, and its path starts at that volume's root. Scheduled
snapshots of several volumes that are due together share one epoch and one record, so the shards
are frozen once for all, and they count once against `SNAPSHOTS_MAX`. The default volume never
shares. Functions with an argument `volume` also accept `ALL_VOLUMES`.

Local snapshots and their schedules have the same records under keys that are not replicated, and
epochs from `LOCAL` on. Functions with an argument `local` work on one kind or the other.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import zip_longest
from operator import attrgetter
from typing import ClassVar, TypeVar

import msgspec

from cfs.core.api.snapshots import LOCAL, Snapshot, is_local
from cfs.core.api.volumes import Phase
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME
from cfs.core.kv import Reader, Writer
from cfs.core.levels import SITE_CONTROLS
from cfs.core.root import commands, records, volumes
from cfs.core.root.records import (
    ScheduleRecord,
    SnapshotPhase,
    SnapshotRecord,
    TrashRecord,
    encode,
    get,
    get_counters,
    number_key,
)
from cfs.core.times import is_future

SNAPSHOTS_MAX = 1000
"""The maximum number of snapshots in the cluster.

It is below a shard's limit, which includes those being deleted.
"""
SHARES_MAX = 50_000
"""The most snapshots that the schedules of volumes keep; every recovery point lists them."""
SCHEDULES_MAX = 256
"""The most schedules in one volume."""
SLOTS = 4096
"""The number of snapshot slots: no two snapshots may have the same number modulo this value.

See `cfs.fs.client.numbers`.
"""
TRASH_S_MAX = 3650 * 86_400
NAME_MAX = 128
PERIODS_S = {"minutely": 60, "hourly": 3600, "daily": 86_400, "weekly": 7 * 86_400}

Due = tuple[ScheduleRecord, str]
"""A schedule, and one of its periods."""
_VOLUME = attrgetter("volume")
_Placed = TypeVar("_Placed", Snapshot, ScheduleRecord)


class LocalCounter(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored counter that numbers site-local (unreplicated) snapshots."""

    LEVEL: ClassVar[int] = SITE_CONTROLS

    next_snapshot: int = LOCAL + 1


records.add_kind(LocalCounter)


def read_snapshots(kv: Reader, *, local: bool = False) -> list[SnapshotRecord]:
    """Return the snapshot records in all phases, oldest first."""
    return records.get_all(kv, SnapshotRecord, _snapshot_prefix(local=local))


def require(kv: Reader, epoch: int) -> SnapshotRecord:
    """Return the record of an epoch. Raises NotFound."""
    record = get(kv, SnapshotRecord, _key(epoch))
    if record is None:
        raise NotFound(f"snapshot {epoch} is gone")
    return record


def read_schedules(kv: Reader, *, local: bool = False) -> list[ScheduleRecord]:
    """Return all snapshot schedules."""
    return records.get_all(kv, ScheduleRecord, _schedule_prefix(local=local))


def ready(kv: Reader, *, local: bool = False, volume: int = DEFAULT_VOLUME) -> tuple[Snapshot, ...]:
    """Return a volume's readable snapshots, oldest first."""
    existing = read_snapshots(kv, local=local)
    return tuple(s for r in existing if r.phase == SnapshotPhase.READY for s in _held(r, volume))


def epochs(kv: Reader) -> tuple[int, ...]:
    """Return the epochs of the readable snapshots of all volumes."""
    existing = (*read_snapshots(kv), *read_snapshots(kv, local=True))
    return tuple(r.snapshot.epoch for r in existing if r.phase == SnapshotPhase.READY)


def visible(kv: Reader, volume: int = DEFAULT_VOLUME) -> tuple[Snapshot, ...]:
    """Return a volume's replicated and local snapshots as users see them, ordered by epoch.

    The other site may have given a replicated snapshot the name of a local one. The local snapshot
    keeps its name, and the replicated one is shown with `@` and its epoch appended.
    """
    replicated, local = ready(kv, volume=volume), ready(kv, local=True, volume=volume)
    reserved = {(snapshot.volume, snapshot.name) for snapshot in local}
    taken = reserved | {(snapshot.volume, snapshot.name) for snapshot in replicated}
    shown: list[Snapshot] = []
    for snapshot in replicated:
        name = snapshot.name
        while (snapshot.volume, snapshot.name) in reserved and (snapshot.volume, name) in taken:
            name += f"@{snapshot.epoch}"
        shown.append(msgspec.structs.replace(snapshot, name=name))
    return (*shown, *local)


def with_full_paths(kv: Reader, placed: Collection[_Placed]) -> list[_Placed]:
    """Return snapshots or schedules with paths from the root of the file system.

    Those of a volume that no longer exists are left out.
    """
    numbers = {one.volume for one in placed} - {DEFAULT_VOLUME}
    tops = {n: volume.path for n in numbers if (volume := volumes.find(kv, n)) is not None}
    return [
        msgspec.structs.replace(one, path=tops[one.volume] + one.path.rstrip("/"))
        if one.volume
        else one
        for one in placed
        if not one.volume or one.volume in tops
    ]


def begin(kv: Writer, command: commands.BeginSnapshot) -> int:
    """Record a new snapshot and return its epoch."""
    check_name(command.name)
    shares = tuple(sorted((s for s in command.shares if _is_ready(kv, s.volume)), key=_VOLUME))
    if not (shares or _is_ready(kv, command.volume)):
        raise Refused("the volume of the snapshot does not exist, or is being removed")
    local = isinstance(command, commands.BeginLocalSnapshot)
    existing = read_snapshots(kv, local=local)
    if len(existing) >= SNAPSHOTS_MAX:
        raise Refused(f"the limit of {len(existing)} snapshots is reached: delete some")
    key = records.LOCAL_COUNTER_KEY if local else records.COUNTERS_KEY
    counters = (get(kv, LocalCounter, key) or LocalCounter()) if local else get_counters(kv)
    epoch = counters.next_snapshot
    used = {0} | {r.snapshot.epoch % SLOTS for r in existing}
    while epoch % SLOTS in used:
        epoch += 1
    snapshot = Snapshot(
        epoch=epoch,
        name=command.name,
        scope=command.scope,
        path=command.path,
        created_ms=command.now_ms,
        schedule=command.schedule,
        volume=command.volume,
    )
    record = SnapshotRecord(snapshot=snapshot, phase=SnapshotPhase.TAKING, shares=shares)
    names = {(one.volume, one.name) for one in _held(record, ALL_VOLUMES)}
    for other in existing:
        for one in () if other.phase == SnapshotPhase.DELETING else _held(other, command.volume):
            if (one.volume, one.name) in names:
                raise Refused(f"there is a snapshot {one.name!r} already: choose another name")
    kv.put(key, encode(msgspec.structs.replace(counters, next_snapshot=epoch + 1)))
    _put(kv, record)
    return epoch


def settle(kv: Writer, command: commands.SettleSnapshot) -> int:
    """End a snapshot's creation by marking it either as readable or as to be deleted."""
    record = require(kv, command.epoch)
    phase = SnapshotPhase.READY if command.ready else SnapshotPhase.DELETING
    if record.phase == phase:
        return command.epoch
    if record.phase != SnapshotPhase.TAKING:
        raise Refused(f"the snapshot {record.snapshot.name!r} is {record.phase.name.lower()}")
    _put(kv, msgspec.structs.replace(record, phase=phase))
    return command.epoch


def delete(kv: Writer, command: commands.DeleteSnapshot) -> int:
    """Mark a snapshot as being deleted, hiding it until the metadata shards have removed it."""
    record = require(kv, command.epoch)
    if record.phase == SnapshotPhase.TAKING:
        raise Refused(f"the snapshot {record.snapshot.name!r} is still being taken; try again")
    _release(kv, record, set(command.volumes))
    return command.epoch


def forget_volume(kv: Writer, volume: int) -> None:
    """Remove the schedules of a volume that is being removed, and delete its snapshots."""
    for local in (False, True):
        for record in read_snapshots(kv, local=local):
            if any(_held(record, volume)):
                _release(kv, record, {volume})
        for plan in read_schedules(kv, local=local):
            if plan.volume == volume:
                kv.delete(records.long_key(_schedule_prefix(local=local), plan.scope))


def forget(kv: Writer, command: commands.ForgetSnapshot) -> int:
    """Forget a snapshot that every metadata shard has dropped."""
    record = get(kv, SnapshotRecord, _key(command.epoch))
    if record is None:
        return command.epoch
    if record.phase != SnapshotPhase.DELETING:
        raise Refused(f"the snapshot {record.snapshot.name!r} is not deleted")
    kv.delete(_key(command.epoch))
    return command.epoch


def schedule(kv: Writer, command: commands.SetSchedule) -> int:
    """Set a directory's snapshot schedule; one that keeps nothing is removed."""
    if any(p not in PERIODS_S or not 0 < n <= SNAPSHOTS_MAX for p, n in command.keep.items()):
        raise Malformed(f"a schedule keeps 1 to {SNAPSHOTS_MAX} of {', '.join(PERIODS_S)}")
    local = isinstance(command, commands.SetLocalSchedule)
    key = records.long_key(_schedule_prefix(local=local), command.scope)
    if not command.keep:
        kv.delete(key)
        return 0
    if (volume := volumes.find(kv, command.volume)) and volume.phase == Phase.REMOVING:
        raise Refused(f"the volume {volume.name} is being removed; see cfs admin jobs")
    record = ScheduleRecord(
        scope=command.scope, path=command.path, keep=command.keep, volume=command.volume
    )
    before = get(kv, ScheduleRecord, key)
    others = [plan for plan in read_schedules(kv, local=local) if plan.scope != record.scope]
    if before is None and sum(plan.volume == record.volume for plan in others) >= SCHEDULES_MAX:
        raise Refused(f"the limit of {SCHEDULES_MAX} snapshot schedules is reached: remove some")
    kept = {} if before is None else before.keep
    if record.volume and any(count > kept.get(period, 0) for period, count in record.keep.items()):
        # A schedule that moves to a restored directory exists twice for a moment.
        staying = (
            plan for plan in others if (plan.volume, plan.path) != (record.volume, record.path)
        )
        _check_room([*staying, record])
    kv.put(key, encode(record))
    return len(command.keep)


def keep_trash(kv: Writer, command: commands.KeepTrash) -> int:
    """Set the trash retention time, or record that every metadata shard has received it."""
    if not 0 <= command.keep_s <= TRASH_S_MAX:
        raise Malformed(f"the trash can keep deleted files for up to {TRASH_S_MAX // 86_400} days")
    if command.told and trash(kv).keep_s != command.keep_s:
        raise Refused("the trash retention time has changed concurrently")
    record = TrashRecord(keep_s=command.keep_s, told=command.told)
    kv.put(records.TRASH_KEY, encode(record))
    return command.keep_s


def trash(kv: Reader) -> TrashRecord:
    """Return the trash retention setting."""
    return get(kv, TrashRecord, records.TRASH_KEY) or TrashRecord()


def due(kv: Reader, now_ms: int, *, local: bool = False) -> list[Due]:
    """List the schedules and periods for which a snapshot is due in the current period."""
    taken = _by_tag(ready(kv, local=local, volume=ALL_VOLUMES))
    selected: list[Due] = []
    for plan in read_schedules(kv, local=local):
        for period in plan.keep:
            length_ms = PERIODS_S[period] * 1000
            begun_ms = now_ms // length_ms * length_ms
            taken_ms = (snapshot.created_ms for snapshot in taken[tag(period, plan.scope)])
            if not any(ms >= begun_ms and not is_future(ms, now_ms) for ms in taken_ms):
                selected.append((plan, period))
    return selected


def rounds(wanted: Iterable[Due]) -> list[tuple[list[ScheduleRecord], str]]:
    """Group snapshots by the epoch that they will get: of one period, and one for each volume.

    Two snapshots of a volume cannot share an epoch, because they would have the same inode numbers.
    Schedules that keep the most go together, since an epoch lasts as long as any of them needs it.
    """
    grouped: list[tuple[list[ScheduleRecord], str]] = []
    shared: dict[str, dict[int, list[ScheduleRecord]]] = defaultdict(lambda: defaultdict(list))
    for plan, period in wanted:
        if plan.volume:
            shared[period][plan.volume].append(plan)
        else:
            grouped.append(([plan], period))
    for period, by_volume in shared.items():
        ranked = [sorted(plans, key=lambda p: -p.keep[period]) for plans in by_volume.values()]
        grouped += [(list(filter(None, plans)), period) for plans in zip_longest(*ranked)]
    return grouped


def expired(kv: Reader, *, local: bool = False, deleted: Collection[int] = ()) -> list[Snapshot]:
    """List the snapshots that their schedules do not keep any more, oldest first.

    The scheduled snapshots of a `deleted` directory count for its successor at the same path.
    """
    existing = ready(kv, local=local, volume=ALL_VOLUMES)
    taken, tags = _by_tag(existing), {tag(p, scope) for p in PERIODS_S for scope in deleted}
    inherited: dict[tuple[int, str, str], list[Snapshot]] = defaultdict(list)
    for one in existing:
        if one.schedule in tags:
            inherited[one.volume, one.path, one.schedule.partition("/")[0]].append(one)
    selected: list[Snapshot] = []
    for plan in read_schedules(kv, local=local):
        for period, count in plan.keep.items() if plan.scope not in deleted else ():
            mine = [*inherited[plan.volume, plan.path, period], *taken[tag(period, plan.scope)]]
            selected += mine[: max(0, len(mine) - count)]
    return selected


def scheduled_name(period: str, subdirectory: int, when: str, *, local: bool) -> str:
    """Return the name of a scheduled snapshot; `subdirectory` is 0 for a volume's root."""
    suffix = f"-{subdirectory:x}" if subdirectory else ""
    return f"{'local-' if local else ''}{period}{suffix}-{when}"


def tag(period: str, scope: int) -> str:
    """Return the tag that links a snapshot to its schedule and period."""
    return f"{period}/{scope}"


def check_name(name: str) -> None:
    """Raise Malformed for an invalid snapshot name; it must be usable as a directory name."""
    if not 0 < len(name.encode()) <= NAME_MAX:
        raise Malformed(f"a snapshot name must have 1 to {NAME_MAX} bytes")
    if "/" in name or name.startswith(".") or not name.isprintable():
        raise Malformed(
            f"{name!r} is not a valid snapshot name: use printable characters, no slash and "
            "no leading dot"
        )


def _is_ready(kv: Reader, number: int) -> bool:
    volume = volumes.find(kv, number)
    return number == DEFAULT_VOLUME or (volume is not None and volume.phase == Phase.READY)


def _held(record: SnapshotRecord, volume: int) -> Iterator[Snapshot]:
    """Yield the snapshots of a volume that a record stands for."""
    common = record.snapshot
    if common.volume != ALL_VOLUMES and volume in (common.volume, ALL_VOLUMES):
        yield common
    period, local = common.schedule, is_local(common.epoch)
    at = bisect_left(record.shares, volume, key=_VOLUME)
    for share in record.shares if volume == ALL_VOLUMES else record.shares[at : at + 1]:
        if volume in (share.volume, ALL_VOLUMES):
            subdirectory = 0 if share.path == "/" else share.scope
            yield Snapshot(
                epoch=common.epoch,
                name=scheduled_name(period, subdirectory, common.name, local=local),
                scope=share.scope,
                path=share.path,
                created_ms=common.created_ms,
                schedule=tag(period, share.scope),
                volume=share.volume,
            )


def _release(kv: Writer, record: SnapshotRecord, numbers: Collection[int]) -> None:
    """Take an epoch from some volumes, and start deleting it unless others share it."""
    left = tuple(share for share in record.shares if share.volume not in numbers)
    phase = record.phase if left else SnapshotPhase.DELETING
    _put(kv, msgspec.structs.replace(record, phase=phase, shares=left))


def _check_room(plans: Collection[ScheduleRecord]) -> None:
    """Raise Refused if the cluster cannot hold all the snapshots that these schedules keep."""
    grouped = rounds((plan, period) for plan in plans for period in plan.keep)
    points = sum(max(plan.keep[period] for plan in group) for group, period in grouped)
    if points >= SNAPSHOTS_MAX:  # the next one is taken before the oldest is deleted
        raise Refused(
            f"the schedules would keep {points} points in time, and a cluster holds fewer than "
            f"{SNAPSHOTS_MAX}: keep fewer, or use the same periods in all volumes"
        )
    if (count := sum(sum(plan.keep.values()) for plan in plans if plan.volume)) > SHARES_MAX:
        raise Refused(
            f"the schedules of all volumes would keep {count} snapshots, and the limit is "
            f"{SHARES_MAX}: keep fewer"
        )


def _by_tag(existing: Iterable[Snapshot]) -> defaultdict[str, list[Snapshot]]:
    grouped: defaultdict[str, list[Snapshot]] = defaultdict(list)
    for snapshot in existing:
        grouped[snapshot.schedule].append(snapshot)
    return grouped


def _put(kv: Writer, record: SnapshotRecord) -> None:
    kv.put(_key(record.snapshot.epoch), encode(record))


def _key(epoch: int) -> bytes:
    return number_key(_snapshot_prefix(local=is_local(epoch)), epoch)


def _snapshot_prefix(*, local: bool) -> bytes:
    return records.LOCAL_SNAPSHOT_PREFIX if local else records.SNAPSHOT_PREFIX


def _schedule_prefix(*, local: bool) -> bytes:
    return records.LOCAL_SCHEDULE_PREFIX if local else records.SCHEDULE_PREFIX
