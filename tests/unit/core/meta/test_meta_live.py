"""Tests the metadata query that finds mostly unused segments and chunks for data compaction."""

from __future__ import annotations

from msgspec.structs import replace

from cfs.core.api.meta import Extent, SetAttr
from cfs.core.meta import live, queries, read
from cfs.core.meta.commands import TakeSnapshot
from cfs.core.segment.container import built_length
from tests.model.shard_world import World, chunk, live_chunks
from tests.unit.core.meta.test_meta_files import commit, file, segment

SIZE = 100_000


def large(offset: int, label: int, *, of: int = 4) -> Extent:
    """Return an extent for one of several equal chunks that fill a segment."""
    extent = chunk(offset, SIZE, label)
    return replace(
        extent, at=label % of * SIZE, stored=SIZE, segment_length=built_length(of, of * SIZE)
    )


def query_live(world: World, query: live.Live | None = None) -> live.LiveReply:
    return queries.decode_live(queries.answer(world.kvs[0], queries.encode(query or live.Live())))


def test_a_mostly_live_segment_is_reported_by_id_only() -> None:
    world = World()
    ino = file(world)
    commit(world, ino, *(large(n * SIZE, n) for n in range(3)))
    reply = query_live(world)
    assert (reply.full, reply.parts, reply.thin) == (segment(1), (), ())


def test_a_third_that_is_dead_makes_a_segment_sparse() -> None:
    world = World()
    ino = file(world)
    commit(world, ino, *(large(n * SIZE, n, of=3) for n in range(3)))
    commit(world, ino, chunk(0, SIZE, 9, segment=2))
    reply = query_live(world, live.Live(segments=(segment(1),)))
    assert not reply.full
    (part,) = reply.parts
    assert part.chunks == (SIZE, SIZE, SIZE, 2 * SIZE, SIZE, SIZE)
    assert (part.data, part.parity) == (2, 1)
    assert part.segment_length > 3 * SIZE
    assert not reply.thin


def test_files_that_use_little_of_their_chunks_are_reported() -> None:
    world = World()
    cut, whole = file(world, b"cut"), file(world, b"whole")
    commit(world, cut, large(0, 1, of=1))
    commit(world, whole, replace(large(0, 2, of=1), segment=segment(2)))
    world.op(SetAttr(ino=cut, size=SIZE // 10))
    reply = query_live(world)
    assert reply.thin == (live.Thin(ino=cut, wasted=SIZE - SIZE // 10),)
    assert [p.chunks for p in reply.parts] == [(0, SIZE, SIZE // 10)]
    commit(world, whole, large(0, 1, of=1))
    assert not query_live(world, live.Live(segments=(segment(1),))).thin, "another file uses it all"


def test_a_chunk_used_by_a_snapshot_is_fully_live() -> None:
    world = World()
    ino = file(world)
    commit(world, ino, large(0, 1, of=1))
    world.op(SetAttr(ino=ino, size=SIZE // 10))
    world.one(0, TakeSnapshot(epoch=1))
    assert query_live(world).full == segment(1), "the snapshot shares the live page"
    world.op(SetAttr(ino=ino, size=SIZE // 20))
    assert query_live(world).full == segment(1)


def test_an_unchanged_shard_is_not_scanned() -> None:
    world = World()
    ino = file(world)
    commit(world, ino, large(0, 1))
    seen = query_live(world).changes
    assert query_live(world, live.Live(changes=seen)) == live.LiveReply(changes=seen)
    commit(world, ino, large(0, 2))
    assert query_live(world, live.Live(changes=seen)).parts


def test_a_reply_is_limited_and_the_next_one_resumes() -> None:
    world = World()
    inos = [file(world, b"f%d" % n) for n in range(40)]
    for n, ino in enumerate(inos):
        commit(world, ino, chunk(0, 100, n, segment=n // 8))
        commit(world, ino, chunk(5 << 26, 100, n + 100, segment=n // 8))
    reply = live.live_page(world.kvs[0], live.Live(), work_max=100)
    assert reply.after
    assert sum(len(p.chunks) for p in reply.parts) < 3 * 2 * len(inos)
    chunks = live_chunks(world.kvs[0], 100)
    assert {s: len(c) for s, c in chunks.items()} == {segment(n): 16 for n in range(5)}
    assert read.references(world.kvs[0], segment(0)) == 16
