"""The root Raft leader's worker that takes, schedules and deletes snapshots and sets up the trash.

To take a snapshot, the clients first store their changes, which delays no other snapshot. The root
group then assigns an epoch and every shard is frozen (`cfs.fs.meta.shard.freezer`). Once all are
frozen, nothing changes anywhere, and every shard marks the epoch. Then all thaw, and the root group
records the snapshot as ready. After any failure the snapshot is abandoned: the shards drop the
epoch, which also makes them reject a late mark. A new leader abandons any snapshot that its
predecessor was taking.

Local snapshots are taken in the same way, in every role of the site. At a secondary they are taken
between two switches of the recovery point, and the worker does nothing else.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager

import trio

from cfs.core import levels
from cfs.core.api.snapshots import EVERYTHING, PROMPT_CLIENTS, Coverage, Snapshot, Stage, is_local
from cfs.core.errors import CfsError, NotFound, Refused, Retryable, Unavailable
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_INO
from cfs.core.kv import Reader
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands, restore_hold, sites, snapshots
from cfs.core.root.records import ScheduleRecord, Share, SnapshotPhase
from cfs.fs.meta.shard.freezer import FLUSH_S
from cfs.fs.root.namespace.schedule_binding import ScheduleBinding
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.log import LOG
from cfs.net.workers import Worker

ATTEMPTS = 3
STAGE_S = 20.0
"""The timeout for one stage of taking a snapshot in a metadata shard.

It is longer than a shard's freeze, whose own error is clearer.
"""
THAW_S = 3.0
DROP_S = 15.0
POLL_S = 5.0
POLLED_MAX = 32
"""With more schedules of volumes, the worker looks at them only when a minute begins."""
RETRY_S = 1.0
SWITCH_S = 60.0
"""How long taking a snapshot at a secondary site waits for replicated changes to be applied."""
REMEMBER_ATTEMPTS = 20
REMEMBER_PAUSE_S = 0.05
UNDO_TAG = "restore/"
"""The start of the tag of an undo snapshot, which expires once its job no longer needs it."""


class Snapshots:
    """Takes, schedules and deletes snapshots on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: AllShards,
        worker: Worker,
        binding: ScheduleBinding,
        read_by: Callable[[Snapshot], int] = lambda _snapshot: 0,
    ) -> None:
        """`read_by` returns the job that reads a snapshot and so blocks its deletion, or 0."""
        self.binding = binding
        self._replica = replica
        self._all = shards
        self._worker = worker
        self._wake = trio.Event()
        self._taking = trio.Lock()
        self._in_progress = ""
        """The name of the snapshot being taken. Its record exists before `take` knows its epoch."""
        self._flushed = 0
        """The number of the last flush, which a later leader does not repeat."""
        self._read_by = read_by

    async def take(
        self,
        name: str,
        *,
        scope: int,
        path: str,
        schedule: str = "",
        local: bool = False,
        volume: int = DEFAULT_VOLUME,
        shares: tuple[Share, ...] = (),
        coverage: Coverage = EVERYTHING,
    ) -> Snapshot:
        """Take a snapshot, which is readable on return. Raises Refused, Retryable."""
        snapshots.check_name(name)
        if local:
            self.require_local()
        for attempt in range(ATTEMPTS):
            await self.flush(coverage)
            async with self._turn(name, local=local):
                begin = (commands.BeginLocalSnapshot if local else commands.BeginSnapshot)(
                    name=name,
                    scope=scope,
                    path=path,
                    schedule=schedule,
                    now_ms=self._replica.now_ms(),
                    volume=volume,
                    shares=shares,
                )
                epoch = await self._replica.propose(begin)
                started = trio.current_time()
                try:
                    await self._attempt(epoch, coverage)
                    settled = commands.SettleSnapshot(epoch=epoch, ready=True)
                    await self._replica.propose(settled)
                except CfsError as error:
                    LOG.info("snapshot_failed", name=name, epoch=epoch, error=str(error))
                    await self._replica.propose(commands.SettleSnapshot(epoch=epoch, ready=False))
                    self._wake.set()
                    if attempt + 1 == ATTEMPTS:
                        raise
                else:
                    stalled_ms = round((trio.current_time() - started) * 1000)
                    LOG.info("snapshot_taken", name=name, epoch=epoch, stalled_ms=stalled_ms)
                    return snapshots.require(self._replica.state, epoch).snapshot
            await trio.sleep(RETRY_S)
        raise AssertionError

    @asynccontextmanager
    async def _turn(self, name: str, *, local: bool) -> AsyncIterator[None]:
        async with self._at_recovery_point() if local else self._taking:
            self._in_progress = name
            try:
                yield
            finally:
                self._in_progress = ""

    async def flush(self, coverage: Coverage) -> None:
        """Wait until clients have stored their changes so far. Raises Refused, Retryable."""
        if self._freezes_volumes():
            number = self._flushed = max(self._flushed + 1, self._replica.now_ms())
            await self._all.stage(number, Stage.FLUSH, coverage, timeout_s=FLUSH_S + STAGE_S)

    def _freezes_volumes(self) -> bool:
        return self._replica.require().level >= levels.VOLUME_FREEZES

    def require_local(self) -> None:
        """Raise Refused if the cluster's feature level is too low for site-local snapshots."""
        feature = "a local snapshot"
        if primary := sites.follows(self._replica.state):
            feature = (
                f"{self._replica.cluster().name} is a secondary of {primary}; {feature} of its own"
            )
        levels.require(levels.SITE_CONTROLS, self._replica.require().level, feature)

    @asynccontextmanager
    async def excluded(self) -> AsyncIterator[None]:
        """Block new snapshots while a secondary site makes replicated changes visible."""
        async with self._taking:
            yield

    @asynccontextmanager
    async def _at_recovery_point(self) -> AsyncIterator[None]:
        """Hold the snapshot lock once a secondary site's shards all show the same point in time."""
        deadline = trio.current_time() + SWITCH_S
        while trio.current_time() < deadline:
            async with self._taking:
                site = sites.read_site(self._replica.state)
                if site is not None and _awaits_full_copy(site):
                    raise Refused(f"this site has no complete copy of {site.peer} yet: wait for it")
                if site is None or not site.showing:
                    yield
                    return
            await trio.sleep(REMEMBER_PAUSE_S)
        raise Unavailable("this site is switching to a new recovery point; see cfs site status")

    async def delete(self, name: str, *, local: bool = False, volume: int = DEFAULT_VOLUME) -> None:
        """Delete a snapshot, which is hidden on return. Raises NotFound, Refused."""
        snapshot = self.find(name, local=local, volume=volume)
        job = self._read_by(snapshot)
        if job:
            raise Refused(
                f"job {job} reads {name}: wait, or end it with cfs admin job cancel {job}"
            )
        await self._hide([snapshot])
        self._wake.set()

    async def _hide(self, unwanted: Iterable[Snapshot]) -> None:
        """Start deleting snapshots, with one command for all that share an epoch."""
        by_epoch: dict[int, list[int]] = defaultdict(list)
        for snapshot in unwanted:
            by_epoch[snapshot.epoch].append(snapshot.volume)
        for epoch, numbers in by_epoch.items():
            sharing = tuple(filter(None, numbers))
            await self._replica.propose(commands.DeleteSnapshot(epoch=epoch, volumes=sharing))

    async def propagate_trash(self) -> None:
        """Send the trash retention period to every metadata shard, unless all have it already."""
        record = snapshots.trash(self._replica.state)
        if record.told:
            return
        await self._all.command(shard_commands.SetTrash(keep_s=record.keep_s), timeout_s=DROP_S)
        await self._replica.propose(commands.KeepTrash(keep_s=record.keep_s, told=True))

    def find(self, name: str, *, local: bool = False, volume: int = DEFAULT_VOLUME) -> Snapshot:
        """Return a volume's snapshot with this name. Raises NotFound."""
        for snapshot in snapshots.ready(self._replica.state, local=local, volume=volume):
            if snapshot.name == name:
                return snapshot
        raise NotFound(f"there is no snapshot {name!r}; see cfs snapshot list")

    async def run(self) -> None:
        """Take scheduled snapshots and delete expired ones, until cancelled."""
        while True:
            self._wake = trio.Event()
            began_ms = self._replica.now_ms()
            try:
                await self._pass()
                pause_s = self._pause_s(began_ms)
                self._worker.last_error = ""
            except CfsError as error:
                self._worker.last_error = str(error)
                if not isinstance(error, Retryable):
                    LOG.warning("snapshots_failed", error=str(error))
                pause_s = RETRY_S
            self._worker.state = "idle"
            with trio.move_on_after(pause_s):
                await self._wake.wait()

    def _pause_s(self, began_ms: int) -> float:
        """Return the time until the next pass, given when the last one began."""
        state = self._replica.state
        plans = (*snapshots.read_schedules(state), *snapshots.read_schedules(state, local=True))
        if sum(bool(plan.volume) for plan in plans) <= POLLED_MAX:
            return POLL_S
        left_ms = began_ms - began_ms % 60_000 + 60_000 - self._replica.now_ms()
        return min(60.0, max(RETRY_S, left_ms / 1000))

    async def _pass(self) -> None:
        try:
            if not sites.follows(self._replica.state):
                await self.propagate_trash()
                await self._maintain(local=False)
        except CfsError:
            await self._maintain(local=True)  # one kind failing does not hold up the other
            raise
        await self._maintain(local=True)

    async def _maintain(self, *, local: bool) -> None:
        """Clean up unfinished snapshots, delete expired ones and take scheduled ones.

        One call handles either the site-local or the replicated snapshots.
        """
        state = self._replica.state
        abandoned = [
            record.snapshot.epoch
            for record in snapshots.read_snapshots(state, local=local)
            if record.phase == SnapshotPhase.TAKING and record.snapshot.name != self._in_progress
        ]
        for epoch in abandoned:
            await self._replica.propose(commands.SettleSnapshot(epoch=epoch, ready=False))
        deleted = await self.binding.deleted(local=local)
        expired = snapshots.expired(state, local=local, deleted=deleted)
        expired += undo_snapshots(state) if local else []
        if not restore_hold.is_held(state):
            await self._hide(old for old in expired if not self._read_by(old))
        for record in snapshots.read_snapshots(state, local=local):
            if record.phase == SnapshotPhase.DELETING:
                self._worker.state = "deleting"
                self._worker.progress = record.snapshot.name
                await self._drop(record.snapshot.epoch)
        site = sites.read_site(state)
        if site is not None and _awaits_full_copy(site):
            return
        due = snapshots.due(state, self._replica.now_ms(), local=local)
        for plans, period in snapshots.rounds(one for one in due if one[0].scope not in deleted):
            self._worker.state = "taking"
            await self._take_due(plans, period, local=local)

    async def _take_due(self, plans: Sequence[ScheduleRecord], period: str, *, local: bool) -> None:
        stamp, plan = time_stamp(self._replica.now_ms()), plans[0]
        if plan.volume:
            self._worker.progress = f"{period} snapshots of volumes"
            await self.take(
                stamp,
                scope=ROOT_INO,
                path="/",
                schedule=period,
                local=local,
                volume=ALL_VOLUMES,
                shares=tuple(Share(one.volume, one.scope, one.path) for one in plans),
                coverage=PROMPT_CLIENTS,
            )
            return
        subdirectory = 0 if plan.scope == ROOT_INO else plan.scope
        name = snapshots.scheduled_name(period, subdirectory, stamp, local=local)
        self._worker.progress, tag = name, snapshots.tag(period, plan.scope)
        await self.take(
            name,
            scope=plan.scope,
            path=plan.path,
            schedule=tag,
            local=local,
            coverage=PROMPT_CLIENTS,
        )

    async def _drop(self, epoch: int) -> None:
        if is_local(epoch):
            await self._all.scan(
                lambda at: shard_commands.DropLocalSnapshot(epoch=epoch, after=at), timeout_s=DROP_S
            )
        else:
            await self._all.command(shard_commands.DropSnapshot(epoch=epoch), timeout_s=DROP_S)
        await self._replica.propose(commands.ForgetSnapshot(epoch=epoch))

    async def _freeze(self, epoch: int, coverage: Coverage) -> None:
        if not self._freezes_volumes():
            await self._all.stage(epoch, Stage.FREEZE, timeout_s=STAGE_S)
            return
        for stage in (Stage.DRAIN, Stage.QUIESCE, Stage.FREEZE):
            await self._all.stage(epoch, stage, coverage, timeout_s=STAGE_S)

    async def _attempt(self, epoch: int, coverage: Coverage) -> None:
        try:
            await self._freeze(epoch, coverage)
            await self._all.stage(epoch, Stage.MARK, timeout_s=STAGE_S)
        finally:
            await self._thaw(epoch)

    async def mark_recovery_point(self, number: int) -> None:
        """Mark a consistent point in time in all metadata shards, for replication.

        Writers are blocked for a few milliseconds.

        Raises Refused if a shard does not quiesce, or Retryable.
        """
        async with self._taking:
            for attempt in range(REMEMBER_ATTEMPTS):
                began = trio.current_time()
                try:
                    await self._all.stage(number, Stage.HOLD, timeout_s=STAGE_S)
                    await self.mark_while_frozen(number)
                except Refused:
                    if attempt + 1 == REMEMBER_ATTEMPTS:
                        raise
                else:
                    return
                finally:
                    await self._thaw(number)
                    held_ms = round((trio.current_time() - began) * 1000)
                    LOG.info("moment_held", number=number, held_ms=held_ms)
                await trio.sleep(REMEMBER_PAUSE_S * (attempt + 1))

    async def mark_while_frozen(self, number: int) -> None:
        """Mark a consistent point for replication while all metadata shards already block writes.

        They must be frozen under this `number`.
        """
        await self._all.stage(number, Stage.REMEMBER, timeout_s=STAGE_S)

    async def while_frozen(
        self, epoch: int, act: Callable[[], Awaitable[None]], *, urgent: bool = False
    ) -> None:
        """Run a function while writes are blocked in every metadata shard.

        `epoch` must not belong to a snapshot. With `urgent`, writes are blocked without first
        waiting for the leases of dead clients to end.

        Raises the errors of `act`, and Refused or Retryable if the shards do not quiesce.
        """
        await self.flush(PROMPT_CLIENTS if urgent else EVERYTHING)
        async with self._taking:
            try:
                await self._freeze(epoch, EVERYTHING)
                await act()
            finally:
                await self._thaw(epoch)

    async def _thaw(self, epoch: int) -> None:
        with trio.CancelScope(shield=True):
            try:
                await self._all.stage(epoch, Stage.THAW, timeout_s=THAW_S)
            except CfsError as error:  # the shards also thaw on a timeout
                LOG.info("thaw_failed", epoch=epoch, error=str(error))


def time_stamp(now_ms: int) -> str:
    """Return the time as it appears in the names of scheduled snapshots."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now_ms // 1000))


def undo_snapshots(state: Reader) -> list[Snapshot]:
    """Return the readable undo snapshots of all volumes."""
    return [
        record.snapshot
        for record in snapshots.read_snapshots(state, local=True)
        if record.phase == SnapshotPhase.READY and record.snapshot.schedule.startswith(UNDO_TAG)
    ]


def _awaits_full_copy(site: sites.SiteRecord) -> bool:
    return site.role == sites.SiteRole.FOLLOWS and not site.moment
