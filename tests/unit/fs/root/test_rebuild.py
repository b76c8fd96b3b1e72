"""Runs the real repair and drain jobs against simulated storage nodes, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest
import trio

from bench.synthetic import Stores
from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import NodeState, Profile
from cfs.core.api.methods import InternalReply
from cfs.core.api.store import StoreStat
from cfs.core.errors import Refused, Unavailable
from cfs.core.meta.referenced import ReferencedPage
from cfs.core.root import commands
from cfs.core.root.rates import Rate
from cfs.core.root.records import JobRecord, JobState
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.settings import SettingCommands
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.jobs.pace import ClusterPace
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.storage.checks.inventory import Inventory
from cfs.fs.root.storage.node_commands import NodeCommands
from cfs.fs.root.storage.placement import listing
from cfs.fs.root.storage.placement.batches import BATCH_GROUPS, next_batch, targets_for
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.placement.redundancy import Redundancy
from cfs.fs.root.storage.placement.throttle import READERS_MAX, Throttle
from cfs.net.system import SystemClock
from tests.unit.fs.root.fakes import InlineThreads
from tests.unit.fs.root.test_service import run

MIB = 1 << 20
NODE_RATE = 50 * MIB
FIRST = 2
"""The id of the first storage node. Node N is named sN."""


class Rig:
    """The placement jobs of a root leader whose first storage node holds a given amount of data."""

    def __init__(self, cluster):
        self.cluster, self.replica = cluster, cluster.replica
        self.replica.now_ms = lambda: 1 + int(1000 * trio.current_time())
        self.node_rate = NODE_RATE
        self.stores = Stores(cluster.view.map.profile)
        self.fragments = Fragments(
            view=cluster.view,
            calls=cluster.calls,
            unreferred=self._unreferred,
            throttle=Throttle(lambda: self.node_rate, cluster.detector.clients_queue_at),
        )
        census = Census(self.replica, cluster.view, cluster.detector)
        census.hear_from = AsyncMock()  # these nodes send no further heartbeats
        inventory = Inventory(
            replica=self.replica,
            view=cluster.view,
            census=census,
            fragments=self.fragments,
            shards=self,
            sweep=None,
        )
        parts = {
            "replica": self.replica,
            "mover": Mover(replica=self.replica, fragments=self.fragments, judge=inventory),
            "detector": cluster.detector,
            "threads": InlineThreads(),
        }
        self.mover, plans = parts["mover"], Plans(**parts)
        self.jobs = Redundancy(
            **parts, fragments=self.fragments, plans=plans, store_of=None, balance_disks=AsyncMock()
        )
        self.commands = NodeCommands(self.replica, self.jobs, plans, None, census, None, dict).table
        self.commands = {**self.commands, **SettingCommands(self.replica).table}

    async def _unreferred(self, _segments):
        return []

    async def call(self, _group, _method, _request, *, timeout_s):
        """Answer as a shard whose references are not simulated."""
        del timeout_s
        page = ReferencedPage(segments={}, keys_read=0, resume=b"")
        return InternalReply(result=msgspec.msgpack.encode(page))

    @property
    def placement(self):
        return self.cluster.view.map.placement

    async def fill(self, nodes, segments):
        stat = StoreStat(stored=segments * self.stores.fragment_bytes)
        for node in range(FIRST, FIRST + nodes):
            assert await self.cluster.add_storage(f"s{node}") == node
            await self.cluster.beat(node, f"s{node}", store=stat)
            self.cluster.calls.handlers[node] = self.stores.add(node).handlers
        await self.cluster.settle()
        await self.replica.propose(commands.IssueSessions())
        self.stores.write(self.placement, FIRST, segments)
        return self

    async def stop(self, node):
        del self.cluster.calls.handlers[node]
        change = commands.StateChange(node, NodeState.IN, NodeState.DOWN, False)
        await self.replica.propose(commands.SetStates(changes=(change,)))

    async def out(self, node):
        await self.commands[admin.NodeOut](admin.NodeOut(node=f"s{node}"), "admin")

    async def lose(self, node):
        await self.stop(node)
        await self.out(node)

    def job(self, kind, rate, **spec):
        """Return the arguments of a job; a rate of None is the cluster's default for repairs."""
        job = JobRecord(
            number=1,
            kind=kind,
            spec=spec,
            key="",
            state=JobState.RUNNING,
            started_by="",
            started_ms=0,
            updated_ms=0,
        )
        limit = self.jobs.kinds[0].rate() if rate is None else Rate(rate)
        return job, JobContext(job, ClusterPace(lambda: limit, lambda: False, lambda _node: False))

    async def run(self, kind, rate=0, **spec):
        """Run a job, check that it leaves every fragment in place, and return its duration."""
        job, context = self.job(kind, rate, **spec)
        began = trio.current_time()
        await getattr(self.jobs, kind)(job, context)
        assert not any(FIRST in members for members in self.placement)
        assert (self.stores.missing(self.placement), context.findings) == (0, 0)
        return trio.current_time() - began


def rebuild(path, nodes, segments, rate=0):
    """Rebuild one node of a cluster with 20 placement groups for each node."""
    result = SimpleNamespace()

    async def scenario(cluster):
        rig = await Rig(cluster).fill(nodes, segments)
        if rate is None:
            rig.node_rate = 0
        await rig.lose(FIRST)
        result.seconds = await rig.run("repair", rate)
        result.received = rig.stores.received
        assert result.received.total() == segments * rig.stores.fragment_bytes

    run(path / str(nodes), scenario, groups=20 * nodes)
    return result


@pytest.mark.acceptance
@pytest.mark.parametrize("rate", [None, 0], ids=["defaults", "node_rate"])
def test_a_rebuild_on_100_nodes_is_ten_times_as_fast_as_on_6(tmp_path, rate):
    small, large = (rebuild(tmp_path, nodes, 51_200, rate).seconds for nodes in (6, 100))
    print(f"100 GiB rebuilt in {small:.0f} s on 6 nodes, in {large:.0f} s on 100")
    assert small >= 10 * large


def test_a_comparison_that_copies_nothing_is_paced(tmp_path, monkeypatch):
    monkeypatch.setattr("cfs.fs.root.storage.placement.fragments.COMPARED_PER_S", 1000)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(3, 5000)
        began = trio.current_time()
        assert not await rig.mover.complete(rig.job("repair", 0)[1], FIRST, [0])
        assert trio.current_time() - began == pytest.approx(3 * 5000 / 1000, rel=0.2)  # virtual

    run(tmp_path, scenario, groups=1)


def test_all_nodes_rebuild_in_parallel_at_their_own_rate(tmp_path):
    result = rebuild(tmp_path, 13, 6000)
    assert len(result.received) == 12
    assert result.seconds == pytest.approx(max(result.received.values()) / NODE_RATE, rel=0.2)


def test_the_rate_of_a_job_limits_all_nodes_together(tmp_path):
    result = rebuild(tmp_path, 13, 1000, rate=60 * MIB)
    assert result.seconds == pytest.approx(2000 / 60, rel=0.05)


@pytest.mark.parametrize("rows", [1, 7])
@pytest.mark.parametrize("kind", ["repair", "drain"])
def test_no_fragment_is_missed_between_windows(tmp_path, monkeypatch, kind, rows):
    monkeypatch.setattr(listing, "MEMBER_ROWS_MAX", rows)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(5, 100)
        if kind == "repair":
            await rig.lose(FIRST)
            await rig.run("repair")
        else:
            await rig.run("drain", node=FIRST)
            assert not rig.stores.nodes[FIRST].fragments

    run(tmp_path, scenario)


def test_windows_are_bounded_and_never_split_a_segment(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "WINDOW_ROWS", 48)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(3, 200)
        for segment in rig.stores.group_of:  # pages can end between two fragments of a segment
            rig.stores.nodes[FIRST].fragments.update((segment, index) for index in range(3, 7))
        seen, after = [], b""
        while after is not None:
            groups, after = await rig.fragments.window(dict(enumerate(rig.placement)), after)
            found = {s: len(c.held) for group in groups.values() for s, c in group.items()}
            assert set(found.values()) == {7}
            assert sum(found.values()) <= 48
            seen += sorted(found)
        assert seen == sorted(rig.stores.group_of)
        assert await rig.fragments.occupied(FIRST, range(8)) == set(range(8))

    run(tmp_path, scenario)


def test_a_drain_ends_although_clients_write_faster_than_it_copies(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "MEMBER_ROWS_MAX", 4)

    async def write(rig):
        while any(FIRST in members for members in rig.placement):
            rig.stores.write(rig.placement, FIRST, 10, rig.replica.now_ms())
            await trio.sleep(1)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(5, 50)
        with trio.fail_after(300):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(write, rig)
                await rig.run("drain", 10 * MIB, node=FIRST)

    run(tmp_path, scenario)


def test_a_second_failure_between_windows_suspends_the_affected_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "MEMBER_ROWS_MAX", 4)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(5, 100)
        other = next(n for m in rig.placement if FIRST in m for n in m if n != FIRST)
        await rig.lose(FIRST)

        async def fail():
            await trio.sleep(5.05)
            await rig.stop(other)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            with pytest.raises(Unavailable, match=f"need s{other}"):
                await rig.run("repair", 10 * MIB)
        cluster.calls.handlers[other] = rig.stores.nodes[other].handlers
        await cluster.admin("node_state", node=other, state="in")
        await rig.run("repair")

    run(tmp_path, scenario)


def test_only_a_failed_and_replaceable_node_can_be_marked_out(tmp_path):
    async def scenario(cluster):
        rig = await Rig(cluster).fill(4, 1)
        with pytest.raises(Refused, match=r"s2 is in, not down.*cfs node drain"):
            await rig.out(2)
        await rig.lose(2)
        await rig.out(2)
        assert cluster.view.node(2).state == NodeState.OUT
        with pytest.raises(Refused, match="2 failure domains are in service and 3 are needed"):
            await rig.lose(3)
        await cluster.beat(2, "s2")
        await cluster.settle()
        assert cluster.view.node(2).state == NodeState.IN

    run(tmp_path, scenario)


def test_a_node_that_died_under_load_does_not_slow_its_own_repair(tmp_path):
    async def scenario(cluster):
        await Rig(cluster).fill(3, 1)
        await cluster.beat(2, "s2", store=StoreStat(queued_bytes=60 * MIB))
        assert [cluster.detector.clients_queue_at(n) for n in (2, 3)] == [True, False]
        for _ in range(8):
            await trio.sleep(0.5)
            await cluster.settle()
        assert not cluster.detector.clients_queue()

    run(tmp_path, scenario)


@pytest.mark.parametrize(
    ("rate", "lost", "width"),
    [(0, {1}, 50), (100 * MIB, {1}, 4), (MIB, {1}, 1), (0, set(), READERS_MAX)],
)
def test_a_batch_has_the_most_urgent_large_groups_that_can_move_at_once(rate, lost, width):
    moves = [(group, 1, 2 + group % 50) for group in range(120)]
    batch, rest = next_batch(moves, {1: 40 << 30}, lost, targets_for(rate, 0), lambda *_: 1)
    assert (batch, rest) == (moves[:width], moves[width:])


@pytest.mark.parametrize(
    ("lost", "room", "width"), [({1}, None, BATCH_GROUPS), ({1}, 10, 4 * 5), (set(), None, 1)]
)
def test_only_a_lost_node_fills_a_batch_and_only_half_of_the_room(lost, room, width):
    moves = [(group, 1, 2 + group % 4) for group in range(500)]
    assert next_batch(moves, {1: 40 << 30}, lost, 1, lambda *_: room)[0] == moves[:width]


@pytest.mark.parametrize("stored", [1 << 20, 400 << 40])
def test_a_large_node_is_rebuilt_with_as_few_index_scans_as_a_small_one(tmp_path, stored):
    async def scenario(cluster):
        rig = await Rig(cluster).fill(4, 200)
        rig.jobs._plans.bytes_per_group = lambda nodes: dict.fromkeys(nodes, stored // 96)
        window = rig.fragments.window = AsyncMock(wraps=rig.fragments.window)
        await rig.lose(FIRST)
        await rig.run("repair", 100 * MIB)
        scans = [call for call in window.call_args_list if not call.args[1]]
        assert len(scans) == 2, "one before the switch, and one after it"

    run(tmp_path, scenario, groups=128)


def test_by_default_twelve_nodes_rebuild_twice_as_fast_as_six(tmp_path):
    assert rebuild(tmp_path, 13, 2000, None).seconds == pytest.approx(4000 / 200, rel=0.1)


@pytest.mark.old_level
def test_only_rates_that_no_administrator_has_set_grow_with_the_cluster(tmp_path):
    async def scenario(cluster):
        rig = await Rig(cluster).fill(12, 0)

        async def scaled(request):
            return (await rig.commands[type(request)](request, "admin")).scaled

        assert await scaled(admin.SettingSet(name="quiet_rate", value=MIB)) == {}
        with pytest.raises(Refused, match="level 5"):
            await scaled(admin.SettingAuto(name="quiet_rate"))
        await cluster.raise_level()
        both = {"repair_rate": 200 * MIB, "move_rate": 100 * MIB}
        assert await scaled(admin.SettingsGet()) == both
        for value in (0, 100 * MIB, 300 * MIB):
            assert "repair_rate" not in await scaled(
                admin.SettingSet(name="repair_rate", value=value)
            )
            assert rig.jobs.kinds[0].rate() == Rate(value)
        assert await scaled(admin.SettingAuto(name="repair_rate")) == both
        with pytest.raises(Refused, match="grace_s cannot be auto"):
            await scaled(admin.SettingAuto(name="grace_s"))

        jobs = Jobs(node="m1", replica=rig.replica, clock=SystemClock())
        jobs.register(rig.jobs.kinds[0])
        number = await jobs.start("repair", {}, started_by="admin")
        job = await jobs.control(number, state="paused")
        assert (job.rate, job.node_rate) == (200 * MIB, 100 * MIB)
        job = await jobs.control(number, rate=900 * MIB)
        assert (job.rate, job.node_rate) == (900 * MIB, 0)

    run(tmp_path, scenario, level=levels.DISTRIBUTED_JOBS - 1)


@pytest.mark.parametrize(("per_node", "seconds"), [(10, {1: 10, 2: 1}), (0, {1: 5, 2: 5})])
def test_with_a_limit_for_each_node_only_the_busy_node_slows_down(tmp_path, per_node, seconds):
    async def scenario(_cluster):
        for node, expected in seconds.items():
            pace = ClusterPace(
                lambda: Rate(20 * MIB, per_node * MIB), lambda: True, lambda n: n == 1
            )
            began = trio.current_time()
            for _ in range(11):
                await pace.spend_at(node, MIB)
                await pace.spend(MIB)
            assert trio.current_time() - began == pytest.approx(expected, rel=0.1)

    run(tmp_path, scenario)


def test_a_slow_drain_yields_to_a_repair_and_keeps_what_it_has_copied(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "MEMBER_ROWS_MAX", 2)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(9, 20)
        drained = FIRST + 1
        rig.stores.write(rig.placement, drained, 200)

        async def drain():
            with pytest.raises(Unavailable, match="more endangered"):
                await rig.jobs.drain(*rig.job("drain", MIB, node=drained))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(drain)
            await trio.sleep(5)
            await rig.lose(FIRST)
            assert await rig.run("repair") < 100, "the drain alone takes 400 s"
        await rig.run("drain", node=drained)
        assert not rig.stores.nodes[drained].fragments

    run(tmp_path, scenario, groups=32)


def test_after_a_second_failure_the_groups_that_lost_both_nodes_go_first(tmp_path, monkeypatch):
    monkeypatch.setattr(listing, "MEMBER_ROWS_MAX", 2)

    async def scenario(cluster):
        rig = await Rig(cluster).fill(8, 0)
        rig.stores.profile = Profile(1, 2)
        rig.stores.write(rig.placement, FIRST, 200)
        lost = {FIRST, next(n for m in rig.placement if FIRST in m for n in m if n != FIRST)}
        both = {g for g, members in enumerate(rig.placement) if lost.issubset(members)}
        switched = []
        cluster.view.watch(lambda m: switched.extend(x.group for x in m.moves if x.switched))
        await rig.lose(FIRST)

        async def fail():
            await trio.sleep(1.05)
            await rig.lose(max(lost))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail)
            with pytest.raises(Unavailable, match="more endangered"):
                await rig.run("repair", 10 * MIB)
        await rig.jobs.repair(*rig.job("repair", 10 * MIB))
        assert set(switched[: len(both)]) == both < set(switched)
        assert all(map(lost.isdisjoint, rig.placement))

    run(tmp_path, scenario, groups=32)
