"""Tests that closing a client either stores all changes or reports an error."""

from __future__ import annotations

import errno
import math
import os

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import DeadlineExceeded, FsError, Refused, Unavailable
from cfs.core.meta import read
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

LARGE = bytes(1 << 20)


async def write(files: Files, name: bytes, data: bytes) -> None:
    fh, _ = await files.create_file(1, name, 0o644, os.O_RDWR)
    await files.write(fh, 0, data)
    await files.release(fh)


def names(world: World) -> set[bytes]:
    return {e.name for e in read.listing(world.shared.state, 1, 0, 100)[0]}


def test_close_without_a_timeout_outlasts_a_long_outage() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await write(a, b"small", b"x")
        await write(a, b"large", LARGE)
        world.lead(None)

        async def back() -> None:
            await trio.sleep(3 * a.client.limits.timeout_s)
            world.lead(2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(back)
            await a.close(patience_s=math.inf)
        b = await world.client("b")
        assert await b.read_file("/small") == b"x"
        assert await b.read_file("/large") == LARGE

    run(scenario)


def test_close_raises_after_its_timeout() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await write(a, b"small", b"x")
        world.lead(None)
        began = trio.current_time()
        with pytest.raises(Exception) as raised:
            await a.close()
        assert isinstance(raised.value, Unavailable) or raised.value.errno == errno.ETIMEDOUT
        assert trio.current_time() - began < 3 * a.client.limits.timeout_s

    run(scenario)


def test_refused_file_does_not_affect_other_changes() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await write(a, b"refused", LARGE)
        world.data.fail = [Refused("revoked")]
        for i in range(20):
            await a.mkdir(1, b"d%d" % i, 0o755)
        await write(a, b"small", b"x")
        with pytest.raises(Refused):
            await a.close()
        assert names(world) >= {b"d%d" % i for i in range(20)}
        assert await (await world.client("b")).read_file("/small") == b"x"

    run(scenario)


def test_background_data_loss_is_reported_on_close() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        world.data.fail = [Refused("revoked")]
        await write(a, b"refused", LARGE)
        await trio.sleep(10 * a.client.limits.flush_age_s)
        assert not world.data.fail
        assert not a.client.buffer.used
        with pytest.raises(FsError, match="1 files or directories were lost"):
            await a.close()

    run(scenario)


def test_caller_can_clean_up_after_the_client_was_cancelled() -> None:
    """Test that a caller can still clean up after the file system client was cancelled.

    A client and its callers are cancelled in either order when the process exits.
    """

    async def scenario(world: World) -> None:
        async with trio.open_nursery() as world.nursery:
            a = await world.client("a")
            fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
            lane = a.client.session.trusted_lane(0)
            world.nursery.cancel_scope.cancel()
        commit = meta.Commit(ino=attr.ino, extents=(), size=1, mtime_ns=1)
        waiting = lane.enqueue(commit)
        a.client.abandoned(commit)
        await a.release(fh)
        with pytest.raises(DeadlineExceeded):
            await lane.result(waiting, deadline=trio.current_time() + 1)
        assert waiting.withdrawn

    run(scenario)
