"""Scrub verifies each segment once, and does not mistake concurrent changes for faults."""

from __future__ import annotations

import errno
import stat
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.meta import ExtentKind
from cfs.core.api.scrub import Chunk, Stripe, VerifyStripesReply
from cfs.core.api.store import FragmentInfo, ListFragmentsReply
from cfs.core.errors import FsError
from cfs.core.meta import queries
from cfs.fs.root.storage.checks.stripes import Step, Stripes

SEGMENT = b"s" * 16
CHUNK = Chunk(chunk_id=b"c" * 32, at=0, stored=5, raw=5, key_version=1)
HOLDERS = ((1, 0), (2, 1), (3, 2))


def one_group(nodes: list[Any], shard_count: int) -> Any:
    """Return a cluster map whose only placement group has all the nodes."""
    placement = [tuple(node.node_id for node in nodes)]
    return SimpleNamespace(
        nodes=nodes,
        shard_count=shard_count,
        placement=placement,
        classes=(),
        holders=placement.__getitem__,
    )


class Cluster:
    """A fake cluster in which a data segment is still being written while a scrub runs.

    It has three storage nodes and a shard.
    """

    def __init__(self, held_after: dict[int, int]) -> None:
        self.held_after = held_after
        """How often each fake storage node is listed before a newly written fragment shows up."""
        self.listings = dict.fromkeys(held_after, 0)
        self.proved: list[Stripe] = []
        self.repairers: list[tuple[int, int]] = []
        """For each scrub RPC, the storage node called and the node then allowed to repair."""
        nodes = [
            SimpleNamespace(node_id=n, role=Role.STORAGE, state=NodeState.IN) for n in held_after
        ]
        view = SimpleNamespace(map=one_group(nodes, shard_count=1))
        self.stripes = Stripes(
            view=cast("Any", view),
            calls=cast("Any", self),
            shards=cast("Any", Shard()),
            sweep=cast("Any", self),
        )

    async def call(self, node: int, method: str, request: Any, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        if method == "store.list":
            self.listings[node] += 1
            held = ()
            if self.listings[node] > self.held_after[node]:
                held = (
                    FragmentInfo(
                        segment=SEGMENT,
                        index=dict(HOLDERS)[node],
                        data=2,
                        parity=1,
                        segment_length=5,
                        **_rest(),
                    ),
                )
            return ListFragmentsReply(fragments=held, end=True), b""
        if method == "store.entries":
            return SimpleNamespace(segments=(), end=True), b""
        self.proved += request.stripes
        self.repairers.append((node, self.stripes.repairer(SEGMENT)))
        return VerifyStripesReply(bytes_read=5), b""

    async def unreferred(self, _segments: list[bytes]) -> list[bytes]:
        await trio.lowlevel.checkpoint()
        return []


class Shard:
    async def call(self, _group: int, _method: str, _request: Any, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        row = queries.Reference(
            segment=SEGMENT, data=2, parity=1, segment_length=5, chunks=(CHUNK,), counted=1, found=1
        )
        return SimpleNamespace(result=msgspec.msgpack.encode(queries.References((row,))))


def _rest() -> dict[str, Any]:
    explicit = {"segment", "index", "data", "parity", "segment_length"}
    return {f.name: 0 for f in msgspec.structs.fields(FragmentInfo) if f.name not in explicit}


@pytest.mark.parametrize("held_after", [(0, 0, 0), (0, 1, 0), (1, 1, 1), (2, 2, 2), (9, 9, 9)])
def test_only_fragments_that_stay_missing_are_reported_lost(
    held_after: tuple[int, int, int],
) -> None:
    cluster = Cluster(dict(zip((1, 2, 3), held_after, strict=True)))

    async def main() -> Step:
        return await cluster.stripes.step(b"", repair=True)

    step = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    if held_after[0] == 9:
        assert [f.kind for f in step.findings] == ["stripe"]
    else:
        assert step.findings == []
        assert set(cluster.proved[0].holders) == set(HOLDERS)


@pytest.mark.parametrize("repair", [True, False])
def test_the_repairing_node_is_announced_only_during_the_repair(*, repair: bool) -> None:
    cluster = Cluster({1: 0, 2: 0, 3: 0})

    async def main() -> None:
        await cluster.stripes.step(b"", repair=repair)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert cluster.repairers == [(1, 1 if repair else 0)]
    assert cluster.stripes.repairer(SEGMENT) == 0


class LargeCluster:
    """Twenty nodes that take a second for each request to verify, and two unequal shards."""

    def __init__(self) -> None:
        self.names = [n.to_bytes(16, "big") for n in range(1, 1001)]
        self.verified: list[bytes] = []
        nodes = [
            SimpleNamespace(node_id=n, role=Role.STORAGE, state=NodeState.IN) for n in range(20)
        ]
        self.map = one_group(nodes, shard_count=2)

    async def call(self, target: int, method: str, request: Any, **_options: Any) -> Any:
        if method == "store.entries":
            return SimpleNamespace(segments=(), end=True), b""
        if method == "store.prove":
            assert {len(stripe.holders) for stripe in request.stripes} == {3}
            self.verified += [stripe.segment for stripe in request.stripes]
            await trio.sleep(1)
            return VerifyStripesReply(bytes_read=len(request.stripes)), b""
        form = {"data": 2, "parity": 1, "segment_length": 5}
        if method == "store.list":
            held = [
                FragmentInfo(segment=name, index=index, length=3, **form)
                for n, name in enumerate(self.names)
                if name > request.after and (index := (target - n) % 20) < 3
            ]
            end = len(held) < request.limit
            return ListFragmentsReply(fragments=tuple(held[: request.limit]), end=end), b""
        query = msgspec.msgpack.decode(request.command, type=queries.Referred)
        rows = [
            queries.Reference(segment=name, chunks=(CHUNK,), counted=1, found=1, **form)
            for n, name in enumerate(self.names)
            if name > query.after and (n % 7 == 0) == (target == 1)
        ]
        page = queries.References(tuple(rows[: query.limit]))
        return SimpleNamespace(result=msgspec.msgpack.encode(page))


@pytest.mark.parametrize("page", [30, 500])
def test_all_nodes_verify_in_parallel_and_every_segment_once(monkeypatch, page: int) -> None:
    monkeypatch.setattr("cfs.fs.root.storage.checks.stripes.PAGE", page)
    cluster = cast("Any", LargeCluster())
    paced = []

    async def pace(_node: int, count: int) -> None:
        paced.append(count)

    async def main() -> float:
        stripes = Stripes(view=cluster, calls=cluster, shards=cluster, sweep=cluster)
        step = Step(after=b"", end=False)
        while not step.end:
            step = await stripes.step(step.after, repair=False, pace=pace)
        return trio.current_time()

    assert trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) <= 12
    assert sorted(cluster.verified) == cluster.names
    assert sum(paced) == len(cluster.names)


class Tree:
    """A fake shard with many small files in one segment. Two entries vanish after the listing."""

    async def call(self, _group: int, method: str, request: Any, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        if request.ino in (2, 3):
            raise FsError(errno.ENOENT)
        if method == "meta.getattr":
            return SimpleNamespace(attr=SimpleNamespace(mode=stat.S_IFDIR))
        if method == "meta.readdir":
            kinds = {2: stat.S_IFDIR} | dict.fromkeys(range(3, 104), stat.S_IFREG)
            entries = [SimpleNamespace(ino=ino, kind=kind) for ino, kind in kinds.items()]
            return SimpleNamespace(entries=entries, end=True)
        extent = SimpleNamespace(
            kind=ExtentKind.CHUNK,
            segment=SEGMENT,
            data=2,
            parity=1,
            segment_length=5,
            **msgspec.structs.asdict(CHUNK) | {"at": request.ino},
        )
        return SimpleNamespace(attr=SimpleNamespace(size=5), extents=[extent], end=5)


def test_a_tree_is_verified_by_segment_and_without_its_removed_entries() -> None:
    cluster = Cluster({1: 0, 2: 0, 3: 0})
    cluster.stripes._tree._shards = cast("Any", Tree())

    async def main() -> list[Step]:
        return [step async for step in cluster.stripes.of_tree(1, repair=False)]

    assert not [step for step in trio.run(main) if step.findings]
    assert [len(stripe.extents) for stripe in cluster.proved] == [100]
