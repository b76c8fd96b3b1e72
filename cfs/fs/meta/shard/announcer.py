"""The shard leader's work for bucket notifications: it announces complete files and walks trees.

A changed file is complete when none of the sessions that changed it still writes it. The leader
asks their clients, which therefore keep no state for this and send nothing for other files.
Writes outside the subscribed trees are not recorded, so the leader also asks a file's last writer
and the holder of its WRITE lease: another client may have moved or linked it in while it was open.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import trio

from cfs.core.api import meta
from cfs.core.api.methods import CLIENT_RECALL
from cfs.core.errors import CfsError
from cfs.core.meta import announcing, commands, leases, places, read, tree_walks
from cfs.fs.kv.prefetch import rehearse_each, restarting
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.transactions.coordinator import Transactions
from cfs.net.log import LOG
from cfs.net.ports import WallClock
from cfs.net.tasks import open_tasks, run_all

POLL_S = 0.25
"""The interval between looks for work, and the least time for which a file must be unchanged."""
IDLE_S = 10.0
"""The same in an idle shard, where only a proposal whose caller gave up can have left work."""
QUIET_S = 5.0
"""How long a file must be unchanged if its writer's protocol has no close."""
QUIET_EMPTY_S = 40.0
"""The same for an empty file, because Linux keeps the first data for up to 35 seconds."""
ASK_TIMEOUT_S = 1.0
STEP_FILES = 128
"""The files that one log entry announces, in about ten milliseconds."""
STEP_PAUSE_S = 0.01
"""The pause between the steps of a walk, which leaves the clients half of the leader's time."""
CONCURRENCY = 16


class Announcer:
    """Runs on each shard leader of a primary site.

    It pauses while the shard's disks are full, because their reserve is for deletions.
    """

    def __init__(
        self, transactions: Transactions, clock: WallClock, is_full: Callable[[Group], bool]
    ) -> None:
        self._is_full = is_full
        self._transactions = transactions
        self._clock = clock

    async def run(self, leader: ShardLeader) -> None:
        """Work until cancelled, from the shard's first subscription on."""
        if not read.totals(leader.group.state).event_clock:
            await leader.subscribed.wait()
        async with open_tasks() as nursery:
            nursery.start_soon(self._walk, leader)
            after = 0
            while True:
                after = await self._announce(leader, after)
                if not await restarting(announcing.unannounced, leader.group.state, 0, 1):
                    await _next_commit(leader)
                await trio.sleep(STEP_PAUSE_S if after else POLL_S)

    async def _walk(self, leader: ShardLeader) -> None:
        async def visit(directory: int) -> None:
            await self._transactions.visit(leader, directory, walks[directory].remote)

        while True:
            pause_s = POLL_S
            if not await restarting(tree_walks.walks, leader.group.state):
                await _next_commit(leader)
            elif not self._is_full(leader.group):
                try:
                    await leader.work(commands.WalkTrees())
                    walks = await restarting(tree_walks.walks, leader.group.state)
                    waiting = [directory for directory, walk in walks.items() if walk.remote]
                    await run_all(visit, waiting, at_once=CONCURRENCY)
                    pause_s = STEP_PAUSE_S
                except CfsError as error:
                    LOG.info("tree_walk_put_off", shard=leader.shard, error=str(error))
            await trio.sleep(pause_s)

    async def _announce(self, leader: ShardLeader, after: int) -> int:
        """Announce the complete ones among the next files; return where to go on, or 0."""
        files = await restarting(announcing.unannounced, leader.group.state, after, STEP_FILES)
        now_ns = self._clock.time_ns()
        # A clock that was set back must not postpone the events.
        ages_s = {ino: abs(now_ns - file.changed_ns) / 1e9 for ino, file in files.items()}
        complete = {ino for ino, age_s in ages_s.items() if age_s >= POLL_S}
        await rehearse_each(lambda ino: _outside_writers(leader, ino), sorted(complete))
        by_writer: defaultdict[int, dict[int, float]] = defaultdict(dict)
        for ino in sorted(complete):
            file = files[ino]
            changes = _outside_writers(leader, ino) | dict.fromkeys(file.writers, file.changed_ns)
            for session, changed_ns in changes.items():
                # A dead machine must not hold up a file that another has written again.
                if session in file.writers[-1:] or session not in leader.table.parked:
                    by_writer[session][ino] = abs(now_ns - changed_ns) / 1e9

        async def ask(session: int) -> None:
            reply = await _ask(leader, session, list(by_writer[session]))
            for ino, age_s in by_writer[session].items():
                if age_s < _quiet_s(leader, ino, reply):
                    complete.discard(ino)

        await run_all(ask, by_writer, at_once=CONCURRENCY)
        if complete and not self._is_full(leader.group):
            in_order = sorted((files[ino].changed_ns, ino) for ino in complete)
            chosen = tuple((ino, changed_ns) for changed_ns, ino in in_order)
            try:
                await leader.work(commands.Announce(files=chosen))
            except CfsError as error:
                LOG.info("announcement_put_off", shard=leader.shard, error=str(error))
        return max(files) if len(files) == STEP_FILES else 0


async def _next_commit(leader: ShardLeader) -> None:
    if leader.committed.is_set():
        leader.committed = trio.Event()
    with trio.move_on_after(IDLE_S):
        await leader.committed.wait()


def _outside_writers(leader: ShardLeader, ino: int) -> dict[int, int]:
    """Return the sessions that may have written a file before it had a place, with the time."""
    state = leader.group.state
    inode = read.inode(state, ino)
    if inode is None:
        return {}
    # A file has no last writer before its first write, or below level 12.
    writers = [inode.writer] if inode.writer else leader.table.openers(ino)
    return {one: inode.mtime_ns for one in (*writers, leases.holder(state, ino)) if one}


async def _ask(leader: ShardLeader, session: int, inos: list[int]) -> meta.RecallReply:
    """Find out which of some files a session still writes. A silent one may write them all."""
    state = leader.group.state
    await rehearse_each(lambda ino: (places.read(state, ino), read.inode(state, ino)), inos)
    record, entry = read.session(state, session), leader.table.sessions.get(session)
    if record is None or not record.open:
        # The clients of a gateway may go on through another one.
        return meta.RecallReply(sees_closes=record is None or not record.no_grace)
    if record.of_gateway and session in leader.table.parked:
        return meta.RecallReply()  # its SMB clients have long lost their handles
    if entry is not None and entry.trusted_until() > trio.current_time():
        links = [(ino, p.parent, p.name) for ino in inos for p in places.read(state, ino)[-1:]]
        question = meta.Recall(
            shard=leader.shard, session=session, at=0, leases=(), written=tuple(links)
        )
        with suppress(CfsError):
            reply, _ = await entry.peer.call(CLIENT_RECALL, question, timeout_s=ASK_TIMEOUT_S)
            return reply
    return meta.RecallReply(writing=tuple(inos))


def _quiet_s(leader: ShardLeader, ino: int, reply: meta.RecallReply) -> float:
    """Return how long a file must be unchanged for one of its writers to have finished."""
    if ino in reply.writing:
        return math.inf
    if reply.sees_closes:
        return 0.0
    inode = read.inode(leader.group.state, ino)
    return QUIET_S if inode is not None and inode.size else QUIET_EMPTY_S
