"""Runs every Raft replica of a metadata node on one log, one state and one event loop.

Decides when machines are stepped and when their effects happen; `group` executes the effects.

1. Messages, proposals and ticks go into a group's inbox, and the group is scheduled.
2. After all ready tasks have run, the pump runs a *turn*. It steps each scheduled group once with
   all its events and sends each node's messages as one batch. All groups' saves go to the log
   thread as one batch, or join the next batch if the thread is busy (`log_writer`).
3. When a batch is durable, the effects that waited for it run and the groups are stepped again.

Where there is nothing to batch, the task that brings an event runs the turn itself (`deliver`), and
for a lone writer it also waits briefly for the log (`lone_writer`).

A flusher moves applied state to LMDB every `FLUSH_S` (but see `flush_delay`) or when the overlay is
large, and then compacts the logs. Snapshots are sent and received in separate tasks; installing one
pauses its group.

If the log or the state cannot be made durable, `run` raises LogFailed or the store's error and
nothing more is acknowledged, because the disk's contents are unknown after a failed sync. An
exception in a state machine is a bug and also ends `run`, before any change of that command is
visible. A full disk is not a failure (`disk_space`): nothing was written, so the write is retried
until there is space.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import trio

from cfs.core.api.meta import Empty
from cfs.core.api.methods import RaftMessages, SnapshotChunk
from cfs.core.errors import Malformed, NoSpace, NotFound, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.core.machine import StateMachine
from cfs.core.raft import message as raft
from cfs.core.raft.machine import Machine
from cfs.core.raft.settings import RaftSettings
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.log.disk_space import DiskSpace
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.lone_writer import WAIT_S, LoneWriter
from cfs.fs.meta.log.wal import SEGMENTS_MAX, LogFailed, LogFull, Replayed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.replicas.applier import decode_outcome
from cfs.fs.meta.replicas.catch_up import CatchUp
from cfs.fs.meta.replicas.group import Group
from cfs.fs.meta.replicas.lost_tails import TornLogReport
from cfs.fs.meta.replicas.peers import Outbox, Sender
from cfs.fs.meta.replicas.reconcile import reconcile
from cfs.fs.meta.replicas.ticks import SpareTimer, send_ticks
from cfs.fs.meta.replicas.transfer import Transfers
from cfs.fs.meta.state.flush_delay import FlushDelay
from cfs.fs.meta.state.group_record import meta_key
from cfs.fs.meta.state.snapshot import wipe, wipe_orphans
from cfs.fs.meta.state.state import State
from cfs.net.activity import current_activity
from cfs.net.periodic import until_due
from cfs.net.ports import Threads
from cfs.net.supervision import run_once
from cfs.net.tasks import try_start

__all__ = ["Group", "Host", "LogFailed"]

FLUSH_S = 0.3
IDLE_FLUSH_S = 1.0
"""How often the flusher of an idle node checks the free space, which is all that it has to do."""
_MASK = (1 << 64) - 1


class Host:
    """Runs all Raft replicas of one metadata node.

    `machines(group)` makes a group's state machine.

    Takes over what `log` replayed; raises Corrupt when log and state do not belong together.
    `inline_log` writes the log in the loop, at the pace of `threads`: for the simulator.
    `requests` counts the RPCs that the node has received, apart from Raft messages.
    """

    def __init__(
        self,
        *,
        node: int,
        log: Wal,
        state: State,
        machines: Callable[[int], StateMachine],
        send: Sender,
        threads: Threads,
        seed: int,
        settings: RaftSettings | None = None,
        inline_log: bool = False,
        requests: Callable[[], int] = lambda: 0,
    ) -> None:
        self.node = node
        self.state = state
        self.settings = settings or RaftSettings()
        self.threads = threads
        self.sender = send
        self.flush_lock = trio.Lock()
        """Serialises LMDB flushes, snapshot installs, log renewals, and `add` and `remove`."""
        self.activity = current_activity()
        """That of the task that runs the host: a turn may run in a task outside the process."""
        self.stopped = False
        self.nursery: trio.Nursery | None = None
        self.log = log
        """The node's write-ahead log, exposed so that others can read its size and torn tail.

        Only the host writes it.
        """
        self._machines = machines
        self._seed = seed
        self.writer = LogWriter(log, self._written, inline=threads if inline_log else None)
        self._groups: dict[int, Group] = {}
        self.spare_timer = SpareTimer(self._groups)
        self.lone_writer = LoneWriter(requests)
        self._saver: int | None = None
        """The last group that has saved in this turn."""
        self._marked: dict[int, int] = {}
        self.outbox = Outbox()
        self._scheduled: list[Group] = []
        self._pump: trio.lowlevel.Task | None = None
        self._pump_parked = False
        self._turning = False
        self._token = 0
        self._flush_now = trio.Event()
        self._failure: BaseException | None = None
        self.disk_space = DiskSpace(node, self.writer, lambda: log.is_low() or state.store.is_low())
        self.catch_up = CatchUp(self)
        self._transfers = Transfers(self)
        self._doubt_report = TornLogReport()
        self._open()
        state.on_damage = self.fail

    @property
    def groups(self) -> Mapping[int, Group]:
        """This node's replicas, by Raft group number."""
        return self._groups

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the node's Raft replicas until cancelled, then flush their log and state.

        Raises LogFailed or Corrupt if durability can no longer be guaranteed.
        """
        self.activity = current_activity()
        used = {group.slot for group in self.state.groups.values()}
        await self.threads.run(wipe_orphans, self.state.store, used)
        try:
            async with trio.open_nursery() as nursery:
                self.nursery = nursery
                self.writer.start(nursery)
                nursery.start_soon(self._pumping)
                nursery.start_soon(send_ticks, self._groups)
                nursery.start_soon(self.spare_timer.run)
                nursery.start_soon(self._flushing)
                task_status.started()
        finally:
            self.nursery = None
            self.stopped = True
            for group in self._groups.values():
                group.fail_all("the node is stopping")
            self._transfers.close()
            self.catch_up.close()
            self.writer.stop()
            if self._failure is not None:  # also when a task that met it has cancelled this one
                raise self._failure
            if not self.disk_space.blocked:
                with trio.CancelScope(shield=True):
                    async with self.flush_lock:
                        self.writer.write_rest()
                        await self.flush_locked()

    def create(self, group: int, voters: tuple[int, ...]) -> Group:
        """Do what `add` does, but block: for a node that does not serve yet."""
        if (existing := self._groups.get(group)) is not None:
            return existing
        snapshot, records = _first_records(group, voters)
        with self._creating():
            self.writer.write_now(records)
        self.state.create(group, snapshot.config)
        return self.begin(group, Replayed(snapshot=snapshot), new=not voters)

    async def add(self, group: int, voters: tuple[int, ...]) -> None:
        """Durably create a Raft replica, unless it exists. Without voters it waits for a leader.

        Raises NoSpace or Unavailable, in which case nothing was created.
        """
        async with self.flush_lock:
            if group in self._groups:
                return
            snapshot, records = _first_records(group, voters)
            with self._creating():
                async with self.writer.paused():
                    await self.threads.run(self.writer.write_now, records)
            with trio.CancelScope(shield=True):
                await restarting(self.state.create, group, snapshot.config)
            self.begin(group, Replayed(snapshot=snapshot), new=not voters)

    @contextmanager
    def _creating(self) -> Iterator[None]:
        try:
            yield
        except LogFull as error:
            raise NoSpace(str(error)) from error
        except LogFailed as error:
            self.fail(error)
            raise

    async def remove(self, group: int) -> None:
        """Durably remove a Raft replica and its state."""
        replica = self._groups.get(group)
        if replica is None:
            return
        async with self.flush_lock:
            if self._groups.pop(group, None) is None:
                return
            self.activity.note()
            replica.removed = True
            replica.ready = False
            replica.fail_all("this replica was removed")
            self._marked.pop(group, None)
            try:
                with trio.CancelScope(shield=True):
                    await self.writer.write_through(Record(Kind.REMOVE, group, None))
            except Unavailable:
                await trio.lowlevel.checkpoint_if_cancelled()  # as a rule the whole node stops
                raise
            slot = self.state.groups.pop(group).slot
            self.state.reserved.add(slot)
            store = self.state.store
            await self.threads.run(lambda: store.write([(meta_key(group), None)], sync=True))
        await self.threads.run(wipe, store, slot)
        self.state.reserved.discard(slot)

    async def renew_log(self) -> bool:
        """Rewrite the log's live contents from memory into a new segment; remove the old ones.

        Repairs a log that is damaged on disk, or frees its space. Returns False if it must be
        retried later. Raises LogFull, LogFailed, Unavailable.
        """
        async with self.flush_lock, self.writer.paused():
            records: list[Record] = []
            for number, group in self._groups.items():
                mark = group.state.flushed
                if group.paused or mark.index < group.machine.base.index:
                    return False
                records.append(Record(Kind.RESET, number, mark))
                if entries := group.machine.entries_after(mark.index):
                    records.append(Record(Kind.ENTRIES, number, entries))
            # From now on, a lower mark would claim entries that are gone.
            for number, group in self._groups.items():
                self._marked[number] = group.state.flushed.index
            return await self.writer.renew(records, self.threads)

    def on_raft_messages(self, context: Any, request: RaftMessages, payload: Any) -> Empty:
        """Deliver a peer's Raft messages to their Raft groups. Raises Malformed."""
        del payload
        if self.nursery is None:
            return Empty()
        self.disk_space.record_peer(request.sender, full=request.disk_full)
        for data in request.outcomes:
            outcome = decode_outcome(data)
            if (group := self._groups.get(outcome.group)) is not None:
                group.applier.expect(outcome)
        events = []
        for data in request.messages:
            try:
                message = raft.decode(data)
            except UNREADABLE as error:
                raise Malformed(f"invalid Raft message: {error}") from error
            if message.sender != request.sender:
                raise Malformed(f"node {request.sender} sent a message of node {message.sender}")
            if (group := self._groups.get(message.group)) is not None:
                events.append((group, raft.Received(message=message)))
        self.deliver(events, now=context is not None and not context.peer.has_unread)
        return Empty()

    async def on_snapshot_chunk(self, context: Any, request: SnapshotChunk, payload: Any) -> Empty:
        """Receive a snapshot piece; the reply to the last means it is durably installed."""
        del context
        group = self._groups.get(request.group)
        if group is None or self.nursery is None:
            raise NotFound(f"group {request.group} has no replica on node {self.node}")
        await self._transfers.receive(group, request, payload)
        return Empty()

    # --- for groups and transfers

    def deliver(self, events: Iterable[tuple[Group, raft.Event]], *, now: bool) -> None:
        """Queue events for their replicas. `now` also runs the turn, unless one is already due."""
        now = now and self._pump_parked and not self._turning
        self._turning |= now  # lets the pump sleep
        for group, event in events:
            group.enqueue(event)
        if now:
            self._turn()

    def save(self, group: Group, save: raft.Save) -> None:
        """Add a replica's entries and hard state to the log batch of this turn."""
        self.activity.note()
        self.writer.save(group, save)
        self._saver = group.group
        overlaps = not save.entries or save.entries[-1].index > save.state.commit + 1
        self.lone_writer.note(group.group, overlaps=overlaps)

    def schedule(self, group: Group) -> None:
        """Schedule a Raft replica to process its queued events in the next round."""
        self._scheduled.append(group)
        if not self._turning:
            self._wake_pump()

    def wake_after(self, group: int, wait: Callable[[], Awaitable[None]]) -> None:
        """Schedule a replica once `wait` has returned."""

        async def wake() -> None:
            await wait()
            if (replica := self._groups.get(group)) is not None:
                replica.wake()

        try_start(self.nursery, wake)

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds that the Raft state machines are given."""
        return int(trio.current_time() * 1000)

    def next_token(self) -> int:
        """Return a new token that identifies a proposal or read."""
        self._token += 1
        return self._token

    def note_doubt(self, group: Group) -> None:
        """Record, before whatever it saves next, that a Raft replica has gone back in time."""
        self.activity.note()
        self.writer.add(Record(Kind.DOUBT, group.group, True))
        self._doubt_report.opened(group, "the leader knows entries that this node has forgotten")

    def lift_doubt(self, group: Group) -> None:
        """Record in the write-ahead log that a Raft replica has recovered its lost log tail."""
        self.writer.add(Record(Kind.DOUBT, group.group, False))

    def reset_log(self, group: Group, meta: raft.SnapshotMeta) -> None:
        """Record in the write-ahead log that a Raft group's log restarts after a snapshot.

        The record is ordered before whatever the group saves next.
        """
        self.writer.add(Record(Kind.RESET, group.group, meta))
        self._marked[group.group] = meta.index

    def stream(self, group: Group, peer: int) -> None:
        """Start a task that sends a Raft snapshot to a peer."""
        try_start(self.nursery, run_once, self._transfers.send, group, peer)

    def want_flush(self) -> None:
        """Request a flush of the applied state to LMDB ahead of the regular interval."""
        self._flush_now.set()

    def step_now(self, group: Group, events: list[raft.Event]) -> None:
        """Deliver events to a Raft group immediately, for a reply that must not wait."""
        try:
            group.step(events)
            self.outbox.flush(self.sender)
            self.writer.submit()
        except Exception as bug:  # noqa: BLE001 - `run` raises it
            self.fail(bug)

    def fail(self, error: BaseException) -> None:
        """Stop the metadata node with a fatal error, which `run` then raises."""
        if self._failure is None:
            self._failure = error
        self.stopped = True
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()

    async def flush(self) -> None:
        """Make everything applied so far durable in LMDB."""
        async with self.flush_lock:
            await self.flush_locked()

    async def flush_locked(self) -> None:
        """Flush the applied state to LMDB; the caller already holds the flush lock.

        Raises NoSpace, which changes nothing.
        """
        await self.disk_space.flush(self.state, self.threads)

    # --- the loop

    async def _pumping(self) -> None:
        self._pump = trio.lowlevel.current_task()
        while True:
            if self._scheduled:
                await trio.lowlevel.checkpoint()
            else:
                self._pump_parked = True
                await trio.lowlevel.wait_task_rescheduled(self._unpark)
            self._turn()

    def _unpark(self, _raise_cancel: Any) -> trio.lowlevel.Abort:
        self._pump_parked = False
        return trio.lowlevel.Abort.SUCCEEDED

    def _wake_pump(self) -> None:
        if self._pump_parked:
            self._pump_parked = False
            assert self._pump is not None
            trio.lowlevel.reschedule(self._pump)

    def _turn(self, saves: Mapping[Group, int] | None = None) -> None:
        """Run one round of Raft processing for all scheduled replicas of this node.

        It completes `saves`, steps each group, then sends messages and writes the log.
        """
        if self.stopped:
            return
        self._turning, self._saver = True, None
        try:
            if saves:
                for group, number in saves.items():
                    if not group.removed:
                        group.saved(number)
                self.outbox.flush(self.sender)  # the leaders are waiting for these replies
            scheduled, self._scheduled = self._scheduled, []
            for group in scheduled:
                group.run()
            self.outbox.flush(self.sender)
            self._write(saves)
        except Exception as bug:  # noqa: BLE001 - `run` raises it
            self.fail(bug)
        finally:
            self._turning = False
        if self._scheduled:
            self._wake_pump()

    def _write(self, saves: Mapping[Group, int] | None) -> None:
        """End a turn by starting the log batch. One that ends in time runs one nested turn."""
        if saves is None and self.lone_writer.is_alone(self._saver):
            self.writer.write_within(WAIT_S)
            return
        self.writer.submit()
        for group in saves or ():
            group.work_ahead()

    def _written(self, saves: Mapping[Group, int], error: LogFailed | None) -> None:
        """Handle a finished log batch. Runs in any task, so it must not raise."""
        if error is not None:
            self.fail(error)
        elif saves or self.writer.has_records:
            self._turn(saves)

    async def _flushing(self) -> None:
        delay = FlushDelay(self.state)
        while True:
            await self._until_active()
            with trio.move_on_after(FLUSH_S):
                await self._flush_now.wait()
            urgent = self._flush_now.is_set() or self.state.wants_flush
            urgent = urgent or bool(self.disk_space.full_reason)
            self._flush_now = trio.Event()
            try:
                with suppress(NoSpace, LogFull):  # retried; `disk_space` reports it
                    if not delay.should_wait(trio.current_time(), urgent=urgent):
                        await self.flush()
                    if self.log.reserve_spent and not self.disk_space.blocked:
                        await self.renew_log()
            except Exception as error:  # noqa: BLE001 - `run` raises it
                self.fail(error)
                return
            await self.disk_space.poll(self._groups.values(), self.threads)
            for group in list(self._groups.values()):
                if group.machine.log_bytes > self.settings.log_bytes_max // 2:
                    await self.catch_up.compact(group)
            await self.catch_up.trim()
            pressed = self.log.segment_count > SEGMENTS_MAX
            for group in self._groups.values():
                self._compact(group, pressed=pressed)
                if group.applier.held:
                    group.wake()
            self._doubt_report.check(self._groups.values(), trio.current_time())
            self.writer.submit()

    async def _until_active(self) -> None:
        """Watch only the free space for as long as the process is idle."""
        while self.activity.is_idle and not self._has_flush_work():
            await until_due(FLUSH_S, rest_s=IDLE_FLUSH_S)
            if self.activity.is_idle:
                await self.disk_space.poll(self._groups.values(), self.threads)

    def _has_flush_work(self) -> bool:
        if self._flush_now.is_set() or self.disk_space.full_reason or self.log.reserve_spent:
            return True
        if self.catch_up.is_retaining or self.writer.has_records:
            return True
        return any(
            group.state.dirty or group.applier.held or group.doubtful or group.leader is None
            for group in self._groups.values()
        )

    def _compact(self, group: Group, *, pressed: bool) -> None:
        """Release the Raft log entries whose effects have been flushed to LMDB.

        `pressed` also releases those still in the machine's memory, so that old segments can be
        removed.
        """
        machine, flushed = group.machine, group.state.flushed
        if group.paused:
            return
        mark = flushed if pressed else machine.base
        if mark.index > self._marked[group.group]:
            self._marked[group.group] = mark.index
            self.writer.add(Record(Kind.MARK, group.group, mark))

    # --- opening

    def _open(self) -> None:
        for number, replayed in reconcile(self.log, self.state).items():
            self.begin(number, replayed)

    def begin(self, number: int, replayed: Replayed, *, new: bool = False) -> Group:
        """Start the replica of a Raft group whose state exists, replacing any running one.

        `new` is passed to `Machine`.
        """
        state = self.state.groups[number]
        machine = Machine(
            group=number,
            node=self.node,
            state=replayed.state,
            snapshot=replayed.snapshot,
            entries=replayed.entries,
            applied=state.applied,
            settings=self.settings,
            seed=(self._seed * 0x9E3779B97F4A7C15 + number * 0xBF58476D1CE4E5B9 + self.node)
            & _MASK,
            doubtful=replayed.doubtful,
            new=new,
        )
        group = Group(self, machine, self._machines(number), state, replayed.journals)
        self._groups[number] = group
        self.activity.note()
        self._marked[number] = replayed.snapshot.index
        if replayed.doubtful:
            self._doubt_report.opened(group, self.log.torn)
        if self.nursery is not None:
            group.enqueue(raft.Tick(now_ms=self.now_ms()))
        return group


def _first_records(group: int, voters: tuple[int, ...]) -> tuple[raft.SnapshotMeta, list[Record]]:
    """Return the position at which a new replica's log starts, and the records that store it."""
    snapshot = raft.SnapshotMeta(index=0, term=0, config=raft.Config(voters=tuple(sorted(voters))))
    records = [Record(Kind.RESET, group, snapshot)]
    if not voters:
        records.append(Record(Kind.DOUBT, group, True))
    return snapshot, records
