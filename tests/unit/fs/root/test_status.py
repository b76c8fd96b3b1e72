"""Tests the cluster status in every state that lowers redundancy, reachability or safety.

Each test also runs `cfs explain` on a file with a segment in every placement group. The redundancy
that the status derives from the map and heartbeats must equal that of the actual fragments.
"""

from __future__ import annotations

import stat
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import admin, meta, root
from cfs.core.api.admin import Explained
from cfs.core.api.cluster import Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.api.root import GroupLoad, Heartbeat
from cfs.core.api.scrub import Finding
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import Refused, Unavailable
from cfs.core.ids import SegmentId
from cfs.core.place import planner
from cfs.core.place.group import placement_group_of
from cfs.core.root import commands, findings, records
from cfs.core.root.map import read_map
from cfs.core.root.nodes import mark_unverified
from cfs.core.root.records import (
    CertificateRecord,
    ClusterRecord,
    JobRecord,
    JobState,
    NodeRecord,
    PlacementRecord,
    ScheduleRecord,
    TrashRecord,
)
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.cluster.rollout.service import Rollouts
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from cfs.fs.root.reports.explain import Explainer
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.tier import kinds
from tests.unit.fs.root.fakes import NOW_NS, FakeHost

METAS = {1: "m1", 2: "m2", 3: "m3"}
STORES = {n: f"s{n - 10}" for n in range(11, 17)}
GROUPS = 24
SHARDS = 2
NOW_MS = NOW_NS // 1_000_000
DAY_MS = 86_400_000


def disk(name: str, *, free: int = 900, usable: bool = True) -> DiskStat:
    return DiskStat(
        name=name,
        disk_id=name.encode(),
        device=name,
        size=1100,
        free=free,
        reserve=100,
        usable=usable,
    )


class World:
    """Three metadata and six storage nodes, healthy until a test injects a fault."""

    def __init__(self, profile: Profile) -> None:
        self.host = FakeHost(1)
        self.kv = self.host.create(0, (1,)).state
        records.bump(self.kv, level=levels.newest())
        self.host.groups[0].level = levels.newest()
        self.now = 100.0
        self.empty: set[int] = set()
        self.cut: set[int] = set()
        self.silent_shards: set[int] = set()
        self.losses: dict[str, meta.LossReport] = {}
        self.workers: list[WorkerStatus] = []
        self.troubles: list[Problem] = []
        self.outgrown: dict[tuple[str, str], str] = {}
        names = {**METAS, **STORES}
        cluster = ClusterRecord(
            cluster_id=b"c",
            name="test",
            site=1,
            shard_count=SHARDS,
            placement_count=GROUPS,
            profile=profile,
            ca_bundle=b"",
            created_ms=1,
        )
        self.kv.put(records.CLUSTER_KEY, records.encode(cluster))
        for number, name in names.items():
            node = Node(
                node_id=number,
                name=name,
                role=Role.META if number in METAS else Role.STORAGE,
                host=f"h{number}",
                port=7,
                domain=name,
                state=NodeState.IN,
                serial=number,
            )
            disks = () if number in METAS else (name.encode(),)
            records.put_node(self.kv, NodeRecord(node=node, resting=NodeState.IN, disks=disks))
            self.certificate(number, expires_ms=NOW_MS + 20 * DAY_MS)
        for group in range(SHARDS + 1):
            records.put_group(self.kv, ShardPlacement(group=group, voters=tuple(METAS)))
        targets = [planner.Target(node_id=n, domain=names[n], weight=1.0) for n in STORES]
        for number, members in enumerate(planner.fresh(targets, GROUPS, profile.total)):
            records.put_list(self.kv, number, PlacementRecord(members=members))
        self.beats = {
            n: Heartbeat(
                node_id=n,
                epoch=1,
                started_ms=1,
                version="1",
                groups=self.loads("leader" if n == 1 else "follower") if n in METAS else (),
                store=None if n in METAS else StoreStat(disks=(disk(names[n]),)),
            )
            for n in names
        }

    @staticmethod
    def loads(role: str, **overrides: int) -> tuple[GroupLoad, ...]:
        values = {"term": 1, "leader": 1, "applied": 9, "committed": 9, "last": 9, **overrides}
        return tuple(GroupLoad(group=g, role=role, **values) for g in range(SHARDS + 1))

    # --- faults

    def certificate(self, number: int, *, expires_ms: int) -> None:
        records.put_certificate(
            self.kv,
            CertificateRecord(
                serial=number, role="", name="", node_id=number, expires_ms=expires_ms
            ),
        )

    def change(self, number: int, **fields: Any) -> None:
        record = records.get(self.kv, NodeRecord, records.number_key(records.NODE_PREFIX, number))
        assert record is not None
        node = msgspec.structs.replace(record.node, **fields)
        records.put_node(self.kv, msgspec.structs.replace(record, node=node))

    def lose(self, *numbers: int, state: NodeState = NodeState.DOWN) -> None:
        for number in numbers:
            self.change(number, state=state)
            del self.beats[number]
            self.cut.add(number)

    def report(self, number: int, **fields: Any) -> None:
        self.beats[number] = msgspec.structs.replace(self.beats[number], **fields)

    def store(self, number: int, **fields: Any) -> None:
        values = self.beats[number].store
        assert values is not None
        self.report(number, store=msgspec.structs.replace(values, **fields))

    def job(self, kind: str, state: JobState) -> None:
        record = JobRecord(
            number=4,
            kind=kind,
            spec={},
            key="",
            state=state,
            started_by="cluster",
            started_ms=1,
            updated_ms=1,
            last_error="why",
        )
        self.kv.put(records.long_key(records.JOB_PREFIX, 4), records.encode(record))

    def fail(self, worker: str) -> None:
        self.workers.append(WorkerStatus(name=worker, node="m1", state="idle", last_error="why"))

    # --- queries

    async def call(
        self, node: int, method: str, request: Any, payload: Any = b"", *, timeout_s: float
    ) -> tuple[Any, Any]:
        """Fake a storage node's fragment listing: all fragments, none, or a connection error."""
        del payload, timeout_s
        assert method == "store.list"
        if node in self.cut:
            raise Unavailable("gone")
        segment = (int.from_bytes(request.after, "big") + 1).to_bytes(16, "big")
        members = self.view.map.placement[placement_group_of(SegmentId(segment), GROUPS)]
        held = [members.index(node)] if node in members and node not in self.empty else []
        return SimpleNamespace(
            fragments=[SimpleNamespace(segment=segment, tiered=False, index=i) for i in held]
        ), b""

    def segments(self) -> list[bytes]:
        """Return one segment of every placement group."""
        result: dict[int, bytes] = {}
        number = 0
        while len(result) < GROUPS:
            number += 1
            segment = number.to_bytes(16, "big")
            result.setdefault(placement_group_of(SegmentId(segment), GROUPS), segment)
        return list(result.values())

    async def ask_shard(self, group: int, method: str, request: Any, *, timeout_s: float) -> Any:
        del request, timeout_s
        if group - 1 in self.silent_shards:
            raise Unavailable("no leader")
        if method == "meta.statfs":
            return meta.StatFsReply(inodes=1, logical_bytes=1, inline_bytes=0, losses=self.losses)
        if method == "meta.holders":
            return SimpleNamespace(holders=(), waits=())
        profile = self.view.map.profile
        extents = [
            SimpleNamespace(
                kind=meta.ExtentKind.CHUNK,
                length=1,
                segment=s,
                segment_length=1,
                data=profile.data,
                parity=profile.parity,
            )
            for s in self.segments()
        ]
        return SimpleNamespace(extents=extents, end=GROUPS)

    async def attributes(self, _ino: int, _snapshot: int, **_: bool) -> Any:
        return SimpleNamespace(
            mode=stat.S_IFREG, target=b"", size=GROUPS, allocated=0, nlink=1, storage_class=""
        )

    async def observe(self) -> tuple[root.Status, Explained]:
        """Return the cluster status, and the redundancy report of a file on all placement groups.

        The report is that of `cfs explain`.
        """
        cluster_map = read_map(self.kv)
        assert cluster_map is not None
        self.view = ClusterView(cluster_map, node_id=1)
        detector = Detector()
        detector.begin(trio.current_time())
        for _ in range(14):  # seven seconds
            await trio.sleep(0.5)
            for beat in self.beats.values():
                detector.beat(trio.current_time(), beat)
        shards = SimpleNamespace(call=self.ask_shard)
        self.builder = StatusBuilder(
            node_id=1,
            replica=RootReplica(self.host, self.view, now_ms=lambda: NOW_MS),
            view=self.view,
            detector=detector,
            shards=shards,
            workers=lambda: self.workers,
            outgrown=self.outgrown,
            troubles=lambda: self.troubles,
        )
        status = await self.builder.build()
        self.silent_shards.clear()
        paths: Any = self
        census = Census(RootReplica(self.host, self.view), self.view, detector)
        explainer = Explainer(view=self.view, calls=self, shards=shards, paths=paths, census=census)
        return status, await explainer.explain(1)


def observe(world: World) -> tuple[root.Status, Explained]:
    """Return a cluster's status and a file's `cfs explain` output, on virtual time."""
    return trio.run(world.observe, clock=trio.testing.MockClock(autojump_threshold=0))


def lost_disk(w: World) -> None:
    w.store(11, disks=(disk("another"),))
    w.empty.add(11)


def lost_fragments(w: World) -> None:
    w.store(11, lost_ms=5)
    w.empty.add(11)


def unverified(w: World) -> None:
    mark_unverified(w.kv, commands.MarkUnverified(node_ids=(11, 1, 99)))
    w.empty.add(11)


def failed_disk(w: World) -> None:
    w.store(11, disks=(disk("s1", usable=False),), warnings=("disk s1 failed (EIO)",))
    w.empty.add(11)


def full_disk(w: World) -> None:
    w.store(11, full=True)


def cut_off(w: World) -> None:
    for number in (1, 2, 12):
        w.report(number, unreached={11: "connection refused"})
    w.cut.add(11)


def one_way(w: World) -> None:
    w.report(2, unreached={11: "timed out", 12: "timed out"})


def behind(w: World) -> None:
    w.report(2, groups=w.loads("follower", applied=4))


def recovering(w: World) -> None:
    w.report(2, groups=w.loads("doubtful"))


def stuck(w: World) -> None:
    w.report(1, groups=w.loads("leader", last=12))


def finding(w: World) -> None:
    result = Finding(kind="fragment", key="k", where="s1", detail="damaged")
    findings.note(w.kv, commands.NoteFindings(findings=(result,), now_ms=1))


def late_snapshot(w: World) -> None:
    schedule = ScheduleRecord(scope=7, path="/home", keep={"hourly": 2})
    w.kv.put(records.long_key(records.SCHEDULE_PREFIX, 7), records.encode(schedule))
    w.fail("snapshots")


def unpropagated_trash(w: World) -> None:
    w.kv.put(records.TRASH_KEY, records.encode(TrashRecord(keep_s=60, told=False)))
    w.fail("snapshots")


def too_few_domains(w: World) -> None:
    for number in STORES:
        w.change(number, domain=f"d{number % 2}")


def outgrown(w: World) -> None:
    w.lose(11)
    w.outgrown["storage", "s1"] = "0.1.0"


def outgrown_and_empty(w: World) -> None:
    outgrown(w)
    w.change(11, state=NodeState.OUT)
    for number, members in enumerate(read_map(w.kv).placement):  # type: ignore[union-attr]
        kept = tuple(m if m != 11 else next(n for n in STORES if n not in members) for m in members)
        records.put_list(w.kv, number, PlacementRecord(members=kept))


BARE = "placement groups cannot survive another failure"
STATES: dict[str, tuple[Callable[[World], None], str, tuple[str, ...]]] = {
    "storage node down": (
        lambda w: w.lose(11),
        "degraded",
        (f"{BARE}: start s1", "storage node s1 (h11:7) is down"),
    ),
    "storage node with software that is too old": (
        outgrown,
        "degraded",
        (f"s1 (h11:7) is refused, as cfs 0.1.0 is too old for feature level {levels.newest()}:",),
    ),
    "empty storage node with software that is too old": (
        outgrown_and_empty,
        "ok",
        ("s1 is refused, as cfs 0.1.0 is too old",),
    ),
    "storage node out": (
        lambda w: w.lose(11, state=NodeState.OUT),
        "degraded",
        (f"{BARE}: the data of s1 is being rebuilt", "have a member that is out"),
    ),
    "two storage nodes down": (
        lambda w: w.lose(11, 12),
        "down",
        ("have lost too many members", "start s1, s2"),
    ),
    "disk replaced by an empty one": (
        lost_disk,
        "degraded",
        (f"{BARE}: bring back the disks of s1", "s1 lacks 1 of 1 disks"),
    ),
    "disk failed": (failed_disk, "degraded", (BARE, "disk s1 failed (EIO)")),
    "fragments lost": (lost_fragments, "degraded", (BARE, "s1 may have lost fragments")),
    "unverified": (unverified, "degraded", (BARE, "s1 may have lost fragments")),
    "storage node full": (full_disk, "degraded", ("storage node s1 is full",)),
    "storage node that others cannot reach": (
        cut_off,
        "degraded",
        ("m1, m2, s2 cannot reach s1 at h11:7", "connection refused", f"{BARE}: make s1 reachable"),
    ),
    "links that do not work": (one_way, "degraded", ("m2 cannot reach s1 at h11:7, s2 at",)),
    "too few domains": (
        too_few_domains,
        "degraded",
        ("2 storage failure domains are available and the profile",),
    ),
    "metadata node down": (
        lambda w: w.lose(3),
        "degraded",
        ("3 of 3 metadata groups cannot survive another metadata node failure: start m3",),
    ),
    "metadata replicas recovering": (
        recovering,
        "degraded",
        ("m2 is recovering in 3 groups", "cannot survive another metadata node"),
    ),
    "metadata node behind": (behind, "degraded", ("m2 is behind in 3 groups, by up to 5 entries",)),
    "metadata node full": (
        lambda w: w.report(2, full="the log"),
        "degraded",
        ("disk of metadata node m2 is full",),
    ),
    "group that does not commit": (stuck, "degraded", ("shard 1 does not commit",)),
    "shard without a leader": (
        lambda w: w.silent_shards.add(1),
        "down",
        ("shard 1 has no leader",),
    ),
    "no quorum": (lambda w: w.lose(2, 3), "degraded", ("shard 0 has no quorum: 2 of 3",)),
    "open finding": (finding, "degraded", ("1 faults are open (1 fragment)",)),
    "repair failed": (
        lambda w: w.job("repair", JobState.FAILED),
        "degraded",
        ("job 4 (repair) failed (why), so lost fragments are not being rebuilt",),
    ),
    "repair paused": (
        lambda w: w.job("repair", JobState.PAUSED),
        "degraded",
        ("cfs admin job resume 4",),
    ),
    "another job failed": (
        lambda w: w.job("clone", JobState.FAILED),
        "ok",
        ("job 4 (clone) failed: why",),
    ),
    "snapshots not taken": (
        late_snapshot,
        "degraded",
        ("scheduled snapshots of /home are failing: why",),
    ),
    "trash retention not propagated": (
        unpropagated_trash,
        "degraded",
        ("trash retention period has not reached",),
    ),
    "quotas not watched": (
        lambda w: w.fail("quotas"),
        "degraded",
        ("quota limits are not being monitored",),
    ),
    "certificate about to expire": (
        lambda w: w.certificate(12, expires_ms=NOW_MS + 2 * DAY_MS),
        "degraded",
        ("certificate of storage node s2 expires in 2 days",),
    ),
    "versions that differ": (
        lambda w: w.report(2, version="0"),
        "ok",
        ("most nodes run version 1, but 0 on m2",),
    ),
    "disk that failed after its data was rebuilt": (
        lambda w: w.store(11, warnings=("disk old failed (EIO)",)),
        "ok",
        ("disk old failed",),
    ),
    "complaint about a disk in use": (
        lambda w: w.store(11, warnings=("disk s1: EIO",)),
        "degraded",
        ("disk s1: EIO",),
    ),
    "disk nearly full": (
        lambda w: w.store(11, disks=(disk("s1", free=50),)),
        "ok",
        ("disk s1 of s1 is 95 % full",),
    ),
}


def test_losses_of_clients_are_noted_without_lowering_the_health() -> None:
    world = World(Profile(4, 2))
    world.losses = {
        f"c{n}": meta.LossReport(changed=n, locked=1, age_s=60 * n, inos=(7,)) for n in range(7)
    }
    status, _ = observe(world)
    assert (status.health, set(status.problem_kinds)) == ("ok", {"client_losses"})
    assert status.problems[0].startswith("client c0 lost its locks on 1 file, most recently 0 min")
    assert status.problems[2].startswith("client c2 lost unsynced changes to 2 files and its locks")
    assert status.problems[5:] == ("c5, c6 also lost changes or locks: see their logs",)


def test_the_last_heartbeat_of_a_rebuilt_node_does_not_count() -> None:
    world = World(Profile(2, 1))
    world.store(11, full=True, lost_ms=5, warnings=("disk s1 failed",), disks=(disk("s1", free=0),))
    last = world.beats[11]
    outgrown_and_empty(world)
    world.beats[11] = last
    status, _ = observe(world)
    assert (status.health, status.problem_kinds) == ("ok", ("node_empty",))


def test_a_healthy_cluster_reports_no_problems() -> None:
    status, explained = observe(World(Profile(4, 2)))
    assert (status.health, status.problems) == ("ok", ())
    assert (status.survives, status.meta_survives) == (2, 1)
    assert explained.survives == 2


@pytest.mark.parametrize("state", STATES)
def test_each_fault_is_reported_with_the_remaining_redundancy(state: str) -> None:
    inject, health, phrases = STATES[state]
    world = World(Profile(2, 1))
    inject(world)
    status, explained = observe(world)
    assert {type(problem) for problem in status.problems} == {str}, "plain strings, so they encode"
    text = "\n".join(status.problems)
    assert status.health == health, text
    for phrase in phrases:
        assert phrase in text
    assert status.survives == explained.survives


@pytest.mark.parametrize(("lost", "left"), [(0, 2), (1, 1), (2, 0), (3, -1)])
def test_losses_are_counted_down(lost: int, left: int) -> None:
    world = World(Profile(4, 2))
    world.lose(*list(STORES)[:lost])
    status, explained = observe(world)
    assert status.survives == explained.survives == left
    words = {
        1: "can lose only 1 more of their members: start s1",
        0: "cannot survive another failure",
        -1: "lost too many",
    }
    assert words.get(left, "") in "\n".join(status.problems)
    assert (status.health == "down") == (left < 0)


@pytest.mark.parametrize(
    ("allowed", "fault", "refusal"),
    [
        (False, None, "add --allow-degraded"),
        (True, lost_disk, "fix what cfs status lists first"),
        (True, None, "no upgrade agent"),  # the next check
    ],
)
def test_an_upgrade_tolerates_only_problems_that_leave_restarts_safe(allowed, fault, refusal):
    world = World(Profile(2, 1))
    world.troubles.append(Problem(kinds.TIER_FAILING, "the bucket does not answer"))
    if fault:
        fault(world)
    replica = SimpleNamespace(require=lambda: SimpleNamespace(term=1), now_ms=lambda: NOW_MS)
    request = admin.UpgradePlan(
        spec={
            "version": "1.1.0",
            "source": "/releases",
            "max_slowdown": 3.0,
            "allow_degraded": allowed,
        }
        | dict.fromkeys(("soak_s", "wave_soak_s", "timeout_s"), 1)
    )

    async def plan() -> None:
        status, _ = await world.observe()
        rollouts = Rollouts(
            replica, SimpleNamespace(active=lambda _: ()), world.builder.build, None, PROBLEM_KINDS
        )
        assert status.health == "degraded"
        await rollouts.table[admin.UpgradePlan](request, "admin")

    with (
        patch("cfs.fs.root.cluster.rollout.agents.ROUND_S", 0),
        pytest.raises(Refused, match=refusal),
    ):
        trio.run(plan, clock=trio.testing.MockClock(autojump_threshold=0))
