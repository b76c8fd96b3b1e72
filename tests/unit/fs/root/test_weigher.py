"""Weights follow the sizes of the disks, do not flap, and respect those set by hand."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api.root import Heartbeat
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.errors import Retryable
from cfs.core.root import commands, records
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.weigher import SETTLED_S, Weigher
from tests.unit.core.root.test_moves import placed

TB = 10**12


class Cluster:
    """Four storage nodes, of which the last holds no data."""

    def __init__(
        self, *sizes: float, by_hand: tuple[float, ...] = (), level: int = levels.newest()
    ) -> None:
        self.root, self.ids = placed(4, level)
        self.state, self.detector = self.root.kv, Detector()
        for node_id, weight in zip(self.ids, by_hand, strict=False):
            self.root.do(commands.SetNode(node_id=node_id, weight=weight))
        for at, size in enumerate(sizes):
            self.report(at, size)
        anything: Any = self
        self.weigher = Weigher(anything, self.detector)

    def upgrade(self) -> Cluster:
        self.root.do(commands.SetLevel(level=levels.newest()))
        return self

    def report(self, at: int, *sizes: float, devices: Sequence[str] = ()) -> None:
        devices = devices or [f"{at}.{n}" for n in range(len(sizes))]
        disks = tuple(
            DiskStat(name="", disk_id=b"%d" % n, device=devices[n], size=size, free=0, reserve=0)
            for n, size in enumerate(int(size * TB) for size in sizes)
        )
        store = StoreStat(disks=disks)
        self.detector.beat(0, Heartbeat(node_id=self.ids[at], epoch=1, started_ms=1, store=store))

    def nodes(self) -> list[records.NodeRecord]:
        return records.get_all(self.state, records.NodeRecord, records.NODE_PREFIX)

    async def propose(self, command: commands.AnyCommand) -> None:
        self.root.do(command)

    async def weights(self, after_s: float = 0) -> list[float]:
        await self.weigher.poll()
        await trio.sleep(after_s)
        await self.weigher.poll()
        return [r.node.weight for r in self.nodes() if r.node.node_id in self.ids]


def run(main: Any, *arguments: Any) -> Any:
    return trio.run(main, *arguments, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("sizes", "by_hand", "expected"),
    [
        ((4, 4.1, 4, 3.9), (), [1, 1, 1, 1]),
        ((1, 4, 4, 10), (), [0.25, 1, 1, 2.5]),
        ((4, 4, 4, 8), (2, 2), [2, 2, 1, 2]),
        ((4, 4, 8, 16), (4, 4, 8), [4, 4, 8, 16]),
    ],
)
def test_an_upgrade_weighs_only_the_nodes_that_nobody_has_weighed(
    sizes: tuple[float, ...], by_hand: tuple[float, ...], expected: list[float]
) -> None:
    cluster = Cluster(*sizes, by_hand=by_hand, level=levels.DISK_WEIGHTS - 1)
    assert run(cluster.weights) == [*by_hand, 1, 1, 1, 1][:4]
    assert run(cluster.upgrade().weights) == expected


def test_nodes_that_share_a_file_system_count_like_the_others() -> None:
    cluster = Cluster(1, 1, 1, 1)
    for at in range(3):
        cluster.report(at, 500, devices="a")
    assert run(cluster.weights) == [1, 1, 1, 1]


def test_only_a_lasting_change_of_a_complete_node_counts() -> None:
    cluster = Cluster(4, 4, 4, 4)

    async def main() -> None:
        await cluster.weights()
        epoch = records.get_counters(cluster.state).epoch
        for size in (8, 4, 8, 4):
            cluster.report(0, size)
            await cluster.weights(SETTLED_S - 1)
        cluster.report(1, 4.1)
        cluster.report(2, 4, 4, devices="aa")
        cluster.root.do(commands.SetDisks(node_id=cluster.ids[3], disks=(b"0", b"1")))
        cluster.report(3, 2)
        await cluster.weights(SETTLED_S)
        assert records.get_counters(cluster.state).epoch == epoch
        cluster.report(0, 4, 4)
        assert await cluster.weights(SETTLED_S) == [2, 1, 1, 1]

    run(main)


def test_a_weight_that_was_set_by_hand_stays_until_it_is_released() -> None:
    cluster = Cluster(4, 4, 4, 8)
    run(cluster.weights)
    stale = cluster.weigher.automatic(cluster.nodes()[-1].node)
    cluster.root.do(commands.SetNode(node_id=cluster.ids[3], weight=1))
    with pytest.raises(Retryable):
        cluster.root.do(stale)
    cluster.report(3, 12)
    assert run(cluster.weights, SETTLED_S) == [1, 1, 1, 1]
    cluster.root.do(cluster.weigher.automatic(cluster.nodes()[-1].node))
    assert run(cluster.weights) == [1, 1, 1, 3]
