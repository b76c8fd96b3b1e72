"""Finds data segments that may be unreferenced, as candidates for garbage collection.

The collector decides whether they are garbage.

There are two sources: segments that a shard recorded when it dropped their last extent (cheap,
every pass), and fragments on storage nodes that no shard refers to (left by writers that died
between upload and commit). Fragments younger than `AGE_MIN_S` are skipped, because their commit may
be in flight. That heuristic only saves work; safety comes from condemnation.

`orphan_search` finds the second kind, or `legacy_orphans` below feature level 5.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import (
    META_INTERNAL,
    STORE_FORGET,
    Internal,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.api.scrub import ForgetEntries
from cfs.core.errors import CfsError
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries, results
from cfs.fs.membership.view import ClusterView
from cfs.net.log import LOG
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

AGE_MIN_S = 300
PAGE = 1000
CALL_TIMEOUT_S = 5.0
FORGET_S = 5.0
CONCURRENT_QUERIES = 2
"""Number of metadata shards queried concurrently; low because their nodes also serve clients."""


class Shards(Protocol):
    """The interface for sending RPCs to the leaders of metadata shards.

    `cfs.fs.meta.transactions.leaders.Leaders` implements it.
    """

    async def call(
        self, group: int, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
    ) -> ReplyT:
        """Call the leader of a Raft group."""
        ...

    async def command(
        self, group: int, command: shard_commands.Command, *, timeout_s: float
    ) -> results.Result:
        """Apply a command through a Raft group's leader. Raises the error of a `Failed` result."""
        ...


class Sweep:
    """Gathers garbage candidates, keeping a cursor for each shard."""

    def __init__(self, *, view: ClusterView, shards: Shards, calls: Calls) -> None:
        self._view = view
        self._shards = shards
        self._calls = calls
        self._noted_after: dict[int, bytes] = {}

    async def noted(self, limit: int) -> list[bytes]:
        """Return the next page of each shard's garbage candidates. Raises a leader's error.

        Paging is necessary because a candidate stays listed while other shards still refer to it.
        The part of `limit` that some shards leave unused goes to the others.
        """
        candidates: dict[bytes, None] = {}
        shards = list(range(self._view.map.shard_count))
        left = max(limit, len(shards))
        while shards and left >= len(shards):
            share = min(left // len(shards), PAGE)
            pages = {
                shard: queries.Candidates(limit=share, after=self._noted_after.get(shard, b""))
                for shard in shards
            }
            for shard, answer in (await self._query_shards(pages)).items():
                candidates.update(dict.fromkeys(answer))
                left -= len(answer)
                self._noted_after[shard] = answer[-1] if len(answer) == share else b""
            shards = [shard for shard in shards if self._noted_after[shard]]
        return list(candidates)

    async def unreferred(self, segments: list[bytes]) -> list[bytes]:
        """Return the given segments that no shard refers to."""
        free: list[bytes] = []
        for start in range(0, len(segments), queries.SEGMENTS_MAX):
            page = segments[start : start + queries.SEGMENTS_MAX]
            query = queries.Unreferred(segments=tuple(page))
            shards = range(self._view.map.shard_count)
            replies = await self._query_shards(dict.fromkeys(shards, query))
            answers = [set(a) for a in replies.values()]
            free += [s for s in page if all(s in answer for answer in answers)]
        return free

    async def withhold(self, segments: Iterable[bytes]) -> None:
        """Remove segments from the dedupe index on every node that responds."""
        names = tuple(segments)
        requests = [
            ForgetEntries(segments=names[at : at + PAGE]) for at in range(0, len(names), PAGE)
        ]

        async def forget(node: int) -> None:
            try:
                for request in requests:
                    await self._calls.call(node, STORE_FORGET, request, timeout_s=FORGET_S)
            except CfsError as error:
                LOG.info("withhold_failed", node=node, error=str(error))

        async with open_tasks() as nursery:
            for node in self._view.map.nodes:
                if node.role == Role.STORAGE and node.state in (NodeState.IN, NodeState.DRAINING):
                    nursery.start_soon(forget, node.node_id)

    async def _query_shards(
        self, query_of: Mapping[int, queries.Candidates | queries.Unreferred]
    ) -> dict[int, tuple[bytes, ...]]:
        answers: dict[int, tuple[bytes, ...]] = {}

        async def call_shard(shard: int) -> None:
            group = group_of(ShardId(shard))
            request = Internal(group=group, command=queries.encode(query_of[shard]), read=True)
            reply = await self._shards.call(group, META_INTERNAL, request, timeout_s=CALL_TIMEOUT_S)
            answers[shard] = queries.decode_segments(reply.result)

        await run_all(call_shard, query_of, at_once=CONCURRENT_QUERIES)
        return answers
