"""Tests that re-encoding leaves no data in an old erasure profile, even newly referenced data."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
import trio.testing

from cfs.core.api.cluster import Profile
from cfs.core.api.moving import Held
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import NotFound
from cfs.core.ids import ChunkId, class_of_segment
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.core.place.repair import Copies
from cfs.core.segment import container
from cfs.fs.root.storage.segments.rewriter import ROOM_WAITS_MAX, DataPath, Rewriter

OLD, NEW = b"o" * 8 + bytes(8), b"n" * 8 + bytes(8)
GROUP = 40
CHUNK = EncryptedChunk(ChunkId(b"c" * 32), 1, 200_000, b"sealed" * 30_000)
WHOLE, _ = container.build([CHUNK])
COLLECTED_AFTER = 4
"""The number of scans after which garbage collection frees a queued, unreferenced segment."""


class Cluster:
    """A fake cluster for testing how data is re-encoded after an erasure profile change.

    A fake 2+2 cluster with one segment still coded 2+1, referenced only during chosen scans.

    `referred_at` lists those scans.
    """

    def __init__(self, referred_at: Collection[int], *, readable: bool = True) -> None:
        self.referred_at = referred_at
        self.readable = readable
        self.scans = 0
        self.switched: list[int] = []
        self.named = False
        self.measurements = self.full_for = 0
        self.state = SimpleNamespace(get=lambda _key: None)
        cluster = cast("Any", self)
        self.rewriter = Rewriter(
            replica=cluster,
            mover=cluster,
            fragments=cluster,
            shards=cluster,
            data=DataPath(cluster, cluster, trio.lowlevel.checkpoint),
            free=self.free,
            supplies=self.supplies,
        )
        self.context = cast(
            "Any",
            SimpleNamespace(
                done=0,
                total=0,
                findings=0,
                pace=self.pace,
                message="",
                last_error="",
                advance=lambda *_a, **_k: None,
                pace_node=None,
            ),
        )

    def supplies(self) -> list[Any]:
        self.measurements += 1
        room = len(WHOLE) * (self.measurements > self.full_for)
        each = SimpleNamespace(number=class_of_segment(OLD))
        return [SimpleNamespace(storage_class=each, coded_room=lambda: room)]

    def degraded(self) -> int:
        return 0

    def cluster(self) -> Any:
        return SimpleNamespace(profile=Profile(2, 2), shard_count=1, classes=())

    def widths(self) -> list[int]:
        return [4] * 64

    def nodes(self) -> list[Any]:
        return []

    def lists(self) -> list[Any]:
        return [SimpleNamespace(members=(1, 2, 3, 4))] * 64

    async def fence(self, _nodes: object, _epoch: int) -> None:
        await trio.lowlevel.checkpoint()

    async def pace(self, _count: int) -> None:
        await trio.lowlevel.checkpoint()

    async def window(self, parties: dict[int, Any], _after: bytes, _omit: object) -> Any:
        await trio.lowlevel.checkpoint()
        listing: dict[int, dict[bytes, Copies]] = {group: {} for group in parties}
        if GROUP in parties:
            self.scans += 1
            if not self.named or self.scans < COLLECTED_AFTER or self.scans in self.referred_at:
                held = Held(
                    segment=OLD,
                    index=0,
                    data=2,
                    parity=1,
                    segment_length=len(WHOLE),
                    length=1,
                    raw_bytes=1,
                    sealed_bytes=1,
                    digest=b"",
                )
                listing[GROUP][OLD] = Copies(held=[(1, held)])
        return listing, None

    async def garbage(self, segments: list[bytes]) -> set[bytes]:
        await trio.lowlevel.checkpoint()
        return set() if self.scans in self.referred_at else set(segments)

    def free(self, segments: Iterable[bytes]) -> None:
        self.named |= OLD in segments

    async def read(self, _segment: object, _at: int, _length: int) -> bytes:
        await trio.lowlevel.checkpoint()
        if not self.readable:
            raise NotFound("too few fragments")
        return WHOLE

    async def pack(self, sealed: Sequence[EncryptedChunk], **_how: object) -> list[ChunkRef]:
        await trio.lowlevel.checkpoint()
        return [
            ChunkRef(
                chunk_id=chunk.chunk_id,
                segment=NEW,
                data=2,
                parity=2,
                segment_length=len(WHOLE),
                at=0,
                stored=len(chunk.blob),
                raw=chunk.raw,
                key_version=1,
            )
            for chunk in sealed
        ]

    async def command(
        self, _group: int, command: shard_commands.Relocate, *, timeout_s: float
    ) -> results.Relocated:
        del timeout_s
        await trio.lowlevel.checkpoint()
        assert command.segment == OLD
        self.switched.append(self.scans)
        return results.Relocated(replaced=1)


@pytest.mark.parametrize("cursor", [b"", b"64"])
@pytest.mark.parametrize("referred_at", [(), (1,), (3,), (1, 3)])
def test_a_segment_committed_after_its_group_was_scanned_is_rewritten(
    referred_at: tuple[int, ...], cursor: bytes
) -> None:
    cluster = Cluster(referred_at)
    job = cast("Any", SimpleNamespace(cursor=cursor))

    async def main() -> None:
        with trio.fail_after(600):
            await cluster.rewriter.run(job, cluster.context)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert cluster.switched == list(referred_at)
    assert cluster.scans == COLLECTED_AFTER


@pytest.mark.parametrize(("full_for", "measurements"), [(0, 1), (3, 4), (99, ROOM_WAITS_MAX)])
def test_a_batch_waits_a_limited_time_for_free_space(full_for: int, measurements: int) -> None:
    cluster = Cluster((1,))
    cluster.full_for = full_for
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(cluster.rewriter.run, cast("Any", None), cluster.context, clock=clock)
    assert (cluster.measurements, cluster.switched) == (measurements, [1])


def test_an_unreadable_segment_is_a_finding_and_is_not_waited_for() -> None:
    cluster = Cluster(range(99), readable=False)
    job = cast("Any", SimpleNamespace(cursor=b""))
    trio.run(cluster.rewriter.run, job, cluster.context)
    assert cluster.context.findings == 1
    assert cluster.scans == 1


def test_later_scans_skip_the_windows_that_had_nothing_to_convert() -> None:
    cluster = Cluster((1, 3))
    holding, starts = cluster.window, []

    async def window(parties: dict[int, Any], after: bytes, omit: object) -> Any:
        starts.append(after)
        listing = (await holding(parties, after, omit))[0] if after == b"m" else {}
        return listing, {b"": b"m", b"m": b"p", b"p": None}[after]

    cluster.window = window  # type: ignore[method-assign]
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(cluster.rewriter.run, None, cluster.context, clock=clock)
    assert cluster.switched == [1, 3]
    assert starts == [b"", b"m", b"p"] + [b"m"] * (COLLECTED_AFTER - 1)
