"""Replays fsync journal records into the Raft log before any command could invalidate them.

A record is durable only with the leader's acknowledgement, so a leader has all records of its own
term. It collects those of earlier terms from a majority and replays them once. Until then it
accepts no new records, and operations that depend on them wait (`replayed`).

Invariant: from the start of a replay until the command that needed it is applied, or can no longer
be applied, no record of the affected sessions is accepted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.journal import Collect, Collected, JournalId, JournalRecord
from cfs.core.api.meta import Release
from cfs.core.errors import CfsError, Retryable, Unavailable, from_wire
from cfs.core.meta import commands, journal
from cfs.core.meta.results import Failed
from cfs.core.raft.membership import voters_of
from cfs.core.raft.quorum import Outcome, joint_vote, unanimous
from cfs.fs.meta.replicas.group import Group
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

EVERY_SESSION = 0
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


def ended_by(batch: Sequence[commands.Command]) -> int | None:
    """Return the client session whose fsync journals these commands could invalidate, or None.

    The journals must be replayed first.

    The commands could otherwise end those journals unreplayed.
    """
    sessions = set()
    for command in batch:
        match command:
            case commands.ClientOps() if any(type(op) is Release for op in command.ops):
                sessions.add(command.session)
            case commands.ExpireSession() | commands.DropLeases() | commands.RevokeLeases():
                sessions.add(command.session)
            case commands.RetireKeys() | commands.Follow():
                sessions.add(EVERY_SESSION)
    return EVERY_SESSION if len(sessions) > 1 else next(iter(sessions), None)


class Replayer:
    """Replays a metadata shard's fsync journals into its Raft log during one leader's term."""

    def __init__(self, group: Group, propose: Callable[..., Awaitable[Any]]) -> None:
        self._group = group
        self._term = group.term
        self._propose = propose
        self._blocked: Counter[int] = Counter()
        """Sessions that may not add fsync journal records now, each with a nesting count."""
        self._abandoned: Counter[int] = Counter()
        """Client sessions barred from fsync journals while a cancelled Raft proposal may apply."""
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
            and EVERY_SESSION not in self._blocked
            and record.journal.session not in self._blocked
            and self._takes_records(record.journal)
            and journal.is_replayable(group.state, record)
        )

    def _takes_records(self, name: JournalId) -> bool:
        state = self._group.state
        if self._last_open != (name, state.applied):
            if not journal.takes_records(state, name):
                return False
            self._last_open = (name, state.applied)
        return True

    @asynccontextmanager
    async def replayed(self, session: int = EVERY_SESSION) -> AsyncIterator[None]:
        """Replay a client's fsync journal, and block new records until the `with` block ends.

        Only the session's durable records are replayed.

        Raises Retryable.
        """
        if not self._collected.is_set():
            with trio.move_on_after(COLLECT_S):
                await self._collected.wait()
        if not self._collected.is_set() or self._group.term != self._term:
            raise Unavailable(f"group {self._group.group} is collecting its journals", taken=False)
        block = Counter([session])
        self._blocked += block
        try:
            await self._replay(
                r for r in self._records() if session in (EVERY_SESSION, r.journal.session)
            )
            yield
        except BaseException:
            self._abandoned += block
            raise
        self._blocked -= block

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
                async with self.replayed(session):
                    pass
            await self._unblock_abandoned()

        await run_periodically(
            step,
            POLL_S,
            wait_first=True,
            tolerate=(Retryable,),
            worker=Worker("journal-replay"),
            failure_event="journal_replay_failed",
        )

    def _records(self) -> Iterable[JournalRecord]:
        return self._group.journals.by_serial().values()

    async def _replay(self, records: Iterable[JournalRecord]) -> None:
        for command in journal.replays(self._group.state, records):
            _, (result,) = await self._propose(command)
            if isinstance(result, Failed):  # the journal stays open, and so does its lease
                raise Unavailable(f"inode {command.journal.ino}: {from_wire(result.error)}")
            LOG.info("journal_replayed", ino=command.journal.ino, records=len(command.commits))

    async def _unblock_abandoned(self) -> None:
        if abandoned := self._abandoned.copy():
            await self._propose()  # a barrier for all earlier proposals
            self._abandoned -= abandoned
            self._blocked -= abandoned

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
