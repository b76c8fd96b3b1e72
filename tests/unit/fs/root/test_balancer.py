"""Automatic rebalancing: when it starts, when it does not, and at what rate."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.kv import MemoryStore
from cfs.core.root import records
from cfs.core.root.rates import Rate
from cfs.core.root.records import NodeRecord
from cfs.core.root.settings import SettingsRecord
from cfs.fs.root.storage.placement.balancer import SETTLED_S, Balancer
from cfs.fs.root.storage.placement.plans import Plans

LISTS = [(1, 2, 3)] * 40
RATE = 5 << 20


class Cluster:
    """A fake cluster for rebalancing tests: three storage nodes with data, and a new fourth."""

    def __init__(self, **settings: Any) -> None:
        self.state = MemoryStore()
        self.domains = {1: "s1", 2: "s2", 3: "s3", 4: "s4"}
        self.states = dict.fromkeys(self.domains, NodeState.IN)
        self.started: list[tuple[float, str, int]] = []
        self.busy = False
        self.change(epoch=1)
        record = SettingsRecord(quiet_rate=RATE, **settings)
        self.state.put(records.SETTINGS_KEY, records.encode(record))
        anything = cast("Any", self)
        plans = Plans(replica=anything, mover=anything, detector=anything, threads=anything)
        self.balancer = Balancer(replica=anything, plans=plans, scheduler=anything)

    def change(self, *, epoch: int) -> None:
        counters = records.Counters(placement_epoch=epoch, written=True, level=levels.newest())
        records.put_counters(self.state, counters)

    def nodes(self) -> list[NodeRecord]:
        return [
            NodeRecord(
                node=Node(
                    node_id=n,
                    name=f"s{n}",
                    role=Role.STORAGE,
                    host="h",
                    port=n,
                    domain=domain,
                    state=self.states[n],
                ),
                resting=NodeState.IN,
            )
            for n, domain in self.domains.items()
        ]

    def cluster(self) -> Any:
        return SimpleNamespace(profile=SimpleNamespace(total=3, parity=1), classes=())

    def lists(self) -> list[Any]:
        return [SimpleNamespace(members=members) for members in LISTS]

    def stores(self) -> dict[int, Any]:
        return {}

    def moving(self) -> bool:
        return self.busy

    async def start(self, kind: str, _spec: dict[str, Any], *, rate: Rate) -> None:
        await trio.lowlevel.checkpoint()
        self.started.append((trio.current_time(), kind, rate.total))

    async def run(self, call: Callable[..., Any], *arguments: Any) -> Any:
        await trio.lowlevel.checkpoint()
        return call(*arguments)


def watch(cluster: Cluster, seconds: float, meanwhile: Callable[[], None] | None = None) -> None:
    async def main() -> None:
        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.balancer.run)
                if meanwhile is not None:
                    await trio.sleep(SETTLED_S / 2)
                    meanwhile()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_new_node_gets_its_share_once_the_cluster_is_settled() -> None:
    cluster = Cluster()
    watch(cluster, 10 * SETTLED_S, lambda: cluster.change(epoch=2))
    ((at, kind, rate),) = cluster.started
    assert (kind, rate) == ("rebalance", RATE)
    assert at >= 1.5 * SETTLED_S, "counted from the last change"


@pytest.mark.parametrize("why", ["off", "down", "moving"])
def test_no_rebalance_starts_when_disabled_or_a_node_is_down_or_data_is_moving(why: str) -> None:
    cluster = Cluster(uneven_share=0.0 if why == "off" else 0.1)
    cluster.busy = why == "moving"
    if why == "down":
        cluster.states[2] = NodeState.DOWN
    watch(cluster, 10 * SETTLED_S)
    assert not cluster.started


def test_small_imbalance_is_ignored_unless_members_share_a_rack() -> None:
    cluster = Cluster()
    del cluster.domains[4]
    watch(cluster, 3 * SETTLED_S)
    assert not cluster.started
    cluster = Cluster(uneven_share=1.0)
    cluster.domains = {1: "r1/s1", 2: "r1/s2", 3: "r2/s3", 4: "r3/s4"}
    watch(cluster, 3 * SETTLED_S)
    assert len(cluster.started) == 1
