"""Tests for readahead during sequential reads."""

from __future__ import annotations

import os

import trio

from cfs.fs.client.limits import MIB
from tests.unit.fs.client.world import World, run

PIECE = 128 << 10
LIMITS = {"layout": 4 * MIB, "readahead_min": MIB, "readahead_max": MIB}


def test_reordered_sequential_reads_never_wait_for_a_layout() -> None:
    async def scenario(world: World) -> None:
        writer, reader = await world.client("a"), await world.client("b", **LIMITS)
        fh, attr = await writer.create_file(1, b"f", 0o644, os.O_WRONLY)
        await writer.write(fh, 0, bytes(12 * MIB))
        await writer.fsync(fh)
        fh = await reader.open(attr.ino, os.O_RDONLY)
        await reader.read(fh, 0, 2 * PIECE)
        for number in range(2, 12 * MIB // PIECE):
            await trio.sleep(0.01)
            assert reader.try_read(fh, (number ^ 1) * PIECE, PIECE) == bytes(PIECE)
        assert world.data.prefetched >= 11 * MIB

    run(scenario, seeds=1)


def test_concurrent_reads_share_a_layout_request() -> None:
    async def scenario(world: World) -> None:
        writer, reader = await world.client("a"), await world.client("b", **LIMITS)
        fh, attr = await writer.create_file(1, b"f", 0o644, os.O_WRONLY)
        await writer.write(fh, 0, bytes(12 * MIB))
        await writer.fsync(fh)
        fh = await reader.open(attr.ino, os.O_RDONLY)
        await reader.read(fh, 4096, 1)
        before = world.calls("meta.layout")
        async with trio.open_nursery() as nursery:
            for number in range(16):
                nursery.start_soon(reader.read, fh, 11 * MIB + number * 4096, 1)
        assert world.calls("meta.layout") == before + 1

    run(scenario, seeds=1)
