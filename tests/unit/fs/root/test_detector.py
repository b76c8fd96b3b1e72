"""Failure detection: timeouts, returning nodes, the grace period and its safeguards."""

from __future__ import annotations

from contextvars import copy_context
from typing import Any

from msgspec.structs import replace

from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.root import Heartbeat
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.root.commands import StateChange
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.health.detector import Detector
from cfs.net.activity import Activity


def _record(
    node_id: int,
    state: NodeState = NodeState.IN,
    role: Role = Role.STORAGE,
    resting: NodeState | None = None,
) -> NodeRecord:
    node = Node(
        node_id=node_id,
        name=f"n{node_id}",
        role=role,
        host="h",
        port=1,
        domain=f"d{node_id}",
        state=state,
    )
    return NodeRecord(node=node, resting=resting or NodeState.IN)


class Watch:
    def __init__(self, *records: NodeRecord, needed: int = 3) -> None:
        self.detector = Detector()
        self.records = {r.node.node_id: r for r in records}
        self.now = 100.0
        self.needed = needed
        self.detector.begin(self.now)

    def beat(self, *nodes: int) -> None:
        for node in nodes:
            self.detector.beat(self.now, Heartbeat(node_id=node, epoch=1, started_ms=0))

    def run(self, seconds: float, *beating: int) -> list[StateChange]:
        """Poll the failure detector twice a second and apply its node state changes."""
        changes: list[StateChange] = []
        for _ in range(int(seconds * 2)):
            self.now += 0.5
            self.beat(*beating)
            for change in self.detector.poll(self.now, list(self.records.values()), self.needed):
                old = self.records[change.node_id]
                assert old.node.state == change.old
                self.records[change.node_id] = _record(
                    change.node_id,
                    NodeState(change.new),
                    old.node.role,
                    NodeState(change.new) if change.settled else old.resting,
                )
                changes.append(change)
        return changes

    def states(self) -> dict[int, str]:
        return {n: r.node.state.value for n, r in self.records.items()}


def test_joining_becomes_in_with_its_first_beat() -> None:
    watch = Watch(_record(1, NodeState.JOINING, resting=NodeState.JOINING))
    assert watch.run(2) == []
    assert [c.new for c in watch.run(1, 1)] == ["in"]


def test_silence_means_down_and_a_beat_means_back() -> None:
    watch = Watch(_record(1), _record(2))
    assert watch.run(2.5, 1) == []
    changes = watch.run(1, 1)
    assert [(c.node_id, c.new, c.settled) for c in changes] == [(2, "down", False)]
    assert [(c.node_id, c.new) for c in watch.run(0.5, 1, 2)] == [(2, "in")]


def test_a_draining_node_returns_draining() -> None:
    watch = Watch(_record(1, NodeState.DRAINING, resting=NodeState.DRAINING))
    watch.run(4)
    assert watch.states() == {1: "down"}
    watch.run(1, 1)
    assert watch.states() == {1: "draining"}


def test_a_new_leader_waits_a_full_timeout() -> None:
    watch = Watch(_record(1), _record(2))
    watch.run(30, 1, 2)
    watch.detector.begin(watch.now)
    assert watch.run(2.5) == []


def test_a_leader_stall_does_not_count_against_nodes() -> None:
    watch = Watch(_record(1), _record(2))
    watch.run(5, 1, 2)
    watch.now += 60
    assert watch.run(2) == []
    assert watch.run(2.5, 1, 2) == []


def test_out_only_after_the_grace_when_enough_domains_are_left() -> None:
    watch = Watch(*(_record(n) for n in (1, 2, 3, 4)))
    watch.run(600, 1, 2, 3)
    assert watch.states()[4] == "down"
    watch.run(10, 1, 2, 3)
    assert watch.states()[4] == "out"
    watch.run(1, 1, 2, 3, 4)
    assert watch.states()[4] == "in"


def test_never_out_below_the_domains_the_profile_needs() -> None:
    watch = Watch(*(_record(n) for n in (1, 2, 3)))
    watch.run(700, 1, 2)
    assert watch.states()[3] == "down"


def test_many_simultaneous_failures_are_treated_as_a_network_fault() -> None:
    watch = Watch(*(_record(n) for n in range(1, 9)))
    watch.run(700, 1, 2, 3, 4, 5)
    assert list(watch.states().values()).count("down") == 3
    assert "out" not in watch.states().values()


def test_no_metadata_node_is_marked_out_if_fewer_than_three_would_remain() -> None:
    metas = [_record(n, role=Role.META) for n in (1, 2, 3)]
    watch = Watch(*metas)
    watch.run(700, 1, 2)
    assert watch.states()[3] == "down"


def test_a_node_that_an_operator_marked_out_stays_out() -> None:
    watch = Watch(_record(1, NodeState.OUT, resting=NodeState.OUT))
    assert watch.run(2, 1) == []


def test_only_a_heartbeat_with_news_wakes_the_workers() -> None:
    disk = DiskStat(name="d", disk_id=b"d", device="", size=1 << 40, free=10**11, reserve=0)

    def is_news(**changes: Any) -> bool:
        detector, activity = Detector(), Activity()
        activity.adopt()
        old = Heartbeat(node_id=1, epoch=1, started_ms=0, store=StoreStat(disks=(disk,)))
        detector.beat(0.0, old)
        before = activity.count
        detector.beat(1.0, replace(old, **changes))
        return activity.count > before

    def with_disk(**changes: Any) -> bool:
        store = StoreStat(disks=(replace(disk, **changes),), scrub_bytes=5)
        return copy_context().run(is_news, store=store)

    assert not copy_context().run(is_news, now_ms=5, rss_anon=5, counters={"calls": 5})
    assert copy_context().run(is_news, started_ms=5)
    assert copy_context().run(is_news, unreached={2: "no route"})
    assert not with_disk(free=10**11 - 4096), "another program uses the file system"
    assert with_disk(free=10**10)
    assert with_disk(usable=False)
    assert with_disk(slow_ms=2000)
