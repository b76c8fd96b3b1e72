"""Maintenance: which members it covers, when it is refused, and what it postpones."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.api.root import GroupLoad, Heartbeat, NodeStatus
from cfs.core.errors import CfsError, Malformed, NotFound, Refused, Unavailable
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.maintenance.machines import find_machine
from cfs.fs.root.cluster.maintenance.service import DURATION_S_MAX, Maintenance
from cfs.fs.root.cluster.maintenance.windows import Windows
from cfs.fs.root.runtime.vault import Vault
from tests.unit.fs.root.fakes import SeededEntropy
from tests.unit.fs.root.test_detector import Watch, _record
from tests.unit.fs.root.test_tables import SlowReplica, run

HOUR_S = 3600


def node(number, name, host, *, role=Role.STORAGE, state=NodeState.IN, parent=0):
    return Node(
        node_id=number,
        name=name,
        role=role,
        host=host,
        port=number,
        domain=name.partition("-")[0],
        state=state,
        parent=parent,
    )


class Site(SlowReplica):
    """A root leader. Machines a to c have metadata nodes, and each machine has a storage node."""

    def __init__(self, profile):
        super().__init__(level=levels.newest())
        self.profile, self.down, self.roles, self.events = profile, set(), {}, []
        self.leap_ms = 0
        self.windows = Windows(self, Vault(bytes(32), SeededEntropy()))
        status = SimpleNamespace(nodes=self.statuses, map=None)
        self.status = status
        self.feature = Maintenance(
            self, self.windows, status, gateways=lambda: ((), ()), upgrading=lambda: None
        ).feature

    def members(self):
        names = [*"abc", *(f"{machine}-disk" for machine in "abcdef"[: self.profile.total])]
        return [
            node(
                number,
                name,
                f"{name[0]}.example",
                role=Role.STORAGE if "-" in name else Role.META,
                state=NodeState.DOWN if name in self.down else NodeState.IN,
            )
            for number, name in enumerate(names, 1)
        ]

    def nodes(self):
        return [NodeRecord(node=member, resting=NodeState.IN) for member in self.members()]

    def statuses(self):
        def beat(member):
            if (role := self.roles.get(member.name, "follower")) is None:
                return None
            load = GroupLoad(group=0, role=role, term=1, leader=1, applied=1, committed=1, last=1)
            groups = (load,) if member.role == Role.META else ()
            return Heartbeat(node_id=member.node_id, epoch=1, started_ms=0, groups=groups)

        return [
            NodeStatus(
                node_id=member.node_id,
                name=member.name,
                role=member.role,
                address="",
                state=member.state,
                seen_ms_ago=0,
                heartbeat=beat(member),
            )
            for member in self.members()
        ]

    def now_ms(self):
        return 10**12 + int(1000 * trio.current_time()) + self.leap_ms

    async def note(self, event):
        self.events.append(event.text)

    async def ask(self, request):
        members = self.members()
        self.status.map = ClusterMap(
            epoch=1,
            cluster_id=b"",
            name="c",
            site=0,
            shard_count=1,
            profile=self.profile,
            key_version=1,
            nodes=tuple(members),
            groups=(ShardPlacement(group=0, voters=(1, 2, 3)),),
            placement=(tuple(n.node_id for n in members if n.role == Role.STORAGE),),
        )
        return await self.feature.commands[type(request)](request, "ann")

    async def start(self, name, duration_s=HOUR_S):
        return await self.ask(admin.MaintenanceStart(node=name, duration_s=duration_s))


def test_a_machine_is_found_by_names_and_addresses():
    nodes = [
        node(1, "c", "c.example", role=Role.META),
        node(2, "c-disk", "10.0.0.3"),
        node(3, "extra", "10.0.0.3"),
        node(4, "c/2", "c.example", role=Role.META, parent=1),
        node(5, "d-disk", "d.example"),
        node(6, "one", "127.0.0.1"),
        node(7, "two", "127.0.0.1"),
    ]

    def members(name):
        machine = find_machine(name, nodes, ["c-gateway", "nfs1"])
        return [member.name for member in machine.nodes], machine.gateways

    for name in ("c", "c-disk", "c-gateway"):
        assert members(name) == (["c", "c-disk", "extra"], ("c-gateway", "extra-gateway"))
    assert members("d") == (["d-disk"], ("d-gateway",))
    assert members("one")[0] == ["one"]
    assert members("nfs1") == ([], ("nfs1", "nfs1-gateway"))
    with pytest.raises(NotFound):
        members("e")


@pytest.mark.parametrize(
    ("profile", "earlier", "down", "roles", "name", "refusal"),
    [
        ((2, 1), "", "", {}, "a", ""),
        ((2, 1), "a", "a a-disk", {}, "a-disk", ""),
        ((2, 1), "a", "", {}, "b", "no quorum: wait until a, a-disk can serve"),
        ((2, 1), "", "b-disk", {}, "a", "data would be unreadable: wait until b-disk"),
        ((2, 1), "", "", {"b": "learner"}, "a", "no quorum"),
        ((2, 1), "", "", {"b": "doubtful"}, "a", "no quorum"),
        ((1, 1), "", "", {}, "a", "too few storage nodes"),
        ((4, 2), "a", "", {}, "d", ""),
        ((4, 2), "a", "e-disk", {}, "d", "data would be unreadable"),
    ],
)
def test_it_is_refused_if_the_cluster_could_not_serve(profile, earlier, down, roles, name, refusal):
    async def story():
        site = Site(Profile(*profile))
        for other in earlier:
            await site.start(other)
        site.down, site.roles = set(down.split()), roles
        if refusal:
            with pytest.raises(Refused, match=refusal):
                await site.start(name)
        else:
            await site.start(name)
        expected = {*earlier} if refusal else {*earlier, name[0]}
        assert sorted(window.machine for window in site.windows.open()) == sorted(expected)

    run(story)


def test_of_two_simultaneous_requests_one_is_refused():
    async def story():
        site, errors = Site(Profile(2, 1)), []

        async def request(name):
            try:
                await site.start(name)
            except CfsError as error:
                errors.append(type(error))

        async with trio.open_nursery() as nursery:
            for name in "ab":
                nursery.start_soon(request, name)
        assert (errors, len(site.windows.open())) == ([Refused], 1)

    run(story)


def test_a_new_leader_and_an_endless_window_are_turned_away():
    async def story():
        site = Site(Profile(2, 1))
        for duration_s in (0, DURATION_S_MAX + 1):
            with pytest.raises(Malformed, match="cfs node drain"):
                await site.start("a", duration_s)
        site.roles = {"b-disk": None}
        with pytest.raises(Unavailable):
            await site.start("a")

    run(story)


@pytest.mark.parametrize("end", ["time", "command", "clock set back"])
def test_a_window_ends(end):
    async def story():
        site = Site(Profile(2, 1))
        await site.start("a", 60)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(site.feature.workers[0].run)
            await trio.sleep(30)
            assert site.windows.nodes() == {1, 4}
            assert site.windows.gateways() == {"a-gateway"}
            assert len(list(site.feature.troubles())) == 1
            if end == "command":
                assert (await site.ask(admin.MaintenanceEnd(node="a-disk"))).changed
            site.leap_ms = -(10**9) if end == "clock set back" else 0
            await trio.sleep(40 if end == "time" else 10)
            nursery.cancel_scope.cancel()
        assert (site.windows.nodes(), site.windows.stored.get()) == (frozenset(), [])
        assert site.events[1:] == ["the maintenance of a has ended"]
        assert not (await site.ask(admin.MaintenanceEnd(node="a"))).changed

    run(story)


def test_only_the_machine_in_maintenance_is_spared_a_rebuild():
    watch = Watch(*map(_record, range(1, 6)))
    watch.detector.in_maintenance = frozenset({1})
    watch.run(700, 3, 4, 5)  # two of five would otherwise look like a network fault
    assert [watch.states()[number] for number in (1, 2)] == ["down", "out"]
    watch.detector.in_maintenance = frozenset()
    watch.run(1, 3, 4, 5)
    assert watch.states()[1] == "out"
