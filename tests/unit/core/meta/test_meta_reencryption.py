"""Re-encryption finds all chunks under old keys, and retired keys are refused."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cfs.core.api.meta import CopyRange, Extent
from cfs.core.api.store import ChunkRef
from cfs.core.errors import Condemned, FsError
from cfs.core.ids import first_key_version
from cfs.core.meta import commands, key_floors, read, reencryption, seeding
from cfs.core.meta.reencryption import OldKeyQuery, old_pages
from tests.model.shard_world import World, check, chunk, inline
from tests.unit.core.meta.test_meta_files import commit, file, layout, segment


def reencrypted(extent: Extent, to: int = 70) -> tuple[bytes, ChunkRef]:
    return extent.chunk_id, ChunkRef(
        chunk_id=b"n" + extent.chunk_id[1:],
        segment=segment(to),
        data=2,
        parity=1,
        segment_length=1 << 20,
        at=77,
        stored=99,
        raw=extent.raw,
        key_version=2,
        frames=b"index",
    )


def pages_with_old_keys(world: World, below: int = 2) -> list[reencryption.OldPage]:
    pages: list[reencryption.OldPage] = []
    after = b""
    while True:
        reply = old_pages(world.kvs[0], OldKeyQuery(below=below, after=after))
        pages += reply.pages
        after = reply.after
        if not after:
            return pages


def reencrypt(world: World) -> int:
    pages = pages_with_old_keys(world)
    chunks = {reencrypted(e) for page in pages for e in page.extents}
    done = world.one(
        0, commands.Reencrypt(pages=tuple(p.key for p in pages), chunks=tuple(sorted(chunks)))
    )
    check(world)
    return int(done.replaced)


@pytest.mark.parametrize("looked_at", [1, 512])
def test_live_and_snapshot_chunks_are_reencrypted(
    looked_at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reencryption, "SCANNED_MAX", looked_at)
    world = World()
    files = [file(world, b"f%d" % n) for n in range(3)]
    commit(world, files[0], chunk(0, 100, 1), inline(100, 20, 2))
    commit(world, files[1], chunk(30, 10, 1, skip=5, raw=100))
    commit(world, files[2], replace(chunk(0, 9, 3), key_version=2))
    world.one(0, commands.TakeSnapshot(epoch=1))
    commit(world, files[0], chunk(0, 50, 4), inline(90, 30, 5))  # the snapshot keeps the old
    before = [layout(world, ino) for ino in files]
    assert {e.inline for page in pages_with_old_keys(world) for e in page.extents if e.inline} == {
        inline(0, 1, label).inline for label in (2, 5)
    }
    assert reencrypt(world) == 6
    assert {e.frames for e in layout(world, files[0])} == {b"index"}
    assert not pages_with_old_keys(world)
    for ino, old in zip(files, before, strict=True):
        shown = [(e.offset, e.length, e.skip, e.chunk_id[1:]) for e in layout(world, ino)]
        assert shown == [(e.offset, e.length, e.skip, e.chunk_id[1:]) for e in old]
    world.one(0, commands.DropSnapshot(epoch=1))
    for _ in range(5):
        world.apply(0)
    check(world)


def test_extents_under_a_retired_key_are_refused() -> None:
    world = World()
    first, other = file(world), file(world, b"g")
    commit(world, first, chunk(0, 100, 1), inline(100, 20, 2))
    world.one(0, commands.RetireKeys(below=2))
    world.one(0, commands.RetireKeys(below=1))  # a delayed command
    for extent in (chunk(0, 9, 3), inline(0, 9, 3)):
        with pytest.raises(Condemned, match="retired key"):
            commit(world, other, extent)
    with pytest.raises(Condemned):
        world.op(CopyRange(ino=other, to=0, source=first, start=0, length=120, mtime_ns=1))
    commit(world, other, replace(inline(0, 9, 3), key_version=2))
    reencrypt(world)
    world.op(CopyRange(ino=other, to=0, source=first, start=0, length=120, mtime_ns=1))
    check(world)


def test_invalid_replacements_are_refused() -> None:
    world = World()
    commit(world, file(world), extent := chunk(0, 100, 1))
    pages = tuple(page.key for page in pages_with_old_keys(world))
    old, ref = reencrypted(extent)
    with pytest.raises(FsError):
        world.one(0, commands.Reencrypt(pages=pages, chunks=((old, replace(ref, at=1 << 20)),)))
    world.one(0, commands.Condemn(round=1, segments=(ref.segment,)))
    with pytest.raises(Condemned):
        world.one(0, commands.Reencrypt(pages=pages, chunks=((old, ref),)))
    longer = replace(ref, segment=segment(71), raw=7)
    gone = (*pages, pages[0][:-1] + b"\7")
    assert world.one(0, commands.Reencrypt(pages=gone, chunks=((old, longer),))).replaced == 0
    check(world)


def test_each_volume_has_its_own_floor_also_in_an_added_shard() -> None:
    old, added = World(), World(2)
    red, blue = first_key_version(1), first_key_version(2)
    old.one(0, commands.RetireKeys(below=0, floors=(red + 1,)))
    old.one(0, commands.RetireKeys(below=0, floors=(red,)))  # a delayed command
    assert old.kvs[0].get(b"f\0\1").hex() == "010000000091ce00010002"
    floors = seeding.template(old.kvs[0], seeding.GetTemplate()).key_floors
    added.one(1, commands.Seed(number=1, key_floors=floors))
    for kv in (old.kvs[0], added.kvs[1]):
        versions = (1, red, red + 1, blue)
        assert [v for v in versions if key_floors.is_retired(kv, read.totals(kv), v)] == [red]
