"""Tests suspended leases, and taking the leases of a whole directory (`directory_leases`)."""

from __future__ import annotations

import os
import random
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import LOCK_GRACE_S
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.client.leases.idle_writes import SUSPENDED_BYTES_MAX, SUSPENDED_S
from tests.unit.fs.client.test_stalls import LEADERS
from tests.unit.fs.client.world import World, run

IDLE_S = 2.5


async def idle_files(world: World, count: int, **limits: Any) -> tuple[Files, int, list[int]]:
    """Return a client, a directory, and the files that it wrote there before a pause."""
    a = await world.client("a", **limits)
    await a.getattr(1)
    top = (await a.mkdir(1, b"top", 0o755)).ino
    inos = [(await a.write_file(f"/top/{number}", b"old")).ino for number in range(count)]
    await a.sync()
    await trio.sleep(IDLE_S)
    world.log.clear()
    return a, top, inos


def sent(world: World, kind: type) -> list[Any]:
    requests = (request for _, _, request in world.log if isinstance(request, meta.Mutate))
    return [op for request in requests for op in request.ops if isinstance(op, kind)]


def on_record(world: World, files: Files) -> tuple[set[int], set[int]]:
    """Return the inodes of a client's WRITE leases with a grace period, and without."""
    state, session = world.shared.state, files.client.session.id
    held = set(read.leases_of(state, session))
    suspended = {ino for ino in held if read.is_suspended(state, session, ino)}
    assert bool(suspended) == any(state.scan(b"Z", b"["))
    return held - suspended, suspended


async def change(files: Files, how: str, top: int, number: int, ino: int) -> None:
    if how == "rename":
        await files.rename(top, b"%d" % number, top, b"new%d" % number)
    elif how == "unlink":
        await files.unlink(top, b"%d" % number)
    elif how == "chmod":
        await files.setattr(ino, mode=0o600)
    else:
        fh = await files.open(ino, os.O_WRONLY)
        await files.write(fh, 0, b"new")
        await files.release(fh)


@pytest.mark.parametrize("how", ["rename", "unlink", "chmod", "write"])
def test_slow_changes_in_random_order_acquire_no_suspended_lease_again(how: str) -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 200)
        assert on_record(world, a) == (set(), set(inos))
        for number in random.Random(1).sample(range(200), 200):
            await change(a, how, top, number, inos[number])
            await trio.sleep(0.02)
        assert len(sent(world, meta.ResumeLeases)) <= 4
        assert {i for op in sent(world, meta.Acquire) for i in (op.ino, *op.more)} <= {top}
        await a.sync()
        await trio.sleep(IDLE_S)
        assert not on_record(world, a)[0].intersection(inos if how != "unlink" else ())

    run(scenario, seeds=1)


@pytest.mark.parametrize("how", ["rename", "unlink"])
@pytest.mark.old_level
def test_changes_in_random_order_acquire_downgraded_leases_at_once(how: str) -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 300)
        assert on_record(world, a) == (set(), set())
        for number in random.Random(1).sample(range(300), 300):
            await change(a, how, top, number, inos[number])
            await trio.sleep(0.01)
        assert len(sent(world, meta.Acquire)) <= 12

    run(scenario, seeds=1, level=levels.SUSPENDED_LEASES - 1)


@pytest.mark.parametrize("level", [levels.SUSPENDED_LEASES - 1, levels.newest()])
def test_a_few_changes_take_only_their_own_leases(level: int) -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 40)
        await change(a, "write", top, 7, inos[7])
        assert on_record(world, a)[0] == {inos[7]}

    run(scenario, seeds=1, level=level)


@LEADERS
@pytest.mark.parametrize("how", ["rename", "write"])
def test_a_dead_machine_delays_only_what_it_was_changing(
    leaders: tuple[int, ...], how: str
) -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 6)
        await a.make_directories("/other")
        other = (await a.write_file("/other/file", b"other", sync=True)).ino
        await trio.sleep(IDLE_S)
        for number in range(5):
            await change(a, how, top, number, inos[number])
        assert other in on_record(world, a)[1]
        world.cut.add("a")
        began = trio.current_time()
        for leader in leaders:
            world.lead(leader)
        b = await world.client("b")
        with trio.fail_after(5):
            assert await b.read_file("/other/file") == b"other"
            await b.write_file("/other/file", b"from b", sync=True)
        await b.getattr(inos[4])
        assert trio.current_time() - began >= LOCK_GRACE_S - 1
        world.cut.clear()
        assert await a.read_file("/other/file") == b"from b"

    run(scenario, seeds=1)


def test_a_suspended_lease_that_was_revoked_is_not_resumed() -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 1)
        b = await world.client("b")
        world.cut.add("a")
        world.nursery.start_soon(change, a, "write", top, 0, inos[0])
        await b.write_file("/top/0", b"from b", sync=True)
        world.cut.clear()
        await trio.sleep(10)
        await a.sync()
        assert await b.read_file("/top/0") == b"newm b"

    run(scenario, seeds=1)


def test_a_late_suspension_spares_a_lease_that_was_acquired_again() -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 1)
        await change(a, "chmod", top, 0, inos[0])
        world.call_delay = lambda _method, request: (
            3.0 * any(isinstance(op, meta.SuspendLeases) for op in getattr(request, "ops", ()))
        )
        await trio.sleep(2)
        assert sent(world, meta.SuspendLeases)
        for _ in range(20):
            await change(a, "chmod", top, 0, inos[0])
            assert on_record(world, a) == (set(inos), set())
            await trio.sleep(0.2)

    run(scenario, seeds=1)


@pytest.mark.parametrize("cause", ["time", "a reader"])
def test_suspended_leases_are_downgraded_and_their_caches_kept(cause: str) -> None:
    async def scenario(world: World) -> None:
        a, _, inos = await idle_files(world, 20)
        epochs = [a.lease_epoch(ino) for ino in inos[1:]]
        if cause == "time":
            await trio.sleep(SUSPENDED_S)
        else:
            await (await world.client("b")).getattr(inos[0])
            await a.write_file("/top/later", b"", sync=True)
            await trio.sleep(IDLE_S)
        assert on_record(world, a) == (set(), set())
        assert [a.lease_epoch(ino) for ino in inos[1:]] == epochs

    run(scenario, seeds=1)


def test_the_limit_on_leases_downgrades_the_suspended_ones() -> None:
    async def scenario(world: World) -> None:
        a, _, inos = await idle_files(world, 16, writable=16)
        for number in range(8):
            await a.write_file(f"/top/more{number}", b"")
        await trio.sleep(IDLE_S)
        assert len(on_record(world, a)[1]) <= 16
        assert all(a.client.cache.attr(ino) for ino in inos)

    run(scenario, seeds=1)


def test_large_and_open_files_are_downgraded_at_once() -> None:
    async def scenario(world: World) -> None:
        a, top, inos = await idle_files(world, 1)
        await a.write_file("/top/large", bytes(SUSPENDED_BYTES_MAX) + b"x", sync=True)
        await a.create_file(top, b"open", 0o644, os.O_WRONLY)
        await trio.sleep(IDLE_S)
        assert on_record(world, a) == (set(), set(inos))

    run(scenario, seeds=1)
