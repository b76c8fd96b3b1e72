"""Compaction on real in-memory shards frees dead bytes and changes nothing visible."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.cluster import Profile
from cfs.core.api.meta import Commit, Create, Extent, ExtentKind, SetAttr
from cfs.core.api.methods import InternalReply
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Malformed, Unavailable
from cfs.core.ids import ChunkId
from cfs.core.kv import MemoryStore
from cfs.core.meta import queries, read
from cfs.core.meta.commands import TakeSnapshot
from cfs.core.root import records
from cfs.core.segment import container
from cfs.fs.root.storage.segments.compactor import BRIEF_S, PERIOD_S, STILL_S, Compactor
from cfs.fs.root.storage.segments.rechunker import ranges
from cfs.fs.root.storage.segments.relocator import DataPath, Relocator
from cfs.net.workers import Worker
from tests.model.shard_world import World, check
from tests.unit.core.meta.test_meta_files import commit, file, layout, segment
from tests.unit.core.meta.test_meta_transactions import remote_directory

CHUNK = 50_000


class Cluster:
    """A fake two-shard cluster for data compaction tests, with immediate garbage collection."""

    def __init__(self) -> None:
        self.world = World(count=2)
        self.segments: dict[bytes, bytes] = {}
        self.chance = random.Random(1)
        self.read_bytes = 0
        self.withheld: set[bytes] = set()
        self.old_software = False
        self.fail_at = -1
        """The number of compaction steps until an injected failure; -1 for none."""
        self.sequence = 1000
        self.form = Profile(2, 1)
        """The erasure profile of newly written segments."""
        self.worker = Worker("compactor")
        self.state = MemoryStore()
        records.bump(self.state, level=levels.newest())
        me = cast("Any", self)
        self.compactor = Compactor(
            replica=me,
            shards=me,
            rechunker=None,
            relocator=Relocator(shards=me, data=DataPath(me, me, self.ready)),
            sweep=me,
            free=self.free,
            worker=self.worker,
            busy=lambda: False,
            nearly_full=lambda: False,
            held=lambda: False,
        )

    # --- the compactor's dependencies

    def cluster(self) -> Any:
        return SimpleNamespace(profile=Profile(2, 1), shard_count=2, classes=())

    def degraded(self) -> int:
        return 0

    async def ready(self) -> None:
        await trio.lowlevel.checkpoint()

    async def call(self, group: int, _method: str, request: Any, **_how: Any) -> InternalReply:
        await self._step()
        if self.old_software:
            raise Malformed("question does not decode")
        return InternalReply(result=queries.answer(self.world.kvs[group - 1], request.command))

    async def command(self, group: int, command: Any, **_how: Any) -> Any:
        await self._step()
        return self.world.one(group - 1, command)

    async def withhold(self, segments: Iterable[bytes]) -> None:
        await self._step()
        self.withheld.update(segments)

    async def read(self, wanted: Any, at: int, length: int) -> bytes:
        await self._step()
        self.read_bytes += length
        return self.segments[wanted.segment_id][at : at + length]

    async def pack(
        self,
        sealed: Sequence[EncryptedChunk],
        *,
        avoid: Iterable[bytes],
        accept: Callable[[Any], bool],
    ) -> list[ChunkRef]:
        await self._step()
        assert set(avoid) <= self.withheld
        assert callable(accept)
        return self.store(list(dict.fromkeys(sealed)))

    def forget(self, _segments: Iterable[bytes]) -> None:
        raise AssertionError("nothing is condemned here")

    def free(self, segments: Iterable[bytes]) -> None:
        for name in segments:
            if all(not read.references(kv, name) for kv in self.world.kvs):
                self.segments.pop(name, None)

    async def _step(self) -> None:
        await trio.lowlevel.checkpoint()
        self.fail_at -= 1
        if self.fail_at == 0:
            raise Unavailable("injected")

    # --- client operations

    def store(self, chunks: Sequence[EncryptedChunk]) -> list[ChunkRef]:
        whole, rows = container.build(chunks)
        self.sequence += 1
        name = segment(self.sequence)
        self.segments[name] = whole
        return [
            ChunkRef(
                chunk_id=r.chunk_id,
                segment=name,
                data=self.form.data,
                parity=1,
                segment_length=len(whole),
                at=r.at,
                stored=r.stored,
                raw=r.raw,
                key_version=1,
            )
            for r in rows
        ]

    def written(self, *sizes: int) -> list[Extent]:
        """Store new chunks as one segment and return adjacent extents for them."""
        blobs = [self.chance.randbytes(size) for size in sizes]
        chunks = [EncryptedChunk(ChunkId(self.chance.randbytes(32)), 1, len(b), b) for b in blobs]
        extents, offset = [], 0
        for ref in self.store(chunks):
            extents.append(
                Extent(
                    offset=offset,
                    length=ref.raw,
                    kind=ExtentKind.CHUNK,
                    chunk_id=ref.chunk_id,
                    raw=ref.raw,
                    key_version=1,
                    segment=ref.segment,
                    data=ref.data,
                    parity=1,
                    segment_length=ref.segment_length,
                    at=ref.at,
                    stored=ref.stored,
                )
            )
            offset += ref.raw
        return extents

    def bytes_of(self, ino: int) -> bytes:
        return b"".join(
            self.segments[e.segment][e.at : e.at + e.stored][e.skip : e.skip + e.length]
            for e in layout(self.world, ino)
        )

    def busy(self, ino: int, commits: int) -> None:
        """Emulate a database: overwrite the same bytes at each commit, and append a record."""
        for n in range(commits):
            extents = self.written(CHUNK, CHUNK, 500)
            extents[-1] = replace(extents[-1], offset=2 * CHUNK + n * 500)
            commit(self.world, ino, *extents)

    @property
    def stored(self) -> int:
        return sum(map(len, self.segments.values()))


def run(cluster: Cluster, seconds: float) -> None:
    async def main() -> None:
        with trio.move_on_after(seconds):
            await cluster.compactor.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_busy_file_takes_one_and_a_half_times_its_size() -> None:
    cluster = Cluster()
    ino = file(cluster.world)
    cluster.busy(ino, 40)
    before, attr = cluster.bytes_of(ino), read.attr(cluster.world.kvs[0], ino)
    assert cluster.stored > 30 * len(before)
    run(cluster, 2 * PERIOD_S + 2 * BRIEF_S)
    assert cluster.stored <= 1.5 * len(before)
    assert cluster.bytes_of(ino) == before
    assert read.attr(cluster.world.kvs[0], ino) == attr
    assert cluster.read_bytes < 40 * CHUNK, "dead chunks are not read"
    assert cluster.worker.state == "idle"
    check(cluster.world)


def test_a_segment_is_compacted_only_after_it_stops_changing() -> None:
    cluster = Cluster()
    ino = file(cluster.world)
    commit(cluster.world, ino, *cluster.written(*[CHUNK] * 10))
    commit(cluster.world, ino, *cluster.written(*[CHUNK] * 4))
    run(cluster, STILL_S / 2)
    assert len(cluster.segments) == 2
    assert cluster.worker.state == "waiting"
    assert "195.5 KiB of dead bytes in 1 segments" in cluster.worker.progress
    run(cluster, STILL_S + 2 * PERIOD_S)
    assert cluster.stored < 11 * CHUNK


def test_a_segment_with_a_quarter_dead_is_good_enough() -> None:
    cluster = Cluster()
    ino = file(cluster.world)
    commit(cluster.world, ino, *cluster.written(*[CHUNK] * 4))
    commit(cluster.world, ino, *cluster.written(CHUNK))
    before = set(cluster.segments)
    run(cluster, 4 * STILL_S)
    assert set(cluster.segments) == before


def test_a_segment_that_is_mostly_header_is_not_compacted() -> None:
    cluster = Cluster()
    cluster.form = Profile(1, 1)
    commit(cluster.world, file(cluster.world), *cluster.written(35))
    sequence = cluster.sequence
    run(cluster, 10 * STILL_S)
    assert cluster.sequence == sequence


def test_compaction_backs_off_when_full_disks_force_replication() -> None:
    cluster = Cluster()
    cluster.cluster = lambda: SimpleNamespace(profile=Profile(4, 1), shard_count=2, classes=())
    cluster.form = Profile(1, 1)
    world, (here, there) = cluster.world, cluster.written(2 * CHUNK, 2 * CHUNK)
    commit(world, file(world), here)
    far = Create(parent=remote_directory(world), name=b"f", mode=0o100644, uid=0, gid=0, lease=2)
    world.op(Commit(ino=world.op(far, shard=1)[0].ino, extents=(there,)), shard=1)
    before, sequence = set(cluster.segments), cluster.sequence
    run(cluster, 100 * STILL_S)
    assert set(cluster.segments) == before
    assert 0 < cluster.sequence - sequence <= 4


def test_small_files_are_repacked_after_others_in_their_segment_are_deleted() -> None:
    cluster = Cluster()
    extents = cluster.written(*[900] * 600)
    inos = [file(cluster.world, b"f%d" % n) for n in range(len(extents))]
    for ino, extent in zip(inos, extents, strict=True):
        commit(cluster.world, ino, replace(extent, offset=0))
    want = {ino: cluster.bytes_of(ino) for ino in inos[::7]}
    for n, ino in enumerate(inos):
        if n % 7:
            cluster.world.op(SetAttr(ino=ino, size=0))
    run(cluster, STILL_S + 3 * PERIOD_S)
    assert cluster.stored <= 1.5 * 1000 * len(want)
    assert {ino: cluster.bytes_of(ino) for ino in inos[::7]} == want


def test_snapshots_and_clones_keep_their_data() -> None:
    cluster = Cluster()
    world, ino, clone = cluster.world, file(cluster.world), file(cluster.world, b"clone")
    cluster.busy(ino, 5)
    commit(world, clone, *layout(world, ino))
    cluster.busy(ino, 5)
    world.one(0, TakeSnapshot(epoch=1))
    was, kept = cluster.bytes_of(clone), {e.chunk_id for e in layout(world, ino)}
    cluster.busy(ino, 20)
    run(cluster, 2 * PERIOD_S + 2 * BRIEF_S)
    assert cluster.bytes_of(clone) == was
    there = {
        row.chunk_id
        for whole in cluster.segments.values()
        for row in container.parse_table(whole[: container.table_length(whole)])
    }
    assert kept <= there
    assert cluster.stored < 1.5 * 3 * 2 * CHUNK + len(cluster.bytes_of(ino))
    check(world)


def test_interrupted_compaction_loses_nothing_and_resumes() -> None:
    """Test that data compaction interrupted at any step loses nothing and is resumed.

    Fail the nth step for every n; the next pass or leader must finish the compaction.
    """
    for nth in range(1, 200):
        cluster = Cluster()
        ino = file(cluster.world)
        cluster.busy(ino, 3)
        before = cluster.bytes_of(ino)
        cluster.fail_at = nth
        run(cluster, 2 * PERIOD_S + 2 * BRIEF_S)
        whole = cluster.fail_at > 0
        assert cluster.bytes_of(ino) == before
        if not whole:
            run(cluster, 4 * PERIOD_S + 8 * BRIEF_S)
        assert cluster.bytes_of(ino) == before
        live = {e.segment for e in layout(cluster.world, ino)}
        assert sum(len(cluster.segments[s]) for s in live) <= 1.5 * len(before)
        if whole:
            return
    raise AssertionError("no run finished without a failure")


def test_shards_with_older_software_are_waited_for() -> None:
    cluster = Cluster()
    ino = file(cluster.world)
    cluster.busy(ino, 4)
    cluster.old_software = True
    run(cluster, 30)
    assert "older software" in cluster.worker.last_error
    assert len(cluster.segments) == 4
    cluster.old_software = False
    run(cluster, 60)
    assert not cluster.worker.last_error
    assert len(cluster.segments) < 4


@pytest.mark.parametrize("hole", [False, True])
def test_rechunked_ranges_preserve_holes(hole: bool) -> None:  # noqa: FBT001
    cluster = Cluster()
    ino = file(cluster.world)
    first = cluster.written(3 * CHUNK)
    commit(cluster.world, ino, *first)
    patch = replace(cluster.written(CHUNK)[0], offset=CHUNK)
    commit(cluster.world, ino, Extent(offset=CHUNK, length=CHUNK) if hole else patch)
    cluster.world.op(SetAttr(ino=ino, size=2 * CHUNK + 10))
    result = ranges(layout(cluster.world, ino), {(first[0].segment, first[0].at)})
    end = 2 * CHUNK + 10
    assert result == ([(0, CHUNK), (2 * CHUNK, end)] if hole else [(0, end)])


def test_a_segment_of_later_software_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster()
    ino = file(cluster.world)
    monkeypatch.setattr(container, "VERSION", 2)
    cluster.busy(ino, 20)
    monkeypatch.setattr(container, "VERSION", 1)
    first = set(cluster.segments)
    cluster.busy(ino, 20)
    before = cluster.bytes_of(ino)
    run(cluster, 2 * PERIOD_S + 2 * BRIEF_S)
    assert cluster.bytes_of(ino) == before
    assert first <= set(cluster.segments)
    assert len(cluster.segments) < 30
