"""A shard finds chunks by the files that use them, in snapshots too."""

from msgspec.structs import replace

from cfs.core.api.chunks import FileRange
from cfs.core.api.meta import Acquire, Commit, Create
from cfs.core.meta.chunk_search import MISSING, ChunksIn, UsersOf, chunks_in, users_of
from cfs.core.meta.commands import TakeSnapshot
from tests.model.shard_world import REG, World, chunk, inline

FAR = 1 << 30


def file_with(world, *extents):
    ino = world.op(Create(parent=1, name=b"f", mode=REG | 0o644, uid=0, gid=0))[0].ino
    world.op(Acquire(ino=ino))
    world.op(Commit(ino=ino, extents=extents, mtime_ns=1))
    return ino


def test_chunks_are_found_in_the_live_file_in_snapshots_and_inline():
    world, old, new, small = World(), chunk(FAR, 100, 1), chunk(FAR, 100, 2), inline(0, 10, 3)
    ino = file_with(world, small, old)
    world.one(0, TakeSnapshot(epoch=1))
    world.op(Commit(ino=ino, extents=(new,), mtime_ns=2))
    ranges = FileRange(ino, 0, 10), FileRange(ino, FAR + 50, FAR + 60)
    found = chunks_in(world.kvs[0], ChunksIn(ranges=ranges, inline=(small.chunk_id,)))
    assert {ref.chunk_id for ref in found.refs} == {old.chunk_id, new.chunk_id}
    assert [copy.blob for copy in found.inline] == [small.inline]
    (user,) = users_of(world.kvs[0], UsersOf(segments=(old.segment,))).ranges
    assert (user.ino, user.start) == (ino, FAR)


def test_only_readable_data_fills_a_range():
    world = World()
    missing = replace(chunk(FAR, 100, 2), segment=MISSING + bytes(8))
    ino = file_with(world, chunk(0, 100, 1), missing)
    starts = 50, 100, FAR, 2 * FAR
    query = ChunksIn(ranges=tuple(FileRange(ino, start, start + 100) for start in starts))
    assert [span.start for span in chunks_in(world.kvs[0], query).filled] == [50]
