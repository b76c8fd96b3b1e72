"""Tests the client's estimate of free space, including when node statistics are missing."""

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, StorageClass
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.errors import DeadlineExceeded
from cfs.core.place.capacity import REMAINDER_BYTES, Capacity
from cfs.fs.client.buffers.buffer import Buffer
from cfs.fs.client.buffers.space import SETTLED_S, STALE_S, VAST, VAST_FACTOR, Space
from cfs.fs.client.limits import Limits

MIB = 1 << 20
LIMITS = Limits(space_margin=0, timeout_s=2)


class Root:
    """A fake cluster leader that reports each storage node's free bytes.

    None stands for a node without a heartbeat.
    """

    feature_level = levels.newest()

    def __init__(self, free, states=None, devices=()):
        self.free = free
        self.states = states or {}
        self.devices = devices
        self.classes = ()

    def level(self):
        return self.feature_level

    def cluster_map(self):
        return self._status().map

    async def call(self, _group, method, _request, *, deadline):
        status = self._status()
        if method == "root.status":
            return status
        return Capacity().measure(status.map, status.nodes, status.inodes)

    def _status(self):
        ids = range(1, len(self.free) + 1)
        nodes = tuple(
            Node(
                node_id=n,
                name=f"s{n}",
                role=Role.STORAGE,
                host="",
                port=0,
                domain=f"d{n}",
                state=self.states.get(n, NodeState.IN),
            )
            for n in ids
        )
        cluster = ClusterMap(
            epoch=1,
            cluster_id=b"",
            name="t",
            site=0,
            shard_count=1,
            profile=Profile(data=2, parity=1),
            key_version=1,
            nodes=nodes,
            groups=(),
            placement=(tuple(ids),) * (1 + len(self.classes)),
            classes=self.classes,
            level=levels.newest(),
        )
        return root.Status(
            map=cluster,
            leader=1,
            nodes=tuple(map(self._node, nodes)),
            logical_bytes=0,
            inodes=0,
            inline_bytes=0,
            health="ok",
        )

    def _node(self, node):
        free = self.free[node.node_id - 1]
        disks = tuple(
            DiskStat(name="", disk_id=b"", device=d, size=1 << 40, free=free or 0, reserve=0)
            for d in self.devices[node.node_id - 1 : node.node_id]
        )
        stat = StoreStat(capacity=1 << 40, free=free or 0, full=free == 0, disks=disks, allocated=3)
        beat = root.Heartbeat(node_id=node.node_id, epoch=1, started_ms=0, store=stat)
        return root.NodeStatus(
            node_id=node.node_id,
            name=node.name,
            role="storage",
            address="",
            state=node.state,
            seen_ms_ago=None if free is None else 100,
            heartbeat=None if free is None else beat,
        )


def run(main):
    async def bounded():
        with trio.fail_after(30):
            await main()

    trio.run(bounded, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("free", "fits"),
    [
        ((300, 300, 300), 600),  # all coded
        ((0, 300, 300), 300),  # one is full: two copies
        ((100, 300, 300), 200 + 200),  # coded until it is full, then copies
        ((0, 0, 300), 0),  # one failure domain cannot provide redundancy
        ((0, 100, 300), 100),
        ((0, 0, 0), 0),
    ],
)
@pytest.mark.parametrize("level", [levels.LARGE_CLUSTERS - 1, levels.newest()])
def test_usable_free_space(free, fits, level, monkeypatch):
    monkeypatch.setattr(Root, "feature_level", level)

    async def main():
        space = Space(Root([f * MIB for f in free]), Buffer(1 << 40), LIMITS)
        assert await space.check(fits * MIB) or not fits
        assert not await space.check(fits * MIB + 1)

    run(main)


def test_nodes_on_one_file_system_share_its_free_space():
    async def main():
        leader = Root([300 * MIB] * 3, devices=("a", "a", "b"))
        totals = await Space(leader, Buffer(1 << 40), LIMITS).totals()
        assert totals.free == (300 * MIB - REMAINDER_BYTES) // 2 * 2
        assert totals.capacity == totals.free + 3 * 3 * 2 // 3, "non-CFS data is not counted"

    run(main)


def test_down_node_has_no_free_space():
    async def main():
        leader = Root([300 * MIB] * 3, {1: NodeState.DOWN})
        space = Space(leader, Buffer(1 << 40), LIMITS)
        assert await space.check(300 * MIB)
        assert not await space.check(300 * MIB + 1)

    run(main)


def test_nodes_that_are_down_do_not_make_a_cluster_full():
    async def main():
        leader = Root([300 * MIB] * 3)
        space = Space(leader, Buffer(1 << 40), LIMITS)
        assert await space.check(300 * MIB)
        leader.states = {1: NodeState.DOWN, 2: NodeState.DOWN}
        await trio.sleep(20)
        assert await space.check(300 * MIB), "new writes wait in the buffer"
        fresh = Space(leader, Buffer(1 << 40), LIMITS)
        with pytest.raises(DeadlineExceeded):
            await fresh.check(1)

    run(main)


def test_unknown_free_space_is_not_zero():
    async def main():
        leader = Root([None, 300 * MIB, 300 * MIB])
        space = Space(leader, Buffer(1 << 40), LIMITS)
        with pytest.raises(DeadlineExceeded):
            await space.check(1)
        leader.free = [300 * MIB] * 3
        assert await space.check(1)
        leader.free = [None] * 3  # another root leader took over
        await trio.sleep(20)
        assert await space.check(1)

    run(main)


def test_full_nodes_are_reported_to_the_uploader():
    async def main():
        reported = []
        leader = Root([0, 300 * MIB, 300 * MIB])
        space = Space(leader, Buffer(1 << 40), LIMITS, lambda nodes: reported.append(set(nodes)))
        await space.totals()
        leader.free = [300 * MIB] * 3
        await trio.sleep(2)
        await space.totals()
        assert reported == [{1}, set()]

    run(main)


def test_data_stored_since_the_last_statistics_is_counted():
    async def main():
        leader = Root([300 * MIB] * 3)
        space = Space(leader, Buffer(1 << 40), LIMITS)
        assert await space.check(600 * MIB)
        space.stored(500 * MIB)
        assert not space.admits(200 * MIB)
        assert space.admits(100 * MIB)
        for _ in range(5000):
            space.stored(1)
        assert len(space._stored) <= 1024
        began = trio.current_time()
        assert await space.check(600 * MIB)  # the newer statistics include the stored data
        assert 0 < trio.current_time() - began <= SETTLED_S

    run(main)


def test_full_cluster_refuses_immediately_and_nearly_full_one_after_a_refresh():
    async def main():
        leader = Root([30 * MIB] * 3)
        space = Space(leader, Buffer(1 << 40), LIMITS)
        assert await space.check(60 * MIB)
        began = trio.current_time()
        assert not await space.check(61 * MIB)
        assert trio.current_time() == began
        space.stored(50 * MIB)
        leader.free = [5 * MIB] * 3
        assert not await space.check(20 * MIB)
        assert trio.current_time() - began <= SETTLED_S

    run(main)


@pytest.mark.parametrize(("free", "factor"), [(VAST // 4, 1), (VAST, VAST_FACTOR)])
def test_statistics_admit_writes_for_longer_only_if_they_show_vast_space(free, factor):
    async def main():
        space = Space(Root([free] * 3), Buffer(MIB), LIMITS)
        assert await space.check(MIB)
        await trio.sleep(factor * STALE_S - 0.1)
        assert space.admits(MIB)
        await trio.sleep(0.2)
        assert not space.admits(MIB)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_new_storage_class_has_its_own_space_at_once():
    async def main():
        leader = Root([300 * MIB] * 3)
        space = Space(leader, Buffer(1 << 40), LIMITS)
        await space.totals()
        copies = Profile(data=1, parity=2)
        leader.classes = (StorageClass(number=1, name="safe", disks="", profile=copies),)
        await space.totals()
        assert space.of_class("safe").free == 300 * MIB
        assert space.of_class("").free == 600 * MIB

        leader.free = [0] * 3
        assert (await space.totals()).free == 600 * MIB, "the statistics are cached again"

    run(main)
