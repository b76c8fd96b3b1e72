"""Shard replicas and leaders spread over nodes and processes, never twice on one machine."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace as changed
from unittest.mock import AsyncMock

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import admin, root
from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.api.rollout import Report
from cfs.core.errors import Refused
from cfs.core.place.processes import Observed, plan
from cfs.core.raft.message import Config
from cfs.core.root import commands
from cfs.core.root.records import NodeRecord
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.node.shard_supervisor import _delete
from cfs.fs.recovery.quorum import open_survivor
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.members import Members, next_step
from cfs.fs.root.cluster.rollout.plan import plan_waves
from cfs.fs.root.cluster.rollout.progress import Spec
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.storage.node_commands import NodeCommands
from cfs.fs.root.storage.placement.placer import plan_groups
from cfs.fs.root.storage.placement.processes import ProcessPlacer
from tests.unit.fs.root.fakes import FakeHost, peer
from tests.unit.fs.root.test_placer import _map, _node
from tests.unit.fs.root.test_service import Cluster


def machines(count: int, processes: int) -> list[Node]:
    """Return nodes 1, 2, ... with shard processes 12, 13, ..., 22, 23, ..."""
    mains = [_node(n, Role.META) for n in range(1, count + 1)]
    return mains + [
        replace(main, node_id=10 * main.node_id + n, name=main.process_name(n), parent=main.node_id)
        for main in mains
        for n in range(2, processes + 1)
    ]


class Model:
    """Runs both planners and the leaders' membership steps in a random order."""

    def __init__(self, seed: int, groups: int) -> None:
        self.random = random.Random(seed)
        self.groups = {g: ShardPlacement(group=g, voters=(1, 2, 3)) for g in range(groups)}
        self.configs = dict.fromkeys(self.groups, Config(voters=(1, 2, 3)))
        self.leaders = dict.fromkeys(self.groups, 1)

    def observe(self, nodes: list[Node], leaving: set[int]) -> Observed:
        node_of = {node.node_id: node.main_id for node in nodes}
        return Observed(
            node_of=node_of,
            usable=node_of.keys() - leaving,
            leaving=leaving,
            voters={g: frozenset(config.voters) for g, config in self.configs.items()},
            caught_up={(g, n) for g, config in self.configs.items() for n in config.learners},
        )

    def run(self, nodes: list[Node], leaving: set[int], rounds: int = 1000) -> bool:
        """Return whether nothing is left to do after at most `rounds`."""
        for _ in range(rounds):
            observed, groups = self.observe(nodes, leaving), tuple(self.groups.values())
            planned = plan_groups(_map(*nodes, groups=groups)) or plan(groups, observed)
            self.groups |= {group.group: group for group in planned}
            if not sum(self._step(group, observed) for group in self.groups) and not planned:
                return True
        return False

    def _step(self, group: int, observed: Observed) -> bool:
        up = frozenset(observed.node_of)
        step = next_step(
            me=self.leaders[group],
            config=self.configs[group],
            wanted=self.groups[group],
            caught_up=up,
            up=up,
            parents=observed.node_of,
        )
        if step is None or self.random.random() < 0.3:
            return step is not None
        if step.transfer:
            self.leaders[group] = step.transfer
        else:
            assert len({observed.node_of[v] for v in step.voters}) == len(step.voters) >= 3
            self.configs[group] = Config(voters=step.voters, learners=step.learners)
        assert self.leaders[group] in self.configs[group].voters
        return True


@pytest.mark.parametrize("seed", range(5))
def test_added_processes_and_nodes_take_an_equal_share_and_give_it_back(seed):
    model = Model(seed, groups=24)
    for nodes in (machines(3, 2), machines(3, 4), machines(6, 4)):
        children = {node.node_id for node in nodes if node.parent}
        model.run(nodes, set(), rounds=seed + 3)  # the operator reverses it halfway
        model.run(nodes, children, rounds=seed)
        assert model.run(nodes, set())
        assert Counter(model.leaders.values()) == {n.node_id: 24 // len(nodes) for n in nodes}
        replicas = Counter(v for config in model.configs.values() for v in config.voters)
        assert max(replicas.values()) - min(replicas.values()) <= 1
        assert children.isdisjoint(model.configs[0].voters)
    assert model.run(nodes, children)
    assert Counter(model.leaders.values()) == dict.fromkeys(range(1, 7), 4)
    assert all(children.isdisjoint(c.voters + c.learners) for c in model.configs.values())


def test_a_target_votes_only_when_it_has_caught_up_and_is_dropped_when_it_fails():
    observed = Model(0, groups=2).observe(machines(3, 2), set())
    before, after = (ShardPlacement(group=1, voters=(n, 2, 3)) for n in (1, 12))
    moving = replace(before, learners=(12,))
    assert plan([moving], observed) == []
    assert plan([moving], changed(observed, caught_up={(1, 12)})) == [after]
    failed = changed(observed, usable={1, 2, 3})
    assert plan([moving], failed) == plan([after], failed) == [before]


@pytest.mark.parametrize(("count", "expected"), [(3, []), (4, [1, 12, 13])])
def test_a_dead_node_is_replaced_only_if_three_machines_remain(count, expected):
    nodes = {
        n.node_id: replace(n, state=NodeState.DOWN) if n.main_id == 1 else n
        for n in machines(count, 3)
    }
    detector = Detector()
    detector.configure(grace_s=5, share_max=0.34)
    for now in range(10):
        for node in nodes.values():
            if node.main_id != 1:
                detector.beat(now, root.Heartbeat(node_id=node.node_id, epoch=1, started_ms=1))
        stored = [NodeRecord(node=node, resting=NodeState.IN) for node in nodes.values()]
        for change in detector.poll(now, stored, 1):
            nodes[change.node_id] = replace(nodes[change.node_id], state=change.new)
    assert [n.node_id for n in nodes.values() if n.state == NodeState.OUT] == expected


def test_an_upgrade_wave_includes_the_processes_of_its_machine():
    groups = (ShardPlacement(group=1, voters=(12, 22, 32)),)
    nodes = [replace(node, domain=f"rack/{node.domain}") for node in machines(3, 2)]
    reports = {f"n{n}": Report(version="1.0.0", nodes=(n,)) for n in (1, 2, 3)}
    spec = Spec(version="2.0.0", source="/", soak_s=1, wave_soak_s=1, timeout_s=1, max_slowdown=2)
    waves = plan_waves(spec, _map(*nodes, placement=(), groups=groups), reports, leader=1)
    assert sorted(wave.nodes for wave in waves) == [(1, 12), (2, 22), (3, 32)]


def test_stored_bytes():
    main, process = machines(1, 2)
    tail = b"\xa4meta\xa1h\x01\xa2d1\xa2in\xcb?\xf0\0\0\0\0\0\0\0"
    assert levels.pack(main) == b"\x99\x01\xa2n1" + tail
    assert levels.pack(process) == b"\x9a\x0c\xa4n1/2" + tail + b"\x01"
    command = commands.SetProcesses(node_id=1, count=2, first_port=3, now_ms=4)
    assert commands.encode(command) == b"\x01\x95\xa9processes\x01\x02\x03\x04"


class Root(Cluster):
    """A root group at the newest level, with node m1 and two shards."""

    async def start(self):
        await self.make()
        self.processes = ProcessPlacer(self.replica, self.view, self.detector, self.calls)

    async def set(self, count, node="m1", **fields):
        jobs = Jobs(node="m1", replica=self.replica, clock=self.clock, busy=bool)
        handler = NodeCommands(self.replica, None, None, jobs, None, None, dict).table[
            admin.NodeProcesses
        ]
        return (await handler(admin.NodeProcesses(node=node, count=count, **fields), "")).processes

    async def report(self, node_id, voters, age=0, sender=("meta", "m1")):
        """Send a heartbeat with the voters of some groups, and run the placer."""
        loads = tuple(
            root.GroupLoad(
                group=g, role="", term=1, leader=1, applied=1, committed=1, last=1, voters=v
            )
            for g, v in voters.items()
        )
        beat = root.Heartbeat(
            node_id=node_id, epoch=self.view.epoch - age, started_ms=1, groups=loads
        )
        await self.call("root.heartbeat", beat, peer(*sender))
        await self.processes.poll()


def run(main):
    trio.run(main, clock=trio.testing.MockClock())


def test_the_command_assigns_ports_and_refuses_what_cannot_work(tmp_path):
    async def main():
        cluster = Root(tmp_path / "m1")
        await cluster.start()
        await cluster.add_storage("s1")  # at port 7100
        assert await cluster.set(2) == {"m1": "127.0.0.1:7001", "m1/2": "127.0.0.1:7002"}
        for message, arguments in {
            "use 1 to 16": {"count": 0},
            "use at most 3": {"count": 4},
            "is a storage node": {"count": 2, "node": "s1"},
            "is a process of metadata node m1": {"count": 2, "node": "m1/2"},
            "cannot use port 80": {"count": 3, "first_port": 80},
            "gets no new process": {"count": 2, "first_port": 8000},
        }.items():
            with pytest.raises(Refused, match=message):
                await cluster.set(**arguments)
        assert (await cluster.set(3, first_port=7100))["m1/3"] == "127.0.0.1:7101"
        assert cluster.view.meta_nodes() == [1]
        await cluster.admin("node_set", node="m1", domain="rack/m1")
        assert {n.domain for n in cluster.view.map.nodes if n.main_id == 1} == {"rack/m1"}
        cluster.host.groups[0].level = 4
        with pytest.raises(Refused, match="requires feature level 5"):
            await cluster.set(1)

    run(main)


def test_a_process_and_its_directory_stay_until_no_group_can_need_it(tmp_path):
    async def main():
        cluster = Root(tmp_path / "m1")
        await cluster.start()
        earlier = cluster.view.map
        await cluster.set(2)
        node_directory = ProcessDirectory(cluster.node_directory.path, 2)
        node_directory.create(cluster.view.map)
        await cluster.set(1)
        for voters, age in (((1, 2), 0), ((), 0), ((1,), 1)):
            await cluster.report(1, {0: (1,), 1: (1,), 2: voters}, age)
            assert not _delete(node_directory, cluster.view.map)
        assert not _delete(node_directory, earlier)
        await cluster.report(1, {0: (1,), 1: (1,), 2: (1,)})
        assert _delete(node_directory, cluster.view.map)
        assert not node_directory.path.exists()

    run(main)


def test_a_storage_nodes_report_removes_no_process(tmp_path):
    async def main():
        cluster = Root(tmp_path / "m1")
        await cluster.start()
        await cluster.set(2)
        await cluster.add_storage("s1")
        await cluster.set(1)
        settled = dict.fromkeys(range(3), (1,))
        await cluster.report(1, {})
        await cluster.report(3, settled, sender=("storage", "s1"))
        assert cluster.view.node(2) is not None
        await cluster.report(1, settled)
        assert cluster.view.node(2) is None

    run(main)


def test_an_abandoned_replica_is_discarded_although_a_restart_has_raised_its_term(tmp_path):
    async def main():
        cluster = Root(tmp_path / "m1")
        await cluster.start()
        await cluster.set(2)
        await cluster.set(1)
        cluster.processes._calls = calls = AsyncMock()
        abandoned = root.GroupLoad(
            group=2, role="doubtful", term=50, leader=None, applied=0, committed=0, last=0
        )
        beat = root.Heartbeat(
            node_id=2, epoch=cluster.view.epoch, started_ms=1, groups=(abandoned,)
        )
        await cluster.call("root.heartbeat", beat, peer("meta", "m1"))
        await cluster.report(1, {2: (1,)})
        ((node, _, request),) = [call.args for call in calls.call.await_args_list]
        assert (node, request.group) == (2, 2)

    run(main)


def test_recovery_does_not_skip_a_process_that_lost_its_map(tmp_path):
    async def main():
        cluster = Root(tmp_path / "m1")
        await cluster.start()
        (ProcessDirectory(cluster.node_directory.path, 2).path / "wal").mkdir(parents=True)
        with (
            pytest.raises(Refused, match="a log but no map"),
            open_survivor(cluster.node_directory),
        ):
            pass

    run(main)


def test_a_replica_that_missed_its_removal_is_discarded(tmp_path):
    async def main():
        cluster, host = Root(tmp_path / "m1"), FakeHost(2)
        await cluster.start()
        await cluster.set(2)
        host.create(1, ())
        members = Members(node_id=2, host=host, view=cluster.view, worker=cluster.worker)
        cluster.calls.handlers[2] = {"raft.discard": members.on_discard}
        await cluster.report(2, {1: ()})
        for voters, kept in (((1, 2), True), ((1,), False)):
            await cluster.report(1, {1: voters})
            await members._remove_left()
            assert bool(host.groups) == kept

    run(main)
