"""A plain scrub finds and reports missing fragments as well as corrupt ones."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.scrub import Finding, VerifyReply
from cfs.core.api.store import DiskStat, FragmentInfo, ListFragmentsReply, StoreStat
from cfs.core.ids import SegmentId
from cfs.core.place.group import placement_group_of
from cfs.core.root import commands
from cfs.core.root.records import JobRecord, JobState, NodeRecord
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.jobs.pace import Pace
from cfs.fs.root.storage.checks.scrub import ScrubJob
from cfs.fs.root.storage.checks.stripes import Step
from cfs.fs.root.storage.placement import gaps
from tests.unit.fs.root.fakes import NOW_NS, FixedClock

NODES = (1, 2, 3, 4)
MEMBERS = ((1, 2, 3), (2, 3, 4))
SEGMENTS = tuple(n.to_bytes(16, "big") for n in range(1, 41))


class Cluster:
    """Four fake storage nodes with 2+1 erasure-coded fragments, which a test can remove."""

    def __init__(self) -> None:
        self.held = {
            (node, segment): index
            for segment in SEGMENTS
            for index, node in enumerate(self.members(segment))
        }
        self.states = dict.fromkeys(NODES, NodeState.IN)
        self.young: set[bytes] = set()
        self.damaged: tuple[Finding, ...] = ()
        self.disks: dict[int, bytes] = {}
        self.steps: list[bytes] = []
        self.proposed: list[Any] = []
        self.replica = SimpleNamespace(nodes=self.records, propose=self.propose)
        self.detector = SimpleNamespace(
            beats={n: SimpleNamespace(heartbeat=SimpleNamespace(store=self.stat(n))) for n in NODES}
        )
        self.calls = self.stripes = self

    @staticmethod
    def members(segment: bytes) -> tuple[int, ...]:
        return MEMBERS[placement_group_of(SegmentId(segment), len(MEMBERS))]

    @staticmethod
    def stat(node: int) -> StoreStat:
        disk = DiskStat(name="d", disk_id=b"%d" % node, device="d", size=1, free=1, reserve=0)
        return StoreStat(disks=(disk,))

    def records(self) -> list[Any]:
        return [
            NodeRecord(
                node=node,
                resting=NodeState.IN,
                disks=(self.disks.get(node.node_id, b"%d" % node.node_id),),
            )
            for node in self.view.map.nodes
        ]

    @property
    def view(self) -> Any:
        nodes = [
            SimpleNamespace(node_id=n, role=Role.STORAGE, state=s, name=f"s{n}")
            for n, s in self.states.items()
        ]
        return SimpleNamespace(
            map=SimpleNamespace(nodes=nodes, placement=MEMBERS, classes=()),
            node={n.node_id: n for n in nodes}.get,
        )

    def lose(self, node: int, segments: tuple[bytes, ...] = SEGMENTS) -> int:
        """Remove fragments from a node and return how many."""
        gone = [key for key in self.held if key[0] == node and key[1] in segments]
        for key in gone:
            del self.held[key]
        return len(gone)

    async def propose(self, command: Any) -> int:
        self.proposed.append(command)
        return 0

    async def call(self, node: int, method: str, request: Any, *, timeout_s: float) -> Any:
        del timeout_s
        await trio.lowlevel.checkpoint()
        if method == "store.verify":
            findings, self.damaged = self.damaged, ()
            return VerifyReply(
                last=b"", last_index=0, end=True, fragments=1, bytes_read=1, findings=findings
            ), b""
        assert method == "store.list"
        rows = sorted((s, i) for (n, s), i in self.held.items() if n == node and s > request.after)
        fragments = tuple(
            FragmentInfo(
                segment=s,
                index=i,
                data=2,
                parity=1,
                segment_length=9,
                length=5,
                age_s=0 if s in self.young else 99,
            )
            for s, i in rows[: request.limit]
        )
        return ListFragmentsReply(fragments=fragments, end=len(rows) <= request.limit), b""

    async def step(self, after: bytes, *, repair: bool, **_options: object) -> Step:
        """Emulate one scrub step by checking the next five data segments for missing fragments.

        This stands in for `Stripes`.
        """
        self.steps.append(after)
        page = [s for s in SEGMENTS if s > after][:5]
        findings = []
        for segment in page:
            for index, node in enumerate(self.members(segment)):
                if (node, segment) not in self.held:
                    key = f"{segment.hex()}.{index}"
                    findings.append(
                        Finding(
                            kind="fragment", key=key, where=f"s{node} d", detail="", repaired=repair
                        )
                    )
                    if repair:
                        self.held[node, segment] = index
        return Step(after=page[-1], end=page[-1] == SEGMENTS[-1], bytes_read=1, findings=findings)


def scrub(cluster: Any, rate: int = 0, **spec: Any) -> dict[str, Any]:
    job = ScrubJob(
        replica=cluster.replica,
        view=cluster.view,
        calls=cluster,
        detector=cluster.detector,
        clock=FixedClock(),
        stripes=cluster,
        replicas=cluster,
    )
    record = JobRecord(
        number=1,
        kind="scrub",
        spec=spec,
        key="",
        state=JobState.RUNNING,
        started_by="",
        started_ms=NOW_NS // 1_000_000,
        updated_ms=0,
    )

    async def main() -> dict[str, Any]:
        return await job.run(record, JobContext(record, Pace(lambda: rate, lambda: False)))

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.fixture(params=[3, 1000])
def cluster(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A fake cluster for scrub tests, whose nodes list fragments in many pages or in one."""
    monkeypatch.setattr(gaps, "PAGE", request.param)
    return Cluster()


def test_no_stripe_is_verified_when_no_fragment_is_missing(cluster: Cluster) -> None:
    assert scrub(cluster) == {"findings": 0, "mended": 0, "where": [], "skipped": []}
    assert cluster.steps == []


def test_the_fragments_of_an_emptied_node_are_found_counted_and_repaired(cluster: Cluster) -> None:
    count = cluster.lose(1)
    cluster.disks[1] = b"the lost one"
    assert scrub(cluster, repair=False) == {
        "findings": count,
        "mended": 0,
        "where": [f"s1 ({count})"],
        "skipped": [],
    }
    assert not any(isinstance(c, commands.SetDisks) for c in cluster.proposed)
    result = scrub(cluster)
    assert (result["findings"], result["mended"]) == (count, count)
    noted = [
        f for c in cluster.proposed if isinstance(c, commands.NoteFindings) for f in c.findings
    ]
    assert len(noted) == 2 * count
    settled = [c for c in cluster.proposed if isinstance(c, commands.SetDisks)]
    assert [(c.node_id, c.disks) for c in settled] == [(1, (b"1",))]
    assert scrub(cluster)["findings"] == 0


def test_one_gap_causes_only_one_page_to_be_verified(cluster: Cluster) -> None:
    assert cluster.lose(3, SEGMENTS[20:21]) == 1
    cluster.damaged = (Finding(kind="fragment", key="k", where="s2 d", detail="", repaired=True),)
    result = scrub(cluster)
    assert result["where"] == ["s2 (1)", "s3 (1)"]
    assert cluster.steps == [SEGMENTS[19]]


def test_writes_in_flight_and_fragments_on_offline_nodes_are_not_gaps(cluster: Cluster) -> None:
    cluster.lose(2, SEGMENTS[:3])
    cluster.young.update(SEGMENTS[:3])
    cluster.lose(4)
    cluster.states[4] = NodeState.OUT
    search = gaps.Gaps(view=cluster.view, calls=cluster)  # type: ignore[arg-type]

    async def main() -> list[bytes]:
        after, segments, end = b"", [], False
        while not end:
            step = await search.step(after, ())
            after, end = step.after, step.end
            segments += step.gaps
        return segments

    assert trio.run(main) == []
    cluster.states[4] = NodeState.IN
    search = gaps.Gaps(view=cluster.view, calls=cluster)  # type: ignore[arg-type]
    assert trio.run(main) == [s for s in SEGMENTS[3:] if 4 in cluster.members(s)]


def test_a_scrub_of_one_node_checks_only_its_fragments(cluster: Cluster) -> None:
    cluster.lose(1)
    assert scrub(cluster, nodes=(4,))["findings"] == 0
    assert scrub(cluster, nodes=(1,))["findings"] > 0


def test_an_older_leader_can_read_the_scrub_cursor() -> None:
    """A leader of an older release can read the saved position of a scrub.

    An older leader's cursor has fewer fields, and it ignores the extra ones.
    """

    class Place(msgspec.Struct, array_like=True, kw_only=True):
        stage: str = "rest"
        nodes: dict[int, tuple[bytes, int, bool]] = {}
        after: bytes = b""
        group: int = 0
        skipped: list[str] = []

    from cfs.fs.root.storage.checks import scrub as now  # noqa: PLC0415 - shadowed by the function above

    written = msgspec.msgpack.encode(now.ScrubCursor(stage="gaps", after=b"a", repaired=3))
    assert msgspec.msgpack.decode(written, type=Place).after == b"a"


@pytest.mark.parametrize(("rate", "expected"), [(0, 16e9), (20 * 10**9, 16e9), (10**9, 1e9)])
def test_the_requests_keep_twenty_disks_busy_up_to_the_rate(rate: int, expected: float) -> None:
    cluster, ends = Cluster(), [0.0]
    left, answer = dict.fromkeys(NODES, 10**11), cluster.call

    async def call(node: int, method: str, request: Any, *, timeout_s: float) -> Any:
        if method != "store.verify":
            return await answer(node, method, request, timeout_s=timeout_s)
        count = min(left[node], request.bytes_max * 3 // 4, 12 * 10**9)
        left[node] -= count
        await trio.sleep(0.1 + count / 4e9)  # the disks wait for the slowest of them
        ends.append(trio.current_time())
        end = not left[node]
        return VerifyReply(last=b"", last_index=0, end=end, fragments=1, bytes_read=count), b""

    cluster.call = call  # type: ignore[method-assign]
    scrub(cluster, rate)
    assert 0.85 < 4 * 10**11 / max(ends) / expected < 1.05
