"""Automatic splitting, and growth with the real placement jobs and simulated storage nodes."""

from collections import Counter

import pytest
import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.errors import Refused
from cfs.core.root import commands, sites
from cfs.core.root.records import JobState
from cfs.fs.root.cluster.keys import admission
from cfs.fs.root.runtime.jobs.jobs import JobKind
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.storage.placement.splitter import Splitter
from tests.unit.fs.root.test_rebuild import FIRST, Rig
from tests.unit.fs.root.test_service import run


class Growing(Rig):
    def __init__(self, cluster):
        super().__init__(cluster)
        self.runner = Jobs(node="m1", replica=self.replica, clock=cluster.clock)
        self.splitter = Splitter(self.replica, self.runner)

    async def grow_to(self, nodes):
        joining = range(FIRST + len(self.stores.nodes), FIRST + nodes)
        for node in joining:
            await self.cluster.add_storage(f"s{node}")
            self.cluster.calls.handlers[node] = self.stores.add(node).handlers
        changes = tuple(commands.StateChange(node, "joining", "in") for node in joining)
        await self.replica.propose(commands.SetStates(changes=changes))

    async def poll(self):
        await self.splitter.poll()
        return await self.splitter.table[admin.GroupsGet](admin.GroupsGet(), "")

    async def rebalance(self):
        number = await self.runner.start("rebalance", {}, started_by="", rate=0)
        with trio.fail_after(86_400):
            while self.runner.find(number).state == JobState.RUNNING:  # noqa: ASYNC110 - a poll
                await trio.sleep(1)
        job = self.runner.find(number)
        assert job.state == JobState.DONE, job


@pytest.mark.parametrize(
    "steps",
    [
        {6: 8, 16: 512},
        pytest.param({20: 512, 100: 2048, 300: 8192}, marks=pytest.mark.acceptance),
    ],
)
def test_a_small_cluster_grows_evenly(tmp_path, steps):
    async def scenario(cluster):
        rig = await Growing(cluster).fill(3, 300)
        for kind in rig.jobs.kinds:
            rig.runner.register(kind)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rig.runner.run)
            for nodes, groups in steps.items():
                await rig.grow_to(nodes)
                assert (await rig.poll()).groups == groups
                rig.stores.regroup(groups)
                assert rig.stores.missing(rig.placement) == 0
                await rig.rebalance()
                loads = Counter(node for members in rig.placement for node in members)
                assert len(loads) == nodes
                assert max(loads.values()) - min(loads.values()) <= 1
                assert rig.stores.missing(rig.placement) == 0
                assert sum(len(n.fragments) for n in rig.stores.nodes.values()) == 900
            nursery.cancel_scope.cancel()

    run(tmp_path, scenario)


@pytest.mark.old_level
def test_a_split_waits_for_the_level_the_setting_and_the_end_of_a_job(tmp_path):
    async def scenario(cluster):
        rig = await Growing(cluster).fill(13, 1)
        assert "feature level 5" in (await rig.poll()).blocked_by
        await cluster.raise_level()
        await rig.replica.propose(commands.Set(name="groups_per_node", value=0))
        assert (await rig.poll()).target == 8
        await rig.replica.propose(commands.Set(name="groups_per_node", value=20))
        seen = []

        async def slow_to_stop(_job, _context):
            with trio.CancelScope(shield=True):
                await trio.sleep(30)
            seen.append(len(rig.placement))

        rig.runner.register(JobKind(name="tidy", run=slow_to_stop))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rig.runner.run)
            number = await rig.runner.start("tidy", {}, started_by="")
            await trio.sleep(1)
            assert (await rig.poll()).blocked_by == f"job {number} (tidy) is running"
            await rig.runner.control(number, state=JobState.PAUSED)
            assert (await rig.poll()).groups == 512
            assert seen == [8]
            nursery.cancel_scope.cancel()

    run(tmp_path, scenario, level=levels.SPLITS - 1)


def test_a_secondary_without_clients_keeps_its_placement_when_nodes_change(tmp_path, monkeypatch):
    monkeypatch.setattr(sites, "follows", lambda _state: "primary")

    async def scenario(cluster):
        rig = Growing(cluster)
        await rig.grow_to(3)
        await cluster.placer.poll()
        before = rig.placement
        assert all(len(members) == 3 for members in before)
        await rig.grow_to(13)
        await rig.stop(FIRST)
        for _ in range(3):
            await cluster.placer.poll()
        assert rig.placement == before
        assert (await rig.poll()).groups == 512

    run(tmp_path, scenario)


def test_a_node_beyond_the_limit_is_refused_unless_it_replaces_one(tmp_path, monkeypatch):
    monkeypatch.setattr(admission, "STORAGE_NODES_MAX", 4)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(4, 1)
        with pytest.raises(Refused, match="limit of 4 storage nodes"):
            await cluster.add_storage("extra")
        await rig.lose(FIRST)
        assert await cluster.add_storage("extra")

    run(tmp_path, scenario)
