"""Tests that rewriting partly referenced data chunks changes nothing but the space used."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, nullcontext
from types import SimpleNamespace
from typing import Any, cast

import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.meta import ExtentKind
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.data.fragments import Segment
from cfs.fs.root.storage.segments.rechunker import Rechunker
from cfs.fs.root.storage.segments.retained import NoRoom
from cfs.fs.root.storage.segments.survey import SegmentUsage
from tests.unit.fs.client.world import Peer, World, run

SIZE = 40_000


async def _spend(_count: int) -> None:
    await trio.lowlevel.checkpoint()


PACE = cast("Any", SimpleNamespace(spend=_spend))


def rechunker(world: World, files: Files, replacing: Any = nullcontext) -> Rechunker:
    """Create the worker that frees space by rewriting chunks, set to take every partly used one."""

    @asynccontextmanager
    async def client() -> AsyncIterator[Files]:
        await trio.lowlevel.checkpoint()
        yield files

    async def call(_group: int, method: str, request: Any, **_how: Any) -> Any:
        return await world.serve(1, method, request, Peer(world, "root"))

    async def measure(segments: Iterable[bytes]) -> dict[bytes, SegmentUsage]:
        await trio.lowlevel.checkpoint()
        usages = {}
        for name in segments:
            usages[name] = usage = SegmentUsage(Segment(name, Profile(2, 1), 1 << 20))
            for _, extent in read.referrers(world.shared.state, name):
                usage.chunks[extent.at] = extent.stored
                usage.needs[extent.at] = 0 if extent.length < extent.raw else extent.stored
        return usages

    return Rechunker(
        client=client,
        shards=cast("Any", SimpleNamespace(call=call)),
        measure=measure,
        replacing=replacing,
    )


def partial(world: World, ino: int) -> int:
    """Count the extents of a file that use only part of their chunk."""
    extents, _ = read.layout(world.shared.state, ino, 0, 1 << 30, 1 << 30)
    return sum(e.kind is ExtentKind.CHUNK and e.length < e.raw for e in extents)


async def cut_and_patched(files: Files) -> tuple[int, bytes]:
    """Create a file that is partly overwritten and then truncated."""
    rng = random.Random(2)
    content = bytearray(rng.randbytes(SIZE))
    fh, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
    await files.write(fh, 0, bytes(content))
    await files.fsync(fh)
    for offset in (300, 9_000, 20_100):
        patch = rng.randbytes(700)
        content[offset : offset + 700] = patch
        await files.write(fh, offset, patch)
        await files.fsync(fh)
    await files.setattr(attr.ino, size=SIZE - 12_345)
    await files.release(fh)
    return attr.ino, bytes(content[: SIZE - 12_345])


def test_rechunking_keeps_data_and_times_and_leaves_no_partial_chunks() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a", inline=0, inline_awaited=0), await world.client("b")
        root = await world.client("root", inline=0, inline_awaited=0)
        ino, content = await cut_and_patched(a)
        before = await b.getattr(ino)
        assert partial(world, ino)
        written = await rechunker(world, root).rewrite([999_999, ino], PACE)
        assert 0 < written <= len(content)
        assert not partial(world, ino)
        after = await b.getattr(ino)
        assert (after.size, after.mtime_ns, after.ctime_ns, after.atime_ns) == (
            before.size,
            before.mtime_ns,
            before.ctime_ns,
            before.atime_ns,
        )
        assert await b.read_file("/f") == await a.read_file("/f") == content

    run(scenario)


def test_every_chunk_that_is_replaced_is_kept_first() -> None:
    async def scenario(world: World) -> None:
        root = await world.client("root", inline=0, inline_awaited=0)
        ino, _ = await cut_and_patched(root)

        def chunks() -> set[tuple[bytes, int]]:
            extents, _ = read.layout(world.shared.state, ino, 0, 1 << 30, 1 << 30)
            return {(extent.segment, extent.at) for extent in extents}

        def refuse(_segments: Any) -> Any:
            raise NoRoom("the list is full")

        before, kept = chunks(), set[bytes]()
        assert not await rechunker(world, root, refuse).rewrite([ino], PACE)
        assert chunks() == before
        await rechunker(world, root, lambda s: nullcontext(kept.update(s))).rewrite([ino], PACE)
        assert set() < {segment for segment, _ in before - chunks()} <= kept

    run(scenario)


def test_concurrent_writes_survive_rechunking() -> None:
    async def scenario(world: World) -> None:
        a, root = await world.client("a", inline=0), await world.client("root", inline=0)
        ino, content = await cut_and_patched(a)
        want = bytearray(content)

        async def write() -> None:
            fh = await a.open(ino, os.O_RDWR)
            for n in range(60):
                offset = n * 401
                want[offset : offset + 50] = bytes([n]) * 50
                await a.write(fh, offset, bytes([n]) * 50)
                await trio.sleep(0.001 * (n % 7))
            await a.release(fh)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            for _ in range(10):
                await rechunker(world, root).rewrite([ino], PACE)
        assert await a.read_file("/f") == await root.read_file("/f") == want

    run(scenario)
