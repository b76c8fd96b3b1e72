"""The root Raft leader's worker that takes, schedules and deletes snapshots and sets up the trash.

To take a snapshot, the root group assigns an epoch and every shard is frozen
(`cfs.fs.meta.shard.freezer`). Once all are frozen, nothing changes anywhere, and every shard marks
the epoch. Then all thaw, and the root group records the snapshot as ready. After any failure the
snapshot is abandoned: the shards drop the epoch, which also makes them reject a late mark. A new
leader abandons any snapshot that its predecessor was taking.

Local snapshots are taken in the same way, in every role of the site. At a secondary they are taken
between two switches of the recovery point, and the worker does nothing else.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import structlog
import trio

from cfs.core import levels
from cfs.core.api.snapshots import Snapshot, Stage, is_local
from cfs.core.errors import CfsError, NotFound, Refused, Retryable, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands, restore_hold, sites, snapshots
from cfs.core.root.records import ScheduleRecord, SnapshotPhase
from cfs.fs.root.namespace.schedule_binding import ScheduleBinding
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.workers import Worker

_LOG = structlog.get_logger()

ATTEMPTS = 3
STAGE_S = 20.0
"""The timeout for one stage of taking a snapshot in a metadata shard.

It is longer than a shard's freeze, whose own error is clearer.
"""
THAW_S = 3.0
DROP_S = 15.0
POLL_S = 5.0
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
        read_by: Callable[[int], int] = lambda _epoch: 0,
    ) -> None:
        """`read_by` returns the job that reads a snapshot and so blocks its deletion, or 0."""
        self.binding = binding
        self._replica = replica
        self._all = shards
        self._worker = worker
        self._wake = trio.Event()
        self._taking = trio.Lock()
        self._in_progress: set[int] = set()
        self._read_by = read_by

    async def take(
        self, name: str, *, scope: int, path: str, schedule: str = "", local: bool = False
    ) -> Snapshot:
        """Take a snapshot, which is readable on return. Raises Refused, Retryable."""
        snapshots.check_name(name)
        if local:
            self.require_local()
        async with self._at_recovery_point() if local else self._taking:
            for attempt in range(ATTEMPTS):
                begin = (commands.BeginLocalSnapshot if local else commands.BeginSnapshot)(
                    name=name,
                    scope=scope,
                    path=path,
                    schedule=schedule,
                    now_ms=self._replica.now_ms(),
                )
                epoch = await self._replica.propose(begin)
                self._in_progress.add(epoch)
                started = trio.current_time()
                try:
                    await self._attempt(epoch)
                    settled = commands.SettleSnapshot(epoch=epoch, ready=True)
                    await self._replica.propose(settled)
                except CfsError as error:
                    _LOG.info("snapshot_failed", name=name, epoch=epoch, error=str(error))
                    await self._replica.propose(commands.SettleSnapshot(epoch=epoch, ready=False))
                    self._wake.set()
                    if attempt + 1 == ATTEMPTS:
                        raise
                else:
                    stalled_ms = round((trio.current_time() - started) * 1000)
                    _LOG.info("snapshot_taken", name=name, epoch=epoch, stalled_ms=stalled_ms)
                    return self.find(name, local=local)
                finally:
                    self._in_progress.discard(epoch)
                await trio.sleep(RETRY_S)
        raise AssertionError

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

    async def delete(self, name: str, *, local: bool = False) -> None:
        """Delete a snapshot, which is hidden on return. Raises NotFound, Refused."""
        snapshot = self.find(name, local=local)
        job = self._read_by(snapshot.epoch)
        if job:
            raise Refused(
                f"job {job} reads {name}: wait, or end it with cfs admin job cancel {job}"
            )
        await self._replica.propose(commands.DeleteSnapshot(epoch=snapshot.epoch))
        self._wake.set()

    async def propagate_trash(self) -> None:
        """Send the trash retention period to every metadata shard, unless all have it already."""
        record = snapshots.trash(self._replica.state)
        if record.told:
            return
        await self._all.command(shard_commands.SetTrash(keep_s=record.keep_s), timeout_s=DROP_S)
        await self._replica.propose(commands.KeepTrash(keep_s=record.keep_s, told=True))

    def find(self, name: str, *, local: bool = False) -> Snapshot:
        """Return the snapshot with this name. Raises NotFound."""
        for snapshot in snapshots.ready(self._replica.state, local=local):
            if snapshot.name == name:
                return snapshot
        raise NotFound(f"there is no snapshot {name!r}; see cfs snapshot list")

    async def run(self) -> None:
        """Take scheduled snapshots and delete expired ones, until cancelled."""
        while True:
            self._wake = trio.Event()
            pause_s = POLL_S
            try:
                await self._pass()
                self._worker.last_error = ""
            except CfsError as error:
                self._worker.last_error = str(error)
                if not isinstance(error, Retryable):
                    _LOG.warning("snapshots_failed", error=str(error))
                pause_s = RETRY_S
            self._worker.state = "idle"
            with trio.move_on_after(pause_s):
                await self._wake.wait()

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
        for record in snapshots.read_snapshots(state, local=local):
            epoch = record.snapshot.epoch
            if record.phase == SnapshotPhase.TAKING and epoch not in self._in_progress:
                await self._replica.propose(commands.SettleSnapshot(epoch=epoch, ready=False))
        deleted = await self.binding.deleted(local=local)
        expired = snapshots.expired(state, local=local, deleted=deleted)
        ready = snapshots.ready(state, local=local)
        expired += [snapshot for snapshot in ready if snapshot.schedule.startswith(UNDO_TAG)]
        for old in () if restore_hold.is_held(state) else expired:
            if self._read_by(old.epoch):
                continue
            await self._replica.propose(commands.DeleteSnapshot(epoch=old.epoch))
        for record in snapshots.read_snapshots(state, local=local):
            if record.phase == SnapshotPhase.DELETING:
                self._worker.state = "deleting"
                self._worker.progress = record.snapshot.name
                await self._drop(record.snapshot.epoch)
        site = sites.read_site(state)
        if site is not None and _awaits_full_copy(site):
            return
        for schedule, period in snapshots.due(state, self._replica.now_ms(), local=local):
            if schedule.scope in deleted:
                continue
            self._worker.state = "taking"
            await self._take_due(schedule, period, local=local)

    async def _take_due(self, schedule: ScheduleRecord, period: str, *, local: bool) -> None:
        stamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self._replica.now_ms() // 1000))
        suffix = "" if schedule.scope == ROOT_INO else f"-{schedule.scope:x}"
        self._worker.progress = name = f"{'local-' if local else ''}{period}{suffix}-{stamp}"
        tag = snapshots.tag(period, schedule.scope)
        await self.take(name, scope=schedule.scope, path=schedule.path, schedule=tag, local=local)

    async def _drop(self, epoch: int) -> None:
        if is_local(epoch):
            await self._all.scan(
                lambda at: shard_commands.DropLocalSnapshot(epoch=epoch, after=at), timeout_s=DROP_S
            )
        else:
            await self._all.command(shard_commands.DropSnapshot(epoch=epoch), timeout_s=DROP_S)
        await self._replica.propose(commands.ForgetSnapshot(epoch=epoch))

    async def _attempt(self, epoch: int) -> None:
        try:
            await self._all.stage(epoch, Stage.FREEZE, timeout_s=STAGE_S)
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
                    _LOG.info("moment_held", number=number, held_ms=held_ms)
                await trio.sleep(REMEMBER_PAUSE_S * (attempt + 1))

    async def mark_while_frozen(self, number: int) -> None:
        """Mark a consistent point for replication while all metadata shards already block writes.

        They must be frozen under this `number`.
        """
        await self._all.stage(number, Stage.REMEMBER, timeout_s=STAGE_S)

    async def while_frozen(self, epoch: int, act: Callable[[], Awaitable[None]]) -> None:
        """Run a function while writes are blocked in every metadata shard.

        `epoch` must not belong to a snapshot.

        Raises the errors of `act`, and Refused or Retryable if the shards do not quiesce.
        """
        async with self._taking:
            try:
                await self._all.stage(epoch, Stage.FREEZE, timeout_s=STAGE_S)
                await act()
            finally:
                await self._thaw(epoch)

    async def _thaw(self, epoch: int) -> None:
        with trio.CancelScope(shield=True):
            try:
                await self._all.stage(epoch, Stage.THAW, timeout_s=THAW_S)
            except CfsError as error:  # the shards also thaw on a timeout
                _LOG.info("thaw_failed", epoch=epoch, error=str(error))


def _awaits_full_copy(site: sites.SiteRecord) -> bool:
    return site.role == sites.SiteRole.FOLLOWS and not site.moment
