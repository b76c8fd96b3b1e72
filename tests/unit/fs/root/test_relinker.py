"""After a restore every chunk that is still stored is found again, wherever it has moved."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import scrub, store
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Unavailable
from cfs.core.kv import MemoryStore
from cfs.core.meta.commands import Condemn, TakeSnapshot
from cfs.core.root import findings, jobs, records, rounds
from cfs.core.root.records import JobRecord, JobState, Phase, RoundRecord
from cfs.core.root.rollback import begin_relink
from cfs.core.segment import container
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.storage.segments import relinker
from cfs.fs.root.storage.segments.compactor import BRIEF_S, PERIOD_S, STILL_S
from cfs.fs.root.storage.segments.relinker import Relinker
from cfs.fs.root.storage.segments.relocator import DataPath
from tests.model.shard_world import check
from tests.unit.core.meta.test_meta_files import commit, file, layout
from tests.unit.fs.root import test_compactor

CHUNK = test_compactor.CHUNK
COMPACTED_S = STILL_S + BRIEF_S + 3 * PERIOD_S


class Cluster(test_compactor.Cluster):
    """Three storage nodes with one fragment of each segment, and an optional dedupe index."""

    def __init__(self, *, indexed: bool = True) -> None:
        super().__init__()
        self.indexed = indexed
        self.offered: dict[int, set[bytes]] = {n: set() for n in (1, 2, 3)}
        """The data segments that each fake storage node's deduplication index refers to."""
        self.root = MemoryStore()
        records.bump(self.root, level=levels.newest())
        self.nodes = [
            SimpleNamespace(node_id=n, name=f"s{n}", role=Role.STORAGE, state=NodeState.IN)
            for n in (1, 2, 3)
        ]
        me = cast("Any", self)
        self.relinker = Relinker(
            replica=cast(
                "Any", SimpleNamespace(state=self.root, propose=self.note, now_ms=lambda: 1)
            ),
            view=cast("Any", SimpleNamespace(map=self)),
            calls=cast("Any", SimpleNamespace(call=self.store_call)),
            shards=me,
            data=DataPath(me, me, self.ready),
        )
        self.shard_count, self.placement, self.classes = 2, [(1, 2, 3)] * 8, ()
        self.last_class = 0

    async def note(self, command: Any) -> int:
        await trio.lowlevel.checkpoint()
        return findings.note(self.root, command)

    async def store_call(
        self, node: int, method: str, request: Any, *, timeout_s: float
    ) -> tuple[Any, bytes]:
        assert timeout_s > 0
        await self._step()
        return {
            "store.list": self.list_fragments,
            "store.entries": self.list_entries,
            "store.forget": self.forget_entries,
        }[method](node, request), b""

    def list_fragments(self, node: int, request: store.ListFragments) -> store.ListFragmentsReply:
        after = request.after, request.after_index
        rows = [
            store.FragmentInfo(
                segment=name, index=node - 1, data=2, parity=1, segment_length=len(whole), length=1
            )
            for name, whole in sorted(self.segments.items())
            if (name, node - 1) > after
        ]
        page = tuple(rows[: request.limit])
        return store.ListFragmentsReply(fragments=page, end=len(page) == len(rows))

    def list_entries(self, node: int, request: scrub.ListEntries) -> scrub.ListEntriesReply:
        names = sorted(name for name in self.offered[node] if name > request.after)
        page = [scrub.SegmentEntries(segment=s, chunks=()) for s in names[: request.limit]]
        return scrub.ListEntriesReply(segments=tuple(page), end=len(page) == len(names))

    def forget_entries(self, node: int, request: scrub.ForgetEntries) -> None:
        self.offered[node] -= set(request.segments)

    async def find(
        self, chunk_ids: Sequence[bytes], _volume: int, **_options
    ) -> dict[bytes, ChunkRef]:
        await self._step()
        wanted = set(chunk_ids) if self.indexed else set()
        return {
            row.chunk_id: ChunkRef(
                chunk_id=row.chunk_id,
                segment=name,
                data=2,
                parity=1,
                segment_length=len(whole),
                at=row.at,
                stored=row.stored,
                raw=row.raw,
                key_version=1,
            )
            for name, whole in self.segments.items()
            for row in container.parse_table(whole)
            if row.chunk_id in wanted
        }

    def back_up(self) -> Callable[[], None]:
        """Copy the test shards' metadata, and return a function that restores that copy."""
        kept = [dict(kv.scan(b"\0", b"\xff")) for kv in self.world.kvs]

        def restore() -> None:
            for kv, was in zip(self.world.kvs, kept, strict=True):
                gone = [(key, None) for key, _ in kv.scan(b"\0", b"\xff") if key not in was]
                kv.write([*gone, *was.items()], sync=False)

        return restore

    def relink(self, job: JobRecord | None = None) -> tuple[JobContext, dict[str, Any]]:
        context = JobContext(job or JOB, cast("Any", SimpleNamespace(spend=self.spend)))
        result: dict[str, Any] = {}

        async def main() -> None:
            now = msgspec.structs.replace(JOB, cursor=context.cursor)
            with trio.move_on_after(3600):
                result.update(await self.relinker.run(now, context))

        try:
            trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        except Unavailable as error:
            context.last_error = str(error)
        return context, result

    async def spend(self, _count: int) -> None:
        await trio.lowlevel.checkpoint()


JOB = JobRecord(
    number=1,
    kind="relink",
    spec={},
    key="relink",
    state=JobState.RUNNING,
    started_by="restore",
    started_ms=0,
    updated_ms=0,
    unit="segments",
)


def mostly_dead(cluster: Cluster, count: int = 6) -> dict[int, bytes]:
    """Write files, take a snapshot, and overwrite most of every file but the first."""
    inos = [file(cluster.world, b"f%d" % n) for n in range(count)]
    for ino in inos:
        commit(cluster.world, ino, *cluster.written(*[CHUNK] * 5))
    cluster.world.one(0, TakeSnapshot(epoch=1))
    for ino in inos[1:]:
        commit(cluster.world, ino, *cluster.written(*[CHUNK] * 4))
        commit(cluster.world, ino, *cluster.written(*[CHUNK] * 3))
    return {ino: cluster.bytes_of(ino) for ino in inos}


def referred(cluster: Cluster) -> set[bytes]:
    """Return the segments that any extent refers to."""
    return {key[1:17] for kv in cluster.world.kvs for key, _ in kv.scan(b"r", b"s")}


def compact(cluster: Cluster) -> set[bytes]:
    """Run compaction and return the segments that it freed."""
    before = set(cluster.segments)
    test_compactor.run(cluster, COMPACTED_S)
    gone = before - set(cluster.segments)
    assert gone
    return gone


@pytest.mark.parametrize("indexed", [True, False])
@pytest.mark.parametrize("small", [True, False])
def test_chunks_compacted_since_the_backup_are_relinked(
    monkeypatch: pytest.MonkeyPatch, *, indexed: bool, small: bool
) -> None:
    if small:  # many pages, many passes
        monkeypatch.setattr(relinker, "REFERRED_PAGE", 2)
        monkeypatch.setattr(relinker, "FRAGMENTS_PAGE", 3)
        monkeypatch.setattr(relinker, "CHUNKS_MAX", 4)
        monkeypatch.setattr(relinker, "ENTRIES_PAGE", 2)
    cluster = Cluster(indexed=indexed)
    files = mostly_dead(cluster)
    restore = cluster.back_up()
    gone = compact(cluster)
    restore()
    for offered in cluster.offered.values():  # offline when the old segments were deleted
        offered.update(gone, cluster.segments)
    with pytest.raises(KeyError):
        [cluster.bytes_of(ino) for ino in files]
    context, result = cluster.relink()
    assert {ino: cluster.bytes_of(ino) for ino in files} == files
    assert result == {"found_again": len(gone), "missing": 0}
    assert context.findings == 0
    assert referred(cluster) <= set(cluster.segments), "snapshot data is relinked too"
    check(cluster.world)
    assert all(offered == set(cluster.segments) for offered in cluster.offered.values())
    assert cluster.relink()[1] == {"found_again": 0, "missing": 0}


def test_lost_chunks_are_counted_and_the_others_are_still_relinked() -> None:
    cluster = Cluster()
    files = mostly_dead(cluster)
    restore = cluster.back_up()
    lost, *kept = list(files)[1:]
    ids = {e.chunk_id for e in layout(cluster.world, lost)}
    gone = compact(cluster)
    restore()
    for name, whole in list(cluster.segments.items()):
        if any(row.chunk_id in ids for row in container.parse_table(whole)):
            rows = [r for r in container.parse_table(whole) if r.chunk_id not in ids]
            del cluster.segments[name]
            if rows:
                cluster.store([container.extract(whole, row) for row in rows])
    context, result = cluster.relink()
    assert {ino: cluster.bytes_of(ino) for ino in kept} == {ino: files[ino] for ino in kept}
    missing = referred(cluster) - set(cluster.segments)
    assert missing == {e.segment for e in layout(cluster.world, lost)}
    assert result["missing"] == context.findings == len(missing)
    assert {finding.segment for finding in findings.read_findings(cluster.root)} == missing
    assert result["found_again"] >= len(gone) - len(missing)


def test_chunks_are_not_relinked_to_a_segment_with_too_few_fragments() -> None:
    cluster = Cluster()
    files = mostly_dead(cluster)
    restore = cluster.back_up()
    compact(cluster)
    restore()
    cluster.nodes[1].state = cluster.nodes[2].state = NodeState.OUT  # one fragment of two is left
    before = referred(cluster)
    _, result = cluster.relink()
    assert result["found_again"] == 0
    assert referred(cluster) == before
    cluster.nodes[1].state = NodeState.IN
    cluster.relink()
    assert {ino: cluster.bytes_of(ino) for ino in files} == files


def test_available_chunks_are_relinked_while_a_node_is_down() -> None:
    cluster = Cluster()
    files = mostly_dead(cluster)
    restore = cluster.back_up()
    compact(cluster)
    restore()
    cluster.nodes[0].state = NodeState.DOWN
    context, result = cluster.relink()
    assert not result
    assert "s1 may hold missing chunks: start it" in context.last_error
    assert {ino: cluster.bytes_of(ino) for ino in files} == files
    cluster.nodes[0].state = NodeState.OUT
    assert cluster.relink()[1]["missing"] == 0


def test_nothing_is_declared_lost_while_a_node_is_down() -> None:
    cluster = Cluster()
    mostly_dead(cluster)
    del cluster.segments[min(referred(cluster))]
    cluster.nodes[0].state = NodeState.DOWN
    context, result = cluster.relink()
    assert (context.findings, context.cursor, result) == (0, b"", {})
    cluster.nodes[0].state = NodeState.IN
    assert cluster.relink()[1]["missing"] == 1


@pytest.mark.parametrize("indexed", [True, False])
def test_an_interrupted_relink_resumes(*, indexed: bool) -> None:
    """Test that the search for moved chunks after a metadata restore resumes after any failure.

    Step n fails, for n = 1, 2, ...; the search continues from the saved cursor.
    """
    cluster = Cluster(indexed=indexed)
    files = mostly_dead(cluster, count=3)
    restore = cluster.back_up()
    compact(cluster)
    for nth in range(1, 500):
        restore()
        cluster.fail_at = nth
        context, result = cluster.relink()
        whole = cluster.fail_at > 0
        cluster.fail_at = -1
        if not result:
            assert context.last_error == "injected"
            _, result = cluster.relink(msgspec.structs.replace(JOB, cursor=context.cursor))
        assert result["missing"] == 0
        assert {ino: cluster.bytes_of(ino) for ino in files} == files
        if whole:
            return
    raise AssertionError("no run finished without a failure")


def test_a_condemned_segment_is_not_used_as_a_target() -> None:
    """A metadata restore never points extents at a segment that is marked for deletion.

    The index prefers a segment that the backup's shards have condemned; there is another.
    """
    cluster = Cluster()
    files = mostly_dead(cluster)
    restore = cluster.back_up()
    compact(cluster)
    restore()
    moved = set(cluster.segments) - referred(cluster)
    copies = {}
    for name in moved:
        whole = cluster.segments[name]
        rows = container.parse_table(whole)
        copies[name] = cluster.store([container.extract(whole, row) for row in rows])[0].segment
    for shard in (0, 1):
        cluster.world.one(shard, Condemn(round=1, segments=tuple(copies.values())))
    context, result = cluster.relink()
    assert not result
    assert "retrying without it" in context.last_error
    for _ in range(len(copies) + 1):
        context, result = cluster.relink()
        if result:
            break
    assert {ino: cluster.bytes_of(ino) for ino in files} == files
    assert not referred(cluster) & set(copies.values())


def test_a_restored_root_group_starts_with_the_relink_job() -> None:
    state = MemoryStore()
    was = RoundRecord(number=7, phase=Phase.DELETING, segments=(b"s" * 16,), pending=(1, 2))
    state.write([(records.long_key(records.ROUND_PREFIX, 7), records.encode(was))], sync=False)
    begin_relink(state, 1000)
    begin_relink(state, 2000)  # a backup taken during a relink restarts the job
    [job] = jobs.read_jobs(state)
    assert (job.kind, job.state, job.cursor, job.started_ms) == ("relink", "running", b"", 2000)
    assert records.get_counters(state).next_job == job.number + 1
    [record] = rounds.read_rounds(state)
    assert (record.phase, record.pending) == (Phase.CONDEMNING, ())


def test_the_status_reports_a_relink_and_for_one_day_its_losses() -> None:
    def problems(now_ms: int = 0, **fields: Any) -> tuple[Any, Any]:
        return relinker.status_problems([msgspec.structs.replace(JOB, **fields)], now_ms)

    [trouble], _ = problems()
    assert "no space is freed, until job 1 (relink)" in trouble
    [trouble], _ = problems(state=JobState.FAILED, last_error="why")
    assert trouble.endswith("; it failed (why): cfs admin job resume 1")
    done = {"state": JobState.DONE, "result": {"found_again": 5, "missing": 2}}
    assert problems(**done)[0] == ()
    assert "2 segments" in problems(**done)[1][0]
    assert problems(relinker.REPORT_MS, **done) == ((), ())
    assert problems(state=JobState.DONE, result={"found_again": 5, "missing": 0}) == ((), ())
