"""Tests that a slow link limits a client's unsent work, and that nothing else does."""

from __future__ import annotations

import math
import os
import stat
from typing import Any

import msgspec
import pytest
import trio

from cfs.core.api.meta import LockKind
from cfs.core.errors import Unavailable
from cfs.fs.client.files import Files
from cfs.fs.client.shards import backlog, session
from tests.unit.fs.client.world import World, run

MIB = 1 << 20
MBIT = 125_000


def is_probe(method: str, request: Any) -> bool:
    return method == "meta.renew" and not request.shards


async def client_on(world: World, rate: float) -> tuple[Files, int]:
    """Return a client whose requests take their time on a link, and its directory."""

    def delay(method: str, request: Any) -> float:
        padding = backlog.PROBE_BYTES * is_probe(method, request)
        return (len(msgspec.msgpack.encode(request)) + padding) / rate

    a = await world.client("a", wait_s=math.inf, attempt_s=100)
    await a.getattr(1)  # a reply that opens the session grants no lease
    work = (await a.mkdir(1, b"work", 0o755)).ino
    world.call_delay = delay
    return a, work


@pytest.mark.parametrize("rate", [MBIT, 3 * MBIT])
@pytest.mark.parametrize("work", ["files", "xattrs"])
def test_unsent_work_lasts_seconds_and_keeps_the_link_busy(rate: int, work: str) -> None:
    async def scenario(world: World) -> None:
        a, directory = await client_on(world, rate)
        began, size = trio.current_time(), 16_000 if work == "files" else 4000
        for number in range(20 * rate // size):
            if work == "files":
                await a.write_file(f"/work/{number}", bytes(size))
            else:
                ino = (await a.mknod(directory, b"%d" % number, stat.S_IFREG)).ino
                await a.setxattr(ino, b"user.a", bytes(size))
        acknowledged = trio.current_time()
        await a.sync()
        assert trio.current_time() - acknowledged < backlog.BACKLOG_S + 1.5
        assert trio.current_time() - began < 25

    run(scenario, seeds=1)


def test_a_fast_link_buffers_as_much_as_its_memory_holds() -> None:
    async def scenario(world: World) -> None:
        a, work = await client_on(world, 10_000 * MBIT)
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        fh, _ = await a.create_file(work, b"large", 0o644, os.O_WRONLY)
        for number in range(20):
            with trio.fail_after(0.01):
                await a.write(fh, number * MIB, bytes(MIB))
            await trio.sleep(0.5)
        probes = sum(is_probe(method, request) for method, _, request in world.log)
        assert 0 < probes - backlog.REPEATS <= 10 / backlog.VALID_S_MIN

    run(scenario, seeds=1)


def test_the_burst_of_a_traffic_shaper_does_not_lift_the_limit() -> None:
    async def scenario(world: World) -> None:
        a, work = await client_on(world, MBIT)
        shaped, burst = world.call_delay, [0.0] * 2
        world.call_delay = lambda *call: burst.pop() if burst and is_probe(*call) else shaped(*call)
        world.data.fail = [Unavailable("the link is slow")] * 100_000
        fh, _ = await a.create_file(work, b"large", 0o644, os.O_WRONLY)
        with trio.move_on_after(10):
            for number in range(20):
                await a.write(fh, number * MIB, bytes(MIB))
        assert not burst
        assert a.client.buffer.used < 2 * MIB

    run(scenario, seeds=1)


def test_a_fast_link_stores_a_file_in_one_piece() -> None:
    async def scenario(world: World) -> None:
        a, _ = await client_on(world, 1000 * MBIT)
        await a.write_file("/work/file", bytes(3 * MIB))
        assert not world.data.chunks

    run(scenario, seeds=1)


def test_data_that_cannot_be_stored_stops_no_other_file_on_a_slow_link() -> None:
    async def scenario(world: World) -> None:
        a, _ = await client_on(world, MBIT)
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        await a.write_file("/work/stuck", bytes(MIB))
        with trio.fail_after(15):
            for number in range(30):
                await a.write_file(f"/work/{number}", bytes(16_000))
        assert a.client.buffer.used >= MIB

    run(scenario, seeds=1)


def test_one_late_probe_does_not_limit_a_fast_link_for_long() -> None:
    async def scenario(world: World) -> None:
        a, work = await client_on(world, 10_000 * MBIT)
        delays = [0.2]
        world.reply_delay = lambda *call: delays.pop() if delays and is_probe(*call) else 0
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        fh, _ = await a.create_file(work, b"large", 0o644, os.O_WRONLY)
        with trio.fail_after(0.2 * backlog.VALID_PROBES + 1):
            for number in range(10):
                await a.write(fh, number * MIB, bytes(MIB))

    run(scenario, seeds=1)


@pytest.mark.parametrize("rate", [25, 10**6])
def test_a_slow_link_reasserts_no_large_cache(rate: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Sizes and rates are a thousandth of the real ones. The lock outlasts the reassertion."""

    def delay(method: str, request: Any) -> float:
        leases = len(request.held) * session.LEASE_BYTES if method == "meta.session" else 0
        return (leases + session.LEASE_PROBE_BYTES * is_probe(method, request)) / rate

    async def scenario(world: World) -> None:
        a, b = await world.client("a", attempt_s=100), await world.client("b")
        inos = [(await b.mknod(1, b"%d" % number, stat.S_IFREG)).ino for number in range(150)]
        await b.sync()
        await a.list_directory("/")
        fh = await a.open(inos[0], os.O_RDWR)
        await a.setlk(inos[0], 1, 0, 1, LockKind.WRITE, 1, wait=False, fh=fh)
        assert all(map(a.client.cache.attr, inos[1:]))
        world.call_delay = delay
        world.lead(2)
        with trio.move_on_after(100):
            await b.setlk(inos[0], 2, 0, 1, LockKind.WRITE, 2, wait=True)
            pytest.fail("a connected client has lost its lock")
        assert all(map(a.client.cache.attr, inos[1:])) == (rate > 25)
        await b.setattr(inos[1], mode=0o600)
        assert (await a.getattr(inos[1])).mode == stat.S_IFREG | 0o600

    monkeypatch.setattr(session, "LEASE_PROBE_BYTES", 64)
    run(scenario, seeds=1)
