"""The cluster-control Raft group's records of snapshots, snapshot schedules and trash retention.

    TAKING ──> READY ──> DELETING ──> forgotten
       └─────────────────────┘         a taking that failed, or whose leader is gone

An epoch is given once, and rises: shards refuse one that is below what they have seen. A name is
free again when its snapshot is being deleted. What a schedule wants is decided here, from the
records and a clock: `due` and `expired`.

Local snapshots and their schedules have the same records under keys that are not replicated, and
epochs from `LOCAL` on. Functions with an argument `local` work on one kind or the other.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import ClassVar

import msgspec

from cfs.core.api.snapshots import LOCAL, Snapshot, is_local
from cfs.core.errors import Malformed, NotFound, Refused
from cfs.core.kv import Reader, Writer
from cfs.core.levels import SITE_CONTROLS
from cfs.core.root import commands, records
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
SCHEDULES_MAX = 256
SLOTS = 4096
"""The number of snapshot slots: no two snapshots may have the same number modulo this value.

See `cfs.fs.client.numbers`.
"""
TRASH_S_MAX = 3650 * 86_400
NAME_MAX = 128
PERIODS_S = {"minutely": 60, "hourly": 3600, "daily": 86_400, "weekly": 7 * 86_400}


class LocalCounter(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The stored counter that numbers site-local (unreplicated) snapshots."""

    LEVEL: ClassVar[int] = SITE_CONTROLS

    next_snapshot: int = LOCAL + 1


records.add_kind(LocalCounter)


def read_snapshots(kv: Reader, *, local: bool = False) -> list[SnapshotRecord]:
    """Return the snapshot records in all phases, oldest first."""
    return records.get_all(kv, SnapshotRecord, _snapshot_prefix(local=local))


def read_schedules(kv: Reader, *, local: bool = False) -> list[ScheduleRecord]:
    """Return all snapshot schedules."""
    return records.get_all(kv, ScheduleRecord, _schedule_prefix(local=local))


def ready(kv: Reader, *, local: bool = False) -> tuple[Snapshot, ...]:
    """Return the readable snapshots, oldest first."""
    existing = read_snapshots(kv, local=local)
    return tuple(r.snapshot for r in existing if r.phase == SnapshotPhase.READY)


def visible(kv: Reader) -> tuple[Snapshot, ...]:
    """Return the replicated and local snapshots as users see them, ordered by epoch.

    The other site may have given a replicated snapshot the name of a local one. The local snapshot
    keeps its name, and the replicated one is shown with `@` and its epoch appended.
    """
    replicated, local = ready(kv), ready(kv, local=True)
    reserved = {snapshot.name for snapshot in local}
    taken = reserved | {snapshot.name for snapshot in replicated}
    shown: list[Snapshot] = []
    for snapshot in replicated:
        name = snapshot.name
        while snapshot.name in reserved and name in taken:
            name += f"@{snapshot.epoch}"
        shown.append(msgspec.structs.replace(snapshot, name=name))
    return (*shown, *local)


def begin(kv: Writer, command: commands.BeginSnapshot) -> int:
    """Record a new snapshot and return its epoch."""
    check_name(command.name)
    local = isinstance(command, commands.BeginLocalSnapshot)
    existing = read_snapshots(kv, local=local)
    if len(existing) >= SNAPSHOTS_MAX:
        raise Refused(f"the limit of {len(existing)} snapshots is reached: delete some")
    if any(r.snapshot.name == command.name and r.phase != SnapshotPhase.DELETING for r in existing):
        raise Refused(f"there is a snapshot {command.name!r} already: choose another name")
    key = records.LOCAL_COUNTER_KEY if local else records.COUNTERS_KEY
    counters = (get(kv, LocalCounter, key) or LocalCounter()) if local else get_counters(kv)
    epoch = counters.next_snapshot
    used = {0} | {r.snapshot.epoch % SLOTS for r in existing}
    while epoch % SLOTS in used:
        epoch += 1
    kv.put(key, encode(msgspec.structs.replace(counters, next_snapshot=epoch + 1)))
    snapshot = Snapshot(
        epoch=epoch,
        name=command.name,
        scope=command.scope,
        path=command.path,
        created_ms=command.now_ms,
        schedule=command.schedule,
    )
    _put(kv, SnapshotRecord(snapshot=snapshot, phase=SnapshotPhase.TAKING))
    return epoch


def settle(kv: Writer, command: commands.SettleSnapshot) -> int:
    """End a snapshot's creation by marking it either as readable or as to be deleted."""
    record = _require(kv, command.epoch)
    phase = SnapshotPhase.READY if command.ready else SnapshotPhase.DELETING
    if record.phase == phase:
        return command.epoch
    if record.phase != SnapshotPhase.TAKING:
        raise Refused(f"the snapshot {record.snapshot.name!r} is {record.phase.name.lower()}")
    _put(kv, msgspec.structs.replace(record, phase=phase))
    return command.epoch


def delete(kv: Writer, command: commands.DeleteSnapshot) -> int:
    """Mark a snapshot as being deleted, hiding it until the metadata shards have removed it."""
    record = _require(kv, command.epoch)
    if record.phase == SnapshotPhase.TAKING:
        raise Refused(f"the snapshot {record.snapshot.name!r} is still being taken; try again")
    _put(kv, msgspec.structs.replace(record, phase=SnapshotPhase.DELETING))
    return command.epoch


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
    if kv.get(key) is None and len(read_schedules(kv, local=local)) >= SCHEDULES_MAX:
        raise Refused(f"the limit of {SCHEDULES_MAX} snapshot schedules is reached: remove some")
    record = ScheduleRecord(scope=command.scope, path=command.path, keep=command.keep)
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


def due(kv: Reader, now_ms: int, *, local: bool = False) -> list[tuple[ScheduleRecord, str]]:
    """List the (schedule, period) pairs for which a snapshot is due in the current period."""
    existing = read_snapshots(kv, local=local)
    selected: list[tuple[ScheduleRecord, str]] = []
    for plan in read_schedules(kv, local=local):
        for period in plan.keep:
            length_ms = PERIODS_S[period] * 1000
            begun_ms = now_ms // length_ms * length_ms
            taken_ms = (r.snapshot.created_ms for r in _of(existing, plan, period))
            if not any(ms >= begun_ms and not is_future(ms, now_ms) for ms in taken_ms):
                selected.append((plan, period))
    return selected


def expired(kv: Reader, *, local: bool = False, deleted: Collection[int] = ()) -> list[Snapshot]:
    """List the snapshots that their schedules do not keep any more, oldest first.

    The scheduled snapshots of a `deleted` directory count for its successor at the same path.
    """
    existing = read_snapshots(kv, local=local)
    selected: list[Snapshot] = []
    for plan in read_schedules(kv, local=local):
        for period, count in plan.keep.items() if plan.scope not in deleted else ():
            tags = {tag(period, scope) for scope in deleted}
            inherited = [
                r.snapshot
                for r in existing
                if r.phase == SnapshotPhase.READY
                and r.snapshot.path == plan.path
                and r.snapshot.schedule in tags
            ]
            mine = [*inherited, *(r.snapshot for r in _of(existing, plan, period))]
            selected += mine[: max(0, len(mine) - count)]
    return selected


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


def _of(
    existing: Iterable[SnapshotRecord], plan: ScheduleRecord, period: str
) -> list[SnapshotRecord]:
    wanted = tag(period, plan.scope)
    return [r for r in existing if r.phase == SnapshotPhase.READY and r.snapshot.schedule == wanted]


def _require(kv: Reader, epoch: int) -> SnapshotRecord:
    record = get(kv, SnapshotRecord, _key(epoch))
    if record is None:
        raise NotFound(f"snapshot {epoch} is gone")
    return record


def _put(kv: Writer, record: SnapshotRecord) -> None:
    kv.put(_key(record.snapshot.epoch), encode(record))


def _key(epoch: int) -> bytes:
    return number_key(_snapshot_prefix(local=is_local(epoch)), epoch)


def _snapshot_prefix(*, local: bool) -> bytes:
    return records.LOCAL_SNAPSHOT_PREFIX if local else records.SNAPSHOT_PREFIX


def _schedule_prefix(*, local: bool) -> bytes:
    return records.LOCAL_SCHEDULE_PREFIX if local else records.SCHEDULE_PREFIX
