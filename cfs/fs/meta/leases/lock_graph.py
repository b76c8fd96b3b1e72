"""Detects POSIX lock deadlocks that span several shards.

Every second, each leader with requests that have waited a second sends its wait-for edges to shard
0's leader (`meta.lockgraph`), which replies with the waits that must fail with EDEADLK. An edge
counts once it appears in two consecutive reports, and a cycle only if all its edges existed at a
common time, which prevents false positives from stale edges. The victim is the wait with the
largest session and ticket. A deadlock is thus broken within about four seconds while shard 0 has a
leader. `lock_queue` refuses cycles within one shard immediately. Waits beyond `EDGES_MAX` per shard
are ignored.
"""

from __future__ import annotations

import trio

from cfs.core.api.locking import LockEdge, LockGraph, LockGraphReply
from cfs.core.api.methods import META_LOCKGRAPH
from cfs.core.errors import DeadlineExceeded, Retryable
from cfs.core.ids import ShardId, group_of
from cfs.fs.meta.leases.lock_queue import LockQueue
from cfs.fs.meta.transactions.leaders import Leaders
from cfs.net.log import LOG

PERIOD_S = 1.0
WAITED_S = 1.0
STALE_S = 2.5
EDGES_MAX = 4096

Owner = tuple[int, int]
Wait = tuple[int, int]


class _Report:
    """One metadata shard's part of the file lock wait-for graph, for deadlock detection.

    It has the latest edges, and those that the shard's previous report also had.
    """

    __slots__ = ("edges", "lasting", "since", "until")

    def __init__(self, edges: dict[tuple[Wait, Owner, Owner], None], now: float) -> None:
        self.edges = edges
        self.lasting: dict[tuple[Wait, Owner, Owner], None] = {}
        self.since = self.until = now


class DeadlockDetector:
    """The cluster-wide deadlock detector, which runs on shard 0's leader."""

    def __init__(self) -> None:
        self._reports: dict[int, _Report] = {}

    def report(self, request: LockGraph) -> LockGraphReply:
        """Record a metadata shard's wait-for edges and return its deadlock victims."""
        now = trio.current_time()
        fresh = _Report(_flat(request.edges), now)
        before = self._reports.get(request.shard)
        if before is not None and now - before.until <= STALE_S:
            fresh.lasting = {e: None for e in fresh.edges if e in before.edges}
            fresh.since = before.until
        self._reports[request.shard] = fresh
        for shard in [s for s, r in self._reports.items() if now - r.until > STALE_S]:
            del self._reports[shard]
        victims = self._victims()
        mine = {wait for wait, _, _ in fresh.lasting}
        return LockGraphReply(victims=tuple(v for v in victims if v in mine))

    def _victims(self) -> set[Wait]:
        """Choose each deadlock's victim: the lock wait with the largest session and ticket."""
        graph: dict[Owner, list[tuple[Wait, Owner, _Report]]] = {}
        for report in self._reports.values():
            for wait, owner, holder in report.lasting:
                graph.setdefault(owner, []).append((wait, holder, report))
        victims: set[Wait] = set()
        done: set[Owner] = set()
        for start in graph:
            if start not in done:
                _walk(graph, start, done, victims)
        return victims


async def report_waits(shard: int, queue: LockQueue, leaders: Leaders) -> None:
    """Report a metadata shard's lock waits to shard 0's leader and fail the deadlock victims."""
    edges = queue.edges(WAITED_S)
    if not edges:
        return
    request = LockGraph(shard=shard, edges=edges[:EDGES_MAX])
    try:
        reply = await leaders.call(
            group_of(ShardId(0)), META_LOCKGRAPH, request, timeout_s=PERIOD_S
        )
    except (Retryable, DeadlineExceeded) as error:
        LOG.info("lock_graph_failed", shard=shard, error=str(error))
        return
    assert isinstance(reply, LockGraphReply)
    queue.refuse(reply.victims)


def _walk(
    graph: dict[Owner, list[tuple[Wait, Owner, _Report]]],
    start: Owner,
    done: set[Owner],
    victims: set[Wait],
) -> None:
    """Search depth-first for cycles from a lock owner, following each edge once."""
    path: list[Owner] = [start]
    waits: list[tuple[Wait, _Report]] = []
    stack = [iter(graph[start])]
    while stack:
        edge = next(stack[-1], None)
        if edge is None:
            done.add(path.pop())
            stack.pop()
            if waits:
                waits.pop()
            continue
        wait, holder, report = edge
        if holder in path:
            cycle = [*waits[path.index(holder) :], (wait, report)]
            if max(r.since for _, r in cycle) <= min(r.until for _, r in cycle):
                victims.add(max(w for w, _ in cycle))
        elif holder in graph and holder not in done:
            path.append(holder)
            waits.append((wait, report))
            stack.append(iter(graph[holder]))


def _flat(edges: tuple[LockEdge, ...]) -> dict[tuple[Wait, Owner, Owner], None]:
    return {
        ((e.session, e.ticket), (e.session, e.owner), holder): None
        for e in edges[:EDGES_MAX]
        for holder in e.holders
    }
