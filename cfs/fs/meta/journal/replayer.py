"""Replays fsync journal records into the Raft log before any command could invalidate them.

A record is durable only with the leader's acknowledgement, so a leader has all records of its own
term. It collects those of earlier terms from a majority and replays them once. Until then it
accepts no new records, and operations that depend on them wait (`replayed`).

Invariant: from the start of a replay until the command that needed it is applied, or can no longer
be applied, no record of the affected journals is accepted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import chain
from typing import Any, NamedTuple

import trio

from cfs.core import levels
from cfs.core.api.journal import Collect, Collected, JournalId, JournalRecord
from cfs.core.api.meta import Release
from cfs.core.errors import CfsError, Retryable, Unavailable, from_wire
from cfs.core.meta import commands, journal
from cfs.core.meta.results import Failed, QueueReplayed
from cfs.core.raft.membership import voters_of
from cfs.core.raft.quorum import Outcome, joint_vote, unanimous
from cfs.fs.kv.prefetch import if_cached, restarting
from cfs.fs.meta.replicas.group import Group
from cfs.net.activity import note_activity
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

POLL_S = 1.0
"""The interval between checks for fsync journals that their client has not committed.

A journal that is open at two polls is replayed; live clients commit sooner.
"""
RETRY_S = 0.1
"""Delay before asking an unresponsive replica for its fsync journal records again."""
COLLECT_S = 5.0
"""How long requests wait for a leader to collect fsync journal records from its replicas.

They then get Unavailable.

The pending collection is then logged.
"""

FetchRecords = Callable[[int, Collect], Awaitable[Collected]]
"""A function that fetches the fsync journal records of a local or remote Raft replica."""


class Selection(NamedTuple):
    """A set of fsync journals: those of one session or of all, on some inodes or on all."""

    session: int | None = None
    inos: frozenset[int] | None = None
    only_queues: bool = False

    def covers(self, name: JournalId) -> bool:
        """Return whether a journal is in this set."""
        if self.only_queues and not name.is_queue:
            return False
        return self.session in (None, name.session) and (self.inos is None or name.ino in self.inos)


EVERY_JOURNAL = Selection()


def ended_by(batch: Sequence[commands.Command]) -> Selection | None:
    """Return the fsync journals that these commands could end, which must be replayed first.

    A `Release` without inodes stands for all journals of its session: see `client.recovery`.
    """
    ended = []
    for command in batch:
        match command:
            case commands.ClientOps():
                if released := [op.inos for op in command.ops if type(op) is Release]:
                    inos = frozenset(chain(*released)) if all(released) else None
                    ended.append(Selection(command.session, inos))
            case commands.ExpireSession() | commands.DropLeases() | commands.RevokeLeases():
                ended.append(Selection(command.session))
            case commands.RevokeLocks() | commands.ParkSession():
                ended.append(Selection(command.session))
            case commands.SetCaps():
                ended.append(Selection(only_queues=True))
            case commands.RetireKeys() | commands.Follow():
                return EVERY_JOURNAL
    if len(ended) <= 1:
        return next(iter(ended), None)
    session, *others = {selection.session for selection in ended}
    return EVERY_JOURNAL if others else Selection(session)


class Replayer:
    """Replays a metadata shard's fsync journals into its Raft log during one leader's term."""

    def __init__(
        self,
        group: Group,
        propose: Callable[..., Awaitable[Any]],
        on_orphan: Callable[[int], None] = lambda _ino: None,
    ) -> None:
        self._on_orphan = on_orphan
        self._group = group
        self._term = group.term
        self._propose = propose
        self._blocked: list[Selection] = []
        """The journals that may not get records now."""
        self._abandoned: list[Selection] = []
        """Those of them that stay blocked because a cancelled Raft proposal may still apply."""
        self._last_open: tuple[JournalId, int] | None = None
        """The journal that last took a record, and the applied index at which it was checked."""
        self._collected = trio.Event()
        if group.level < levels.JOURNALS:
            self._collected.set()

    def admits(self, record: JournalRecord) -> bool:
        """Return whether this leader can acknowledge an fsync journal record now."""
        group = self._group
        return (
            self._collected.is_set()
            and group.term == self._term
            and group.machine.config_settled
            and not any(blocked.covers(record.journal) for blocked in self._blocked)
            and if_cached(False, self._takes_records, record.journal)
            and if_cached(False, journal.is_replayable, group.state, record)
        )

    def _takes_records(self, name: JournalId) -> bool:
        state = self._group.state
        if self._last_open != (name, state.applied):
            if not journal.takes_records(state, name):
                return False
            self._last_open = (name, state.applied)
        return True

    @asynccontextmanager
    async def replayed(self, selection: Selection = EVERY_JOURNAL) -> AsyncIterator[None]:
        """Replay fsync journals, and block new records of them until the `with` block ends.

        Raises Retryable.
        """
        if not self._collected.is_set():
            with trio.move_on_after(COLLECT_S):
                await self._collected.wait()
        if not self._collected.is_set() or self._group.term != self._term:
            raise Unavailable(f"group {self._group.group} is collecting its journals", taken=False)
        self._blocked.append(selection)
        try:
            await self._replay(r for r in self._records() if selection.covers(r.journal))
            yield
        except BaseException:
            self._abandoned.append(selection)
            note_activity()
            raise
        self._blocked.remove(selection)

    async def run(self, fetch: FetchRecords) -> None:
        """Replay earlier Raft terms' fsync journals, then any left uncommitted, until cancelled."""
        while not self._collected.is_set():
            try:
                await self._replay(await self._collect(fetch))
            except Retryable:
                await trio.sleep(RETRY_S)
            else:
                self._collected.set()
        seen: set[JournalId] = set()

        async def step() -> None:
            nonlocal seen
            before, seen = seen, {record.journal for record in self._records()}
            for session in sorted({old.session for old in before & seen}):
                async with self.replayed(Selection(session)):
                    pass
            await self._unblock_abandoned()

        await run_periodically(
            step,
            POLL_S,
            wait_first=True,
            rests=lambda: self._group.journals.is_empty and not self._abandoned,
            tolerate=(Retryable,),
            worker=Worker("journal-replay"),
            failure_event="journal_replay_failed",
        )

    def _records(self) -> Iterable[JournalRecord]:
        return self._group.journals.by_serial().values()

    async def _replay(self, records: Iterable[JournalRecord]) -> None:
        replays = await restarting(journal.replays, self._group.state, list(records))
        if self._group.removed:  # during a wait for the disk; an emptied state has no journal open
            raise Unavailable(f"the replica of group {self._group.group} was removed", taken=False)
        for command in replays:
            _, (result,) = await self._propose(command)
            if isinstance(result, Failed):  # the journal stays open, and so does its lease
                raise Unavailable(f"inode {command.journal.ino}: {from_wire(result.error)}")
            if isinstance(command, commands.Replay):
                LOG.info("journal_replayed", ino=command.journal.ino, records=len(command.commits))
            else:
                self._queue_replayed(command, result)

    def _queue_replayed(self, command: commands.ReplayQueue, result: QueueReplayed) -> None:
        session = command.journal.session
        for ino in result.orphans:
            self._on_orphan(ino)
        if result.is_blocked:
            raise Unavailable(f"the journal of session {session} waits for a transaction")
        LOG.info("queue_replayed", session=session, operations=len(command.operations.ops))

    async def _unblock_abandoned(self) -> None:
        if abandoned := self._abandoned.copy():
            await self._propose()  # a barrier for all earlier proposals
            for selection in abandoned:
                self._abandoned.remove(selection)
                self._blocked.remove(selection)

    async def _collect(self, fetch: FetchRecords) -> list[JournalRecord]:
        """Fetch the fsync journal records from as many voters as a Raft election needs.

        See `raft.election`.
        """
        group, config = self._group.group, self._group.config
        voters = sorted(voters_of(config))
        replies: dict[int, Collected] = {}

        async def collect(node: int) -> None:
            while node not in replies:
                try:
                    replies[node] = await fetch(node, Collect(group=group, term=self._term))
                except CfsError:
                    await trio.sleep(RETRY_S)
            vote = joint_vote(config, {n: True for n, a in replies.items() if not a.doubtful})
            if vote is Outcome.WON or unanimous(config, dict.fromkeys(replies, True)):
                tasks.cancel_scope.cancel()

        async with open_tasks() as tasks:
            for node in voters:
                tasks.start_soon(collect, node)
            while True:
                await trio.sleep(COLLECT_S)
                if self._group.config != config:
                    raise Unavailable(f"the voters of group {group} have changed")
                LOG.warning(
                    "journals_wait_for_voters",
                    group=group,
                    action="start these metadata nodes",
                    missing=[node for node in voters if node not in replies],
                )
        return [record for reply in replies.values() for record in reply.records]
