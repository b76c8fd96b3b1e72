"""Finds segments that may be garbage; says nothing about whether they are.

Two sources: what shards noted when the last extent of a segment went (cheap, every pass), and
fragments on storage nodes that no shard refers to (writers that died between upload and commit).
Fragments younger than `AGE_MIN_S` are passed over: their commit may be on its way. That is a
heuristic to save work; safety comes from condemning.

Storage nodes are gone through page by page. A page is turned once, so what it named is kept until
the shards were asked about it, and what they do not refer to until it was given to the collector.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Protocol

import structlog

from cfs.core.api import store
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import Internal
from cfs.core.api.scrub import ForgetEntries
from cfs.core.errors import CfsError
from cfs.core.ids import ShardId, group_of
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import queries, results
from cfs.fs.membership.view import ClusterView
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

_LOG = structlog.get_logger()

AGE_MIN_S = 300
PAGE = 1000
LISTED_MAX = 16_384
"""Segments asked about in one pass: some 20 ms in each shard, and 2 MiB here."""
ASK_S = 5.0
FORGET_S = 5.0
ASKS_AT_ONCE = 2
"""Shards that work on a question at the same time: they share nodes with what clients wait for."""


class Shards(Protocol):
    """Calls to shard leaders: `cfs.fs.meta.transactions.leaders.Leaders`."""

    async def call(self, group: int, method: str, request: Any, *, timeout_s: float) -> Any:
        """Call the leader of a group."""
        ...

    async def command(
        self, group: int, command: shard_commands.Command, *, timeout_s: float
    ) -> results.Result:
        """Have the leader of a group apply a command; raises the error of a `Failed` result."""
        ...


class Sweep:
    """Gathers candidates; remembers how far it is on each storage node."""

    def __init__(self, *, view: ClusterView, shards: Shards, calls: Calls) -> None:
        self._view = view
        self._shards = shards
        self._calls = calls
        self._cursors: dict[int, tuple[bytes, int]] = {}
        self._round: dict[int, None] = {}
        """Storage nodes that are still to be gone through before any is begun again."""
        self._listed: dict[bytes, None] = {}
        self._unreferred: dict[bytes, None] = {}
        self._noted_after: dict[int, bytes] = {}

    async def noted(self, limit: int) -> list[bytes]:
        """Take the next page of what every shard noted. Raises what a shard's leader raises.

        Page after page, because what other shards still refer to stays noted.
        """
        found: dict[bytes, None] = {}
        share = max(1, limit // self._view.map.shard_count)
        answers = await self._ask_shards(
            lambda shard: queries.Candidates(limit=share, after=self._noted_after.get(shard, b""))
        )
        for shard, answer in answers.items():
            found.update(dict.fromkeys(answer))
            self._noted_after[shard] = answer[-1] if len(answer) == share else b""
        return list(found)

    @property
    def midway(self) -> bool:
        """Tell whether some storage node was not gone through to its end."""
        return bool(self._round or self._listed or self._unreferred)

    async def orphans(self, limit: int) -> list[bytes]:
        """Go on through the storage nodes that are in; give up to `limit` that nobody refers to."""
        if len(self._unreferred) < limit:
            await self._list()
            while self._listed:
                asked = list(islice(self._listed, queries.SEGMENTS_MAX))
                self._unreferred.update(dict.fromkeys(await self.unreferred(asked)))
                for segment in asked:  # only now: a shard may not have answered
                    del self._listed[segment]
        given = list(islice(self._unreferred, limit))
        for segment in given:
            del self._unreferred[segment]
        return given

    async def _list(self) -> None:
        """Take pages, by turns from every node of the round, until there is enough to ask about."""
        serving = [
            n.node_id
            for n in self._view.map.nodes
            if n.role == Role.STORAGE and n.state == NodeState.IN
        ]
        self._round = {n: None for n in self._round if n in serving} or dict.fromkeys(serving)
        while self._round and len(self._listed) < LISTED_MAX:
            node = next(iter(self._round))
            del self._round[node]
            if await self._page(node):
                self._round[node] = None

    async def unreferred(self, segments: list[bytes]) -> list[bytes]:
        """Give those that no shard refers to."""
        free: list[bytes] = []
        for start in range(0, len(segments), queries.SEGMENTS_MAX):
            page = segments[start : start + queries.SEGMENTS_MAX]
            query = queries.Unreferred(segments=tuple(page))
            asked = await self._ask_shards(lambda _shard, query=query: query)  # type: ignore[misc]
            answers = [set(a) for a in asked.values()]
            free += [s for s in page if all(s in answer for answer in answers)]
        return free

    async def withhold(self, segments: Iterable[bytes]) -> None:
        """Have the dedupe index offer these no more, as far as nodes answer."""
        request = ForgetEntries(segments=tuple(segments))

        async def forget(node: int) -> None:
            try:
                await self._calls.call(node, "store.forget", request, timeout_s=FORGET_S)
            except CfsError as error:
                _LOG.info("withhold_failed", node=node, error=str(error))

        async with open_tasks() as nursery:
            for node in self._view.map.nodes:
                if node.role == Role.STORAGE and node.state in (NodeState.IN, NodeState.DRAINING):
                    nursery.start_soon(forget, node.node_id)

    async def _page(self, node: int) -> bool:
        """List the next page of a node; tell whether to go on there in this round."""
        after, after_index = self._cursors.get(node, (b"", 0))
        request = store.ListFragments(
            after=after, after_index=after_index, limit=PAGE, age_min_s=AGE_MIN_S
        )
        try:
            reply, _ = await self._calls.call(node, "store.list", request, timeout_s=ASK_S)
        except CfsError:
            return False  # from here on in the next round
        self._listed.update(dict.fromkeys(f.segment for f in reply.fragments))
        if reply.end or not reply.fragments:
            self._cursors.pop(node, None)
            return False
        last = reply.fragments[-1]
        self._cursors[node] = (last.segment, last.index)
        return True

    async def _ask_shards(
        self, query_of: Callable[[int], queries.Candidates | queries.Unreferred]
    ) -> dict[int, tuple[bytes, ...]]:
        answers: dict[int, tuple[bytes, ...]] = {}

        async def ask(shard: int) -> None:
            group = group_of(ShardId(shard))
            request = Internal(group=group, command=queries.encode(query_of(shard)), read=True)
            reply = await self._shards.call(group, "meta.internal", request, timeout_s=ASK_S)
            answers[shard] = queries.decode_segments(reply.result)

        await run_all(ask, range(self._view.map.shard_count), at_once=ASKS_AT_ONCE)
        return answers
