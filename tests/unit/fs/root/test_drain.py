"""Tests that draining a node waits a limited time for nodes that just went down, naming them."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, Role
from cfs.core.errors import Refused
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records
from cfs.core.root.records import NodeRecord, PlacementRecord
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.storage.placement.batches import BATCH_GROUPS
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.placement.redundancy import DOWN_WAIT_S, Redundancy
from cfs.fs.root.storage.placement.throttle import Throttle


class Cluster:
    """A fake cluster of empty storage nodes whose erasure profile needs three of them."""

    def __init__(self, nodes: int = 4) -> None:
        self.states = dict.fromkeys(range(1, nodes + 1), NodeState.IN)
        self.resting = dict.fromkeys(self.states, NodeState.IN)
        self.silent_s = dict.fromkeys(self.states, 0.0)
        detector: Any = SimpleNamespace(
            silent_s=lambda _now, n: self.silent_s[n], beats={}, stores=dict
        )
        threads = cast("Any", SimpleNamespace(run=_run))
        self.plans = Plans(
            replica=cast("Any", self), mover=cast("Any", self), detector=detector, threads=threads
        )
        self.state = MemoryStore()
        records.bump(self.state, level=levels.newest())
        fragments = AsyncMock(throttle=Throttle())
        fragments.occupied.return_value, fragments.used_on.return_value = set(), None
        self.redundancy = Redundancy(
            replica=cast("Any", self),
            mover=cast("Any", self),
            fragments=fragments,
            plans=self.plans,
            detector=detector,
            threads=threads,
            store_of=lambda _node: None,
            balance_disks=AsyncMock(),
        )
        self.context = cast("JobContext", SimpleNamespace(message="", done=0, total=0, rate=0))

    def nodes(self) -> list[NodeRecord]:
        return [
            NodeRecord(
                node=Node(
                    node_id=n,
                    name=f"s{n}",
                    role=Role.STORAGE,
                    host="h",
                    port=n,
                    domain=f"d{n}",
                    state=state,
                ),
                resting=self.resting[n],
            )
            for n, state in self.states.items()
        ]

    def cluster(self) -> Any:
        return SimpleNamespace(profile=Profile(2, 1), classes=())

    def lists(self) -> list[Any]:
        return []

    def open_moves(self) -> set[int]:
        return set()

    def risks(self) -> list[int]:
        offline = {n for n, s in self.states.items() if s in (NodeState.DOWN, NodeState.OUT)}
        return [len(offline.intersection(group.members)) for group in self.lists()]

    async def settle(self, _context: JobContext, _risk: int) -> None:
        await trio.lowlevel.checkpoint()

    async def propose(self, command: commands.SetStates) -> None:
        await trio.lowlevel.checkpoint()
        for change in command.changes:
            assert self.states[change.node_id] == change.old
            self.states[change.node_id] = self.resting[change.node_id] = NodeState(change.new)

    def down(self, node: int, silent_s: float) -> None:
        self.states[node] = NodeState.DOWN
        self.silent_s[node] = silent_s

    async def drain(self, name: str) -> Any:
        job = cast("Any", SimpleNamespace(spec={"node": name}))
        return await self.redundancy.drain(job, self.context)


async def _run(call: Any, *arguments: Any) -> Any:
    await trio.lowlevel.checkpoint()
    return call(*arguments)


def test_a_drain_is_refused_when_another_node_is_down_for_long_and_names_it() -> None:
    cluster = Cluster()

    async def main() -> None:
        cluster.redundancy.check_drain({"node": "s4"})
        cluster.down(2, DOWN_WAIT_S + 1)
        with pytest.raises(
            Refused, match=r"2 failure domains are .*down: s2: start those nodes, or add"
        ):
            cluster.redundancy.check_drain({"node": "s4"})
        with pytest.raises(Refused, match="s2 is down: start it, or add a replacement node"):
            cluster.redundancy.check_drain({"node": "s2"})

    trio.run(main)


@pytest.mark.parametrize("name", ["s4", "s2"])
def test_a_drain_waits_for_a_node_that_just_went_down(name: str) -> None:
    cluster = Cluster()
    cluster.down(2, 4)

    async def main() -> None:
        cluster.redundancy.check_drain({"node": name})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.drain, name)
            await trio.sleep(10.2)
            assert "50 s more" in cluster.context.message
            assert "s2 (for 4 s)" in cluster.context.message
            assert NodeState.DRAINING not in cluster.states.values()
            cluster.states[2] = NodeState.IN
        assert cluster.states[int(name[1:])] == NodeState.DRAINING
        assert trio.current_time() < DOWN_WAIT_S / 2

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_waiting_drain_times_out() -> None:
    cluster = Cluster()
    cluster.down(2, 4)

    async def main() -> None:
        with pytest.raises(Refused, match="down: s2"):
            await cluster.drain("s4")
        assert DOWN_WAIT_S <= trio.current_time() < DOWN_WAIT_S + 2
        assert cluster.states[4] == NodeState.IN

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_rebalance_keeps_the_share_of_a_node_that_is_down_for_a_moment() -> None:
    cluster = Cluster()
    lists = [SimpleNamespace(members=m) for m in itertools.combinations((1, 2, 3, 4), 3)]
    cluster.lists = lambda: lists  # type: ignore[method-assign]
    cluster.down(2, 4)

    async def main() -> None:
        assert (await cluster.plans.rebalance()).moves == []

    trio.run(main)


def test_groups_endangered_by_a_second_failure_are_repaired_first() -> None:
    """Placement groups endangered by a second node failure are repaired first.

    The original plan would have continued with groups that lost only one member.
    """
    cluster = Cluster(nodes=9)
    lists = [(1, 2, 4), (1, 3, 5)] * 2 * BATCH_GROUPS
    cluster.lists = lambda: [PlacementRecord(members=m) for m in lists]  # type: ignore[method-assign]
    cluster.states[1] = NodeState.OUT
    batches = []

    async def move(_: JobContext, wanted: list[commands.Replacement], *_more: Any) -> int:
        await trio.lowlevel.checkpoint()
        batches.append({lists[w.group] for w in wanted})
        for w in wanted:
            lists[w.group] = tuple(w.target if m == w.source else m for m in lists[w.group])
        cluster.down(3, 4)
        return len(wanted)

    cluster.move = move  # type: ignore[attr-defined]

    async def main() -> None:
        await cluster.redundancy.repair(cast("Any", SimpleNamespace(spec={})), cluster.context)

    trio.run(main)
    assert batches[0] == {(1, 2, 4), (1, 3, 5)}
    assert batches[1:] == [{(1, 3, 5)}] * 2 + [{(1, 2, 4)}] * 2


def test_groups_moved_by_another_job_are_replanned() -> None:
    """Test that draining a node replans placement groups that another job has moved meanwhile.

    Concurrent drains each hold a plan that predates the others' last batch.
    """
    cluster = Cluster(nodes=6)
    lists = [(1, 2, 3)] * 2 * BATCH_GROUPS
    cluster.lists = lambda: [PlacementRecord(members=m) for m in lists]  # type: ignore[method-assign]

    async def move(
        _: JobContext, wanted: list[commands.Replacement], planned: list[Any], _risk: int
    ) -> int:
        await trio.lowlevel.checkpoint()
        fresh = [w for w in wanted if lists[w.group] == planned[w.group].members]
        for w in fresh:
            assert w.source in lists[w.group]
            assert w.target not in lists[w.group]
            lists[w.group] = tuple(w.target if m == w.source else m for m in lists[w.group])
        return len(fresh)

    cluster.move = move  # type: ignore[attr-defined]

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for name in ("s1", "s2", "s3"):
                nursery.start_soon(cluster.drain, name)

    trio.run(main)
    assert {m for members in lists for m in members} == {4, 5, 6}
