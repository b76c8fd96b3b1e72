"""Reads of long ranges past the cache: each piece is what an ordinary read would return."""

import os
import random
from contextlib import aclosing

import pytest
import trio

from cfs.core.api.volumes import Limits
from cfs.core.ids import ROOT_INO
from cfs.fs.client import range_reader
from cfs.fs.client.buffer_pool import UNIT_BYTES
from cfs.fs.client.volume_rates import VolumeRates
from tests.unit.fs.client.world import run

DATA = random.Random(1).randbytes(2_000_000)
PIECE = 200_000


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(range_reader, "READ_BYTES", 100_000)
    monkeypatch.setattr(range_reader, "PIECE_BYTES", PIECE)


async def opened(world):
    """Return a reading client with its handle, and a writing client with its."""
    files, writer = await world.client("gateway"), await world.client("writer")
    out, attr = await writer.create_file(ROOT_INO, b"f", 0o644, os.O_RDWR)
    await writer.write(out, 0, DATA)
    await writer.fsync(out)
    return files, await files.open(attr.ino, os.O_RDWR), writer, out


async def rest_of(pieces):
    return b"".join([bytes(piece) async for piece in pieces])


@pytest.mark.parametrize(
    ("start", "stop"), [(0, len(DATA)), (1, 700_001), (65_536, 3 * 65_536), (1_000_000, 1 << 30)]
)
def test_a_long_range_is_read_past_the_cache(start, stop):
    async def scenario(world):
        files, fh, *_ = await opened(world)
        assert await rest_of(files.range_reader.read(fh, start, stop)) == DATA[start:stop]
        assert world.data.started_bytes == len(DATA[start:stop])

    run(scenario)


@pytest.mark.parametrize("good", [0, 1, 5])
def test_a_failed_piece_is_read_again(good):
    async def scenario(world):
        files, fh, *_ = await opened(world)
        world.data.fail_reads = [False] * good + [True]
        assert await rest_of(files.range_reader.read(fh, 0, len(DATA))) == DATA
        assert not world.data.fail_reads

    run(scenario)


@pytest.mark.parametrize("writer", ["other", "own"])
@pytest.mark.parametrize("change", ["write", "truncate", "extend"])
def test_a_change_is_seen_although_its_piece_was_read_ahead(writer, change):
    async def scenario(world):
        files, fh, other, out = await opened(world)
        changer, handle = (other, out) if writer == "other" else (files, fh)
        pieces, expected = files.range_reader.read(fh, 0, 1 << 30), bytearray(DATA)
        first = bytes(await anext(pieces))
        await trio.sleep(1)
        assert world.data.started_bytes > PIECE + 10
        if change == "write":
            expected[PIECE : PIECE + 3] = b"new"
            await changer.write(handle, PIECE, b"new")
        else:
            size = PIECE + 10 if change == "truncate" else len(DATA) + 300_000
            expected = expected[:size].ljust(size, b"\0")
            await changer.setattr((await files.lookup(ROOT_INO, b"f")).ino, size=size)
        assert first + await rest_of(pieces) == expected

    run(scenario)


def test_stalled_callers_hold_a_bounded_memory_and_delay_no_other(monkeypatch):
    monkeypatch.setattr(range_reader, "BUFFER_BYTES_MAX", 4 * UNIT_BYTES)

    async def scenario(world):
        files, fh, *_ = await opened(world)
        stalled = [files.range_reader.read(fh, 0, len(DATA)) for _ in range(5)]
        held = [await anext(pieces) for pieces in stalled]
        assert await rest_of(files.range_reader.read(fh, 0, len(DATA))) == DATA
        assert world.data.started_bytes <= 4 * PIECE
        for first, pieces in zip(held, stalled, strict=True):
            async with aclosing(pieces):
                assert bytes(first) + await rest_of(pieces) == DATA

    run(scenario)


def test_a_bandwidth_limit_applies_from_the_moment_that_it_is_set():
    async def scenario(world):
        files, fh, *_ = await opened(world)
        pieces = files.range_reader.read(fh, 0, len(DATA))
        first, began = bytes(await anext(pieces)), trio.current_time()
        files.client.volume_rates = VolumeRates()
        files.client.volume_rates.set_limits({0: Limits(bytes_per_s=100_000)})
        assert first + await rest_of(pieces) == DATA
        assert trio.current_time() - began > 10

    run(scenario)
