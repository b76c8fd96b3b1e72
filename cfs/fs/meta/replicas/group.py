"""One replica of one Raft group, as the services above see it.

Executes what its machine decides: sends, saves, applies, and wakes waiting tasks. The host owns
the loop, the log and the state that all groups share.

Invariants:

* Events go into `_inbox` and are stepped together in the host's turn; nothing steps while a
  snapshot is being installed (`paused`).
* An effect that must wait for a save waits in `_deferred`, first in first out; a later Apply never
  overtakes a deferred one.
* A waiter is answered once: with the result when its entry is applied here, with NotLeader when
  the proposal was not taken, with Unavailable when leadership ended first (the outcome is unknown).
* Applied state changes only in `_apply`, a whole command at a time, without an await.
"""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING, Any

import trio

from cfs.core import levels
from cfs.core.api.journal import JournalRecord
from cfs.core.errors import Corrupt, FsError, NotLeader, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.core.machine import StateMachine
from cfs.core.raft import message as raft
from cfs.core.raft.machine import Machine
from cfs.core.raft.message import EntryKind
from cfs.fs.meta.journal.records import Records
from cfs.fs.meta.replicas.applier import Applier, unknown
from cfs.fs.meta.replicas.waiters import Waiters
from cfs.fs.meta.state.snapshot import check_digest
from cfs.fs.meta.state.state import GroupState

if TYPE_CHECKING:
    from cfs.fs.meta.replicas.host import Host

TICK_STALE_MS_MAX = 75
"""The maximum age of the last clock tick for which the Raft leader lease is trusted.

`lease_margin_ms` covers the gap.
"""
_EVENTS_MAX = 65536
"""The most messages queued for a paused Raft replica; more are dropped, as a network might."""
_HELD_LOGS_MAX = 4
"""How far a Raft follower's in-memory log may grow while a slow disk stalls applying entries.

The limit is this multiple of `RaftSettings.log_bytes_max`. Further Appends are dropped, and the
leader sends them again.
"""


class Group:
    """A replica of a Raft group. `state` is the applied state, consistent between awaits."""

    def __init__(
        self,
        host: Host,
        machine: Machine,
        commands: StateMachine,
        state: GroupState,
        journals: Mapping[int, JournalRecord],
    ) -> None:
        self.group = state.group
        self.state: GroupState = state
        self.machine = machine
        self.ready = False
        """Whether this replica is the Raft leader and has applied an entry of its own term."""
        self.paused = False
        self.removed = False
        self.doubtful = machine.doubtful
        """Whether this replica lost the tail of its Raft log and has not yet recovered it."""
        self.journals = Records(state, host.writer, journals)
        self.replayed: Callable[[], AbstractAsyncContextManager[None]] = self._not_served
        """A context manager factory that first replays all fsync journals into the Raft log.

        Inside the context, all synced journal records are in the log.

        See `Replayer`.
        """
        self.stopped: Callable[[float], None] = lambda _seconds: None
        """A callback that receives how long this process was suspended."""
        self._host = host
        self._inbox: list[raft.Event] = []
        self._scheduled = self._stepping = self._needs_tick = self._lease_known = False
        self._deferred: deque[tuple[int, raft.Effect]] = deque()
        self._deferred_ordered = 0
        self._last_save = self._durable_save = 0
        self._waiters = Waiters()
        self.applier = Applier(host, state, commands, self._waiters)
        self._watchers: list[Callable[[Group], None]] = []
        self._notified: tuple[str, int, int | None] = (machine.role, machine.term, machine.leader)
        self._tick_ms = -(1 << 30)
        self._stale_ms = min(TICK_STALE_MS_MAX, host.settings.lease_margin_ms // 2)
        self._progress = trio.lowlevel.ParkingLot()

    # --- properties

    @property
    def role(self) -> str:
        """The Raft role: follower, candidate, leader or learner."""
        return self.machine.role

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self.machine.term

    @property
    def leader(self) -> int | None:
        """Node id of the leader of the Raft term, if known."""
        return self.machine.leader

    @property
    def is_leader(self) -> bool:
        """Whether this Raft replica is leader; another may already lead a later term."""
        return self.machine.role == "leader"

    @property
    def is_alone(self) -> bool:
        """Whether this replica is a ready leader that replicates to no other."""
        return self.ready and not self.machine.has_peers

    @property
    def others_over_s(self) -> float:
        """The monotonic (trio) time by which all earlier Raft leaders had stopped serving.

        It is never in the future.
        """
        return self.machine.others_over_ms / 1000

    @property
    def applied(self) -> int:
        """The index of the last Raft log entry applied to `state`."""
        return self.state.applied

    @property
    def level(self) -> int:
        """The Raft group's feature level; see `cfs.core.levels`."""
        return self.state.level

    @property
    def has_journals(self) -> bool:
        """Whether clients may have sent fsync journal records to this Raft group's replicas."""
        return self.group != ROOT_GROUP and self.state.level >= levels.JOURNALS

    @property
    def config(self) -> raft.Config:
        """The current Raft membership."""
        return self.machine.config

    @property
    def commit(self) -> int:
        """Highest log index known committed."""
        return self.machine.commit

    @property
    def last_index(self) -> int:
        """The index of the last entry in the Raft log."""
        return self.machine.last_index

    @property
    def digest(self) -> bytes:
        """The 16-byte multiset hash of the replica's applied state; equal on equal replicas."""
        return self.state.digest

    # --- interface for services

    async def propose(self, command: bytes) -> tuple[int, Any]:
        """Replicate a command; return (index, result) once it is applied here.

        Raises NotLeader (no effect), Unavailable (unknown, unless `detail["taken"]` is False), and
        FsError (E2BIG) for one that is too long for the log.
        """
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        if len(command) > self._host.settings.entry_bytes_max:
            raise FsError(
                errno.E2BIG,
                f"a command of {len(command)} bytes is too long for the log, whose limit is "
                f"{self._host.settings.entry_bytes_max} bytes: change less at a time",
            )
        result: tuple[int, Any] = await self._submit(
            lambda token: raft.Propose(token=token, data=command)
        )
        return result

    async def raise_level(self, level: int) -> None:
        """Raise the Raft group's feature level to at least `level`.

        Raises NotLeader, or Unavailable if the outcome is unknown.
        """
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        if self.state.level < level:
            await self._submit(
                lambda token: raft.Propose(token=token, data=bytes([level]), kind=EntryKind.LEVEL)
            )

    async def mark(self, number: int) -> None:
        """Mark a site replication recovery point in the Raft log. See `tracker`.

        Raises NotLeader, Unavailable, or Refused if the feature level is too low.
        """
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        levels.require(levels.SITES, self.state.level, "site replication")
        data = self.state.mark_entry(number)
        await self._submit(lambda token: raft.Propose(token=token, data=data, kind=EntryKind.MARK))

    def readable(self) -> bool:
        """Return whether a local read is current: the leader lease holds and all is applied."""
        return self.holds_lease() and self.state.applied >= self.machine.commit

    def holds_lease(self) -> bool:
        """Return whether this replica is a ready leader, and no other can have been elected."""
        if not self.ready or self.paused:
            return False
        now_ms = self._host.now_ms()
        if now_ms - self._tick_ms > self._stale_ms:
            if self._stepping:
                return False
            self._host.step_now(self, [raft.Tick(now_ms=now_ms)])
        if not self._lease_known:
            self._lease_known = self.machine.lease_holds
        return self._lease_known and self.ready

    async def read_barrier(self) -> int:
        """Wait until a local read is linearizable, and return the applied Raft log index.

        It returns at once under a leader lease.
        """
        if self.readable():
            return self.state.applied
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        self._needs_tick = True
        await self._submit(lambda token: raft.Read(token=token))
        return self.state.applied

    async def change_config(self, voters: tuple[int, ...], learners: tuple[int, ...]) -> None:
        """Change the Raft membership; return when it is committed.

        Raises NotLeader, Unavailable.
        """
        wanted = raft.Config(voters=tuple(sorted(voters)), learners=tuple(sorted(learners)))
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        if not (self.machine.config_settled and self.machine.config == wanted):
            async with self.replayed():  # a majority of other voters would not have the records
                await self._submit(
                    lambda token: raft.ProposeConfig(token=token, voters=voters, learners=learners)
                )
        while not (self.machine.config_settled and self.machine.config == wanted):
            if self.machine.role != "leader":
                raise Unavailable(f"group {self.group}: leadership lost while changing members")
            await self._progress.park()

    async def log_config(self) -> None:
        """Commit the initial membership as a log entry, for replicas that start without it."""
        config = self.machine.config
        await self._submit(
            lambda token: raft.ProposeConfig(
                token=token, voters=config.voters, learners=config.learners
            )
        )

    async def transfer(self, peer: int) -> None:
        """Hand leadership to `peer`. Raises NotLeader, Unavailable when it did not take over."""
        if self.machine.role != "leader":
            raise self._not_leader(self.machine.leader)
        self._push(raft.Transfer(peer=peer))
        with trio.move_on_after(self._host.settings.election_ms_max / 1000):
            while self.machine.role == "leader":
                await self._progress.park()
            return
        raise Unavailable(f"group {self.group}: node {peer} did not take over in time")

    async def recount(self) -> None:
        """Verify every record on disk. On damage, stop the node and raise Unavailable."""
        host = self._host
        await host.flush()
        try:
            await host.threads.run(check_digest, host.state.store, self.group)
        except Corrupt as error:
            raise host.state.damaged(error) from error

    def end_doubt(self) -> None:
        """Mark this Raft replica as recovered from the loss of its log's tail.

        Call it once nothing that may have been lost still matters.

        This clears `doubtful`.
        """
        if self.doubtful and not self.removed:
            self.doubtful = False
            self._host.lift_doubt(self)

    def watch(self, callback: Callable[[Group], None]) -> None:
        """Register a callback for changes of the replica's Raft role, term, leader or readiness."""
        self._watchers.append(callback)

    async def changed(self) -> None:
        """Wait until this replica applies an entry, changes its role or readiness, or stops.

        Earlier changes do not count, so check the awaited condition first, without an await.
        """
        await self._progress.park()

    # --- interface for the host

    def _push(self, event: raft.Event) -> None:
        self._inbox.append(event)
        if not self._scheduled and not self.paused:
            self._scheduled = True
            self._host.schedule(self)

    def enqueue(self, event: raft.Event) -> None:
        """Queue a Raft event for the node's next processing round."""
        if not isinstance(event, raft.Received) or self._can_queue(event.message):
            self._push(event)

    def skip_tick(self) -> None:
        """Leave out a clock tick; the machine then gets the time with its next event."""
        self._needs_tick = True

    def _can_queue(self, message: raft.AnyMessage) -> bool:
        if self.applier.held and type(message) is raft.Append:
            bytes_max = _HELD_LOGS_MAX * self._host.settings.log_bytes_max
            if self.machine.log_bytes > bytes_max:
                return False
        return len(self._inbox) < _EVENTS_MAX

    def run(self) -> None:
        """Feed all queued events to the Raft state machine; the host calls this in each round."""
        self._scheduled = False
        if self.paused or self.removed:
            return
        if self.applier.held:
            self.journals.end_grants()
            self.applier.apply_held(self._peers())
            self._applied()
        if self._inbox:
            events, self._inbox = self._inbox, []
            if self._needs_tick:
                # The lease is judged at the last Tick: it must not be from before a stall.
                self._needs_tick = False
                events.insert(0, raft.Tick(now_ms=self._host.now_ms()))
            self.step(events)

    def saved(self, number: int) -> None:
        """Record that a Raft log write is durable, and run the actions that waited for it."""
        self._durable_save = number
        deferred = self._deferred
        while deferred and deferred[0][0] <= number:
            effect = deferred.popleft()[1]
            if type(effect) is not raft.Send:
                self._deferred_ordered -= 1
            self._execute(effect)
        self._push(raft.Saved(number=number))

    def work_ahead(self) -> None:
        """Execute the next entry while this leader waits for its followers to store it."""
        machine = self.machine
        if self.ready and not self.paused and self.state.applied < machine.durable:
            self.applier.prepare(machine.entry_at(self.state.applied + 1))

    def resume(self, event: raft.Event | None) -> None:
        """Resume a paused Raft replica, processing `event` before the events queued meanwhile."""
        self.paused = False
        self._host.activity.note()
        if event is not None:
            self._inbox.insert(0, event)
        if self._inbox or self.applier.held:
            self.wake()

    def wake(self) -> None:
        """Schedule this Raft replica to process its queued events in the node's next round."""
        if not self._scheduled:
            self._scheduled = True
            self._host.schedule(self)

    def fail_all(self, reason: str) -> None:
        """Fail all pending proposals and reads with Unavailable, as this Raft replica stops."""
        self.journals.end_grants()
        self._waiters.fail_all(Unavailable(f"group {self.group}: {reason}"))
        self._progress.unpark_all()

    # --- private

    async def _submit(self, event_of: Callable[[int], raft.Event]) -> Any:
        if self.removed or self._host.stopped:
            raise Unavailable(f"group {self.group}: this replica is stopping", taken=False)
        token = self._host.next_token()
        events = [(self, event_of(token))]
        is_alone = not self._waiters.tasks and self._host.lone_writer.is_alone(self.group)
        return await self._waiters.park(token, lambda: self._host.deliver(events, now=is_alone))

    def step(self, events: list[raft.Event]) -> None:
        """Step the Raft machine and execute its effects. State machine errors propagate."""
        assert not self._stepping
        self._stepping = True
        self._lease_known = False
        for event in events:
            if type(event) is raft.Tick:
                self._tick_ms = max(self._tick_ms, event.now_ms)
        try:
            barrier = 0
            for effect in self._decide(events):
                kind = type(effect)
                if kind is raft.Save:
                    assert isinstance(effect, raft.Save)
                    barrier = self._last_save = effect.number
                    self._host.save(self, effect)
                elif barrier:
                    self._defer(barrier, effect)
                elif kind is raft.Send:
                    assert isinstance(effect, raft.Send)
                    if effect.after_save and self._durable_save < self._last_save:
                        self._defer(self._last_save, effect)
                    else:
                        self._host.outbox.add(effect.message)
                elif self._deferred_ordered:
                    self._defer(self._last_save, effect)
                else:
                    self._execute(effect)
        finally:
            self._stepping = False
        if self.doubtful and not self.machine.doubtful:
            self._caught_up()
        self._notice_role()

    def _decide(self, events: list[raft.Event]) -> list[raft.Effect]:
        """Step the Raft machine, and log a new doubt before the effects are saved."""
        effects = self.machine.step_many(events)
        if self.machine.doubtful and not self.doubtful:
            self.doubtful = True
            self.journals.end_grants()
            self._host.note_doubt(self)
        if self.machine.withholds:
            self._host.spare_timer.start()
        return effects

    def _caught_up(self) -> None:
        """End recovery from a lost Raft log tail, unless fsync journal records may be lost too.

        See `journal.service`.
        """
        if self.state.term == self.machine.term and not self.has_journals:
            self.end_doubt()

    def _not_served(self) -> AbstractAsyncContextManager[None]:
        if self.has_journals:
            raise Unavailable(f"group {self.group} is not served here yet", taken=False)
        return nullcontext()

    def _defer(self, number: int, effect: raft.Effect) -> None:
        self._deferred.append((number, effect))
        if type(effect) is not raft.Send:
            self._deferred_ordered += 1

    def _execute(self, effect: raft.Effect) -> None:
        match effect:
            case raft.Send():
                self._host.outbox.add(effect.message)
            case raft.Apply():
                self._apply(effect.entries)
            case raft.Proposed():
                self._waiters.proposals[effect.index] = (effect.term, effect.token)
            case raft.Dropped():
                self._waiters.refuse(effect.token, self._refusal(effect.leader))
            case raft.ReadReady():
                if effect.index <= self.state.applied:
                    self._waiters.complete(effect.token, None)
                else:
                    self._waiters.await_applied(effect.token, effect.index)
            case raft.ReadFailed():
                self._waiters.refuse(effect.token, self._refusal(effect.leader))
            case raft.SendSnapshot():
                self._host.stream(self, effect.peer)
            case raft.RoleChanged() | raft.ConfigChanged():
                pass  # read from the machine when the step is over
            case _:
                raise AssertionError(effect)

    def _apply(self, entries: tuple[raft.LogEntry, ...]) -> None:
        self.journals.end_grants()
        self.applier.apply(entries, self._peers())
        self._applied()

    def _applied(self) -> None:
        self._host.activity.note()
        if self._progress:
            self._progress.unpark_all()
        if self._host.state.wants_flush:
            self._host.want_flush()

    def _peers(self) -> frozenset[int]:
        """Return the followers to send each applied Raft entry's changes to; none if not leader."""
        machine = self.machine
        if machine.role != "leader":
            return frozenset()
        return frozenset((*machine.config.voters, *machine.config.learners)) - {self._host.node}

    def _notice_role(self) -> None:
        machine = self.machine
        now = (machine.role, machine.term, machine.leader)
        leads = now[0] == "leader"
        changed = now != self._notified
        if changed:
            self.journals.end_grants()
            previous = self._notified
            self._notified = now
            if self.ready or (previous[0] == "leader" and (not leads or previous[1] != now[1])):
                self.ready = False
                self._waiters.fail_taken(unknown(self.group))
        if leads and not self.ready and self.state.term == now[1] and self.state.applied:
            self.ready = changed = True
        if changed:
            self._host.activity.note()
            self._progress.unpark_all()
            for callback in list(self._watchers):
                callback(self)

    def _not_leader(self, leader: int | None) -> NotLeader:
        return NotLeader(f"group {self.group}: the leader is node {leader}", leader=leader)

    def _refusal(self, leader: int | None) -> Exception:
        if leader == self._host.node:
            return Unavailable(f"group {self.group}: too much in flight, try again", taken=False)
        return self._not_leader(leader)
