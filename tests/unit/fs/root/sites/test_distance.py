"""Replication and failback share their round trips to a distant site, within their limits."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.lowlevel
import trio.testing

from cfs.core.api.meta import Extent
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import Unavailable
from cfs.core.meta import keys, pages
from cfs.core.meta.extents import extent_of
from cfs.core.segment import container
from cfs.fs.data.fragments import Segment
from cfs.fs.data.segment_reader import SegmentReader
from cfs.fs.root.sites import chunks, differences, merge_plan
from cfs.fs.root.sites.chunks import Chunks, Losses, Metered, Records, Transfers
from cfs.fs.root.sites.differences import Tree
from cfs.net.outbox import QUEUE_BYTES_MAX
from cfs.net.tasks import run_all
from tests.unit.fs.root.sites.diverged import Sites, edit, pace, with_sites

ROUND_TRIP_S = 1.0
LOCAL = b"\1" * 16


class Distant:
    """A primary whose every read takes a round trip, and the storage of its secondary."""

    def __init__(self) -> None:
        self.segments: dict[bytes, bytes] = {}
        self.stored: dict[bytes, ChunkRef] = {}
        self.blobs: dict[bytes, bytes] = {}
        self.packs = self.failures = 0
        self.reads: list[int] = []
        self.most_reads = self.most_bytes = 0
        self.transfers = Transfers()
        self._rng = random.Random(1)
        metered = Metered(self, pace)
        self._remote = SegmentReader(metered, runs_at_once=chunks.READS_MAX)

    def segment(self, count: int, size: int) -> list[Extent]:
        """Store a segment at the primary, and return an extent for each of its chunks."""
        name, blob = bytes(15) + bytes([len(self.segments)]), self._rng.randbytes(size)
        made = [EncryptedChunk(self._rng.randbytes(32), 1, size, blob) for _ in range(count)]
        self.blobs |= {chunk.chunk_id: blob for chunk in made}
        self.segments[name], rows = container.build(made)
        return [extent_of(0, _ref(name, len(self.segments[name]), row.at, row)) for row in rows]

    async def read(self, segment: Segment, at: int, length: int) -> bytes:
        self.reads.append(length)
        self.most_reads = max(self.most_reads, len(self.reads))
        self.most_bytes = max(self.most_bytes, sum(self.reads))
        await trio.sleep(ROUND_TRIP_S)
        self.reads.remove(length)
        if at and self.failures:
            self.failures -= 1
            raise Unavailable("the link is down")
        return self.segments[segment.segment_id][at : at + length]

    async def find(self, chunk_ids: Sequence[bytes], _volume: int) -> dict[bytes, ChunkRef]:
        return {name: self.stored[name] for name in chunk_ids if name in self.stored}

    async def pack(self, batch: Sequence[EncryptedChunk], **_options: Any) -> list[ChunkRef]:
        await trio.sleep(ROUND_TRIP_S / 100)
        self.packs += 1
        assert all(chunk.blob == self.blobs[chunk.chunk_id] for chunk in batch)
        self.stored |= {chunk.chunk_id: _ref(LOCAL, 1 << 22, 64, chunk) for chunk in batch}
        return [self.stored[chunk.chunk_id] for chunk in batch]

    async def near(self, *_arguments: Any) -> Any:
        return SimpleNamespace(refs=())

    async def users(self, _segments: Sequence[bytes]) -> tuple[()]:
        return ()

    async def replicate(self, extents: Sequence[Extent]) -> None:
        """Copy one shard, which has a file for each extent."""
        shard = Chunks(
            self._remote,
            self,
            locator=self,
            users=self.users,
            losses=Losses(),
            transfers=self.transfers,
            number=1,
            class_of=lambda _segment: "",
        )
        records: Records = [
            (keys.page(ino, 0), pages.encode([extent], 0)) for ino, extent in enumerate(extents, 2)
        ]
        moved: list[Extent] = []
        for _, value in await shard.settle(records):
            pages.decode_into(moved, 0, value)
        assert [(t.chunk_id, t.segment) for t in moved] == [(t.chunk_id, LOCAL) for t in extents]


def _ref(segment: bytes, length: int, at: int, chunk: Any) -> ChunkRef:
    return ChunkRef(
        chunk_id=chunk.chunk_id,
        segment=segment,
        data=2,
        parity=1,
        segment_length=length,
        at=at,
        stored=chunk.raw,
        raw=chunk.raw,
        key_version=chunk.key_version,
    )


def round_trips(story: Callable[[Distant], Awaitable[None]]) -> int:
    async def main() -> int:
        await story(Distant())
        return round(trio.current_time() / ROUND_TRIP_S)

    return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_small_segments_are_read_together_and_stored_as_one() -> None:
    async def story(site: Distant) -> None:
        await site.replicate([site.segment(1, 1000)[0] for _ in range(50)])
        assert site.packs == 1

    assert round_trips(story) == 2  # the tables, then the chunks


def test_scattered_chunks_are_read_together_up_to_a_limit() -> None:
    async def story(site: Distant) -> None:
        await site.replicate([t for _ in range(2) for t in site.segment(140, 200)[::2]])
        assert site.most_reads == chunks.READS_MAX

    assert round_trips(story) == 3


def test_all_shards_together_fill_the_window_but_no_send_queue() -> None:
    async def story(site: Distant) -> None:
        await run_all(site.replicate, [site.segment(15, 256 << 10) for _ in range(9)])
        assert chunks.WINDOW_BYTES * 0.9 < site.most_bytes <= chunks.WINDOW_BYTES < QUEUE_BYTES_MAX

    assert round_trips(story) <= 5


def test_a_chunk_that_several_shards_need_travels_once_even_after_a_failure() -> None:
    async def story(site: Distant) -> None:
        shared, site.failures = site.segment(10, 1000), 1
        with pytest.raises(Unavailable):
            await run_all(site.replicate, [shared] * 4)
        assert (site.packs, site.transfers.carried) == (1, 10_000)
        assert site.transfers.memory.take_now(chunks.HELD_BYTES)

    assert round_trips(story) == 4


@pytest.mark.parametrize(("entries_max", "at_most"), [(1024, 4), (0, 42)])
def test_failback_lists_small_directories_of_the_old_primary_together(
    entries_max: int, at_most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(sites: Sites) -> None:
        await sites.diverge({f"/d{number}/file": "common" for number in range(40)})
        await edit(sites.a, {"/d7/file": "changed"})
        entries, times, listed = Tree.entries, set(), []

        async def slowly(tree: Tree, directory: Any, path: bytes) -> Any:
            if tree.files is sites.a:
                times.add(trio.current_time())
                listed.append(path)
                await trio.sleep(ROUND_TRIP_S)
            return await entries(tree, directory, path)

        monkeypatch.setattr(Tree, "entries", slowly)
        monkeypatch.setattr(merge_plan, "LISTING_ENTRIES_MAX", entries_max)
        plan = await sites.merging(sites.b).plan(merge_plan.Options())
        assert [change.path for change in plan.old_primary] == [b"/d7/file"]
        assert len(listed) == len(set(listed)) == 41
        assert at_most - 1 <= len(times) <= at_most

    with_sites(scenario)


def test_failback_lists_a_directory_at_both_sites_together(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(sites: Sites) -> None:
        await sites.diverge({"/file": "common"})
        entries, began = Tree.entries, trio.current_time()

        async def slowly(tree: Tree, directory: Any, path: bytes) -> Any:
            await trio.sleep(ROUND_TRIP_S)
            return await entries(tree, directory, path)

        monkeypatch.setattr(Tree, "entries", slowly)
        assert (await sites.merging(sites.b).plan(merge_plan.Options())).entry_count == 2
        assert trio.current_time() - began < 2 * ROUND_TRIP_S

    with_sites(scenario)


def test_failback_lets_raft_run_while_it_compares_a_large_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    calls: Counter[int] = Counter()

    class Turns(trio.abc.Instrument):
        number = 0

        def before_task_step(self, _task: Any) -> None:
            Turns.number += 1

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            calls[Turns.number] += 1
            return function(*arguments)

        return call

    async def scenario(sites: Sites) -> None:
        await sites.diverge({"/d/file": "common"})
        await edit(sites.a, {f"/d/{number}": "" for number in range(100)})
        trio.lowlevel.add_instrument(Turns())
        assert len((await sites.merging(sites.b).plan(merge_plan.Options())).old_primary) == 100
        assert max(calls.values()) <= 20

    monkeypatch.setattr(differences, "STEPS_PER_TURN", 10)
    for owner, name in ((merge_plan, "differs"), (merge_plan.Plan, "key_of"), (Tree, "resolve")):
        monkeypatch.setattr(owner, name, counted(getattr(owner, name)))
    with_sites(scenario)
