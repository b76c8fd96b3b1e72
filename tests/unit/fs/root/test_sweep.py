"""Tests that the scan for orphaned fragments misses none, for any number of nodes and batches."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import InternalReply
from cfs.core.api.store import FragmentInfo, ListFragments, ListFragmentsReply
from cfs.core.errors import Unavailable
from cfs.core.meta import queries
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.segments.legacy_orphans import LISTED_MAX, LegacyOrphanScan

LIMIT = 512
SEGMENTS = 12_000
FRAGMENTS = 3
ORPHANS_SHARE = 100


class Cluster:
    """A fake cluster with some unreferenced data, for testing the removal of orphaned fragments.

    Each segment has three fragments, and the shards refer to most segments.
    """

    def __init__(self, nodes: int, segments: int) -> None:
        rng = random.Random(f"{nodes}")
        self.held: dict[int, list[tuple[bytes, int]]] = {n: [] for n in range(nodes)}
        names = [n.to_bytes(16, "big") for n in range(1, segments + 1)]
        for name in names:
            for index, node in enumerate(rng.sample(range(nodes), FRAGMENTS)):
                self.held[node].append((name, index))
        self.orphans = set(rng.sample(names, segments // ORPHANS_SHARE))
        self.silent: set[int] = set()
        self.shard_down = False
        members = [
            SimpleNamespace(node_id=n, role=Role.STORAGE, state=NodeState.IN) for n in self.held
        ]
        view = SimpleNamespace(map=SimpleNamespace(nodes=members, shard_count=2))
        self.sweep = Sweep(view=cast("Any", view), shards=cast("Any", Shards(self)), calls=self)
        self.scan = LegacyOrphanScan(view=cast("Any", view), calls=self, references=self.sweep)

    async def call(self, node: int, _method: str, request: Any, **_how: Any) -> Any:
        await trio.lowlevel.checkpoint()
        assert isinstance(request, ListFragments)
        if node in self.silent:
            raise Unavailable("silent")
        after = request.after, request.after_index
        rows = [row for row in self.held[node] if row > after]
        page = tuple(
            FragmentInfo(segment=s, index=i, data=2, parity=1, segment_length=1, length=1)
            for s, i in rows[: request.limit]
        )
        return ListFragmentsReply(fragments=page, end=len(rows) <= request.limit), b""

    def free(self, segments: list[bytes]) -> None:
        gone = set(segments)
        assert gone <= self.orphans
        self.orphans -= gone
        for node, rows in self.held.items():
            self.held[node] = [row for row in rows if row[0] not in gone]


class Shards:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    async def call(self, _group: int, _method: str, request: Any, **_how: Any) -> InternalReply:
        await trio.lowlevel.checkpoint()
        if self.cluster.shard_down:
            raise Unavailable("no leader")
        segments = queries._QUERY.decode(request.command).segments
        assert len(segments) <= queries.SEGMENTS_MAX
        orphans = tuple(s for s in segments if s in self.cluster.orphans)
        return InternalReply(result=queries._ENCODER.encode(queries.Segments(orphans)))

    async def command(self, *_args: Any, **_how: Any) -> Any:
        raise AssertionError


async def one_round(cluster: Cluster, limit: int = LIMIT) -> int:
    """Scan for orphaned fragments until every node is fully listed; return the number of calls."""
    for calls in range(1, 100):
        orphans = await cluster.scan.orphans(limit)
        assert len(orphans) <= limit
        cluster.free(orphans)
        if not cluster.scan.midway:
            return calls
    raise AssertionError("the sweep does not come to an end")


@pytest.mark.parametrize("nodes", [3, 30])
def test_one_round_finds_every_orphan(nodes: int) -> None:
    cluster = Cluster(nodes, SEGMENTS)
    trio.run(one_round, cluster)
    assert not cluster.orphans


def test_orphans_beyond_the_limit_are_returned_by_later_calls() -> None:
    cluster = Cluster(3, SEGMENTS)
    assert trio.run(one_round, cluster, 7) > len(cluster.held)
    assert not cluster.orphans


def test_one_pass_is_bounded_and_later_passes_cover_the_rest() -> None:
    cluster = Cluster(4, 2 * LISTED_MAX)
    assert trio.run(one_round, cluster) > 1
    assert not cluster.orphans


def test_silent_nodes_and_shards_lose_nothing() -> None:
    cluster = Cluster(5, 4000)

    async def scenario() -> None:
        cluster.silent = {0, 1, 2}
        cluster.shard_down = True
        with pytest.raises(Unavailable):
            await one_round(cluster)
        cluster.shard_down = False
        await one_round(cluster)
        left = {s for s, _ in (r for n in (3, 4) for r in cluster.held[n])} & cluster.orphans
        assert not left
        cluster.silent = set()
        await one_round(cluster)

    trio.run(scenario)
    assert not cluster.orphans
