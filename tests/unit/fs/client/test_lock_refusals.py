"""Tests that a request which must not block is refused only for a lock that a program may hold."""

from __future__ import annotations

import errno
import os

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.locking import JOB_OWNER, LOCK_GRACE_S, OFFSET_MAX
from cfs.core.errors import FsError
from cfs.core.lock_hosts import host_id
from cfs.fs.client.files import Files
from cfs.fs.client.host_locks import HostLocks
from cfs.fs.meta.leases.lock_queue import POSITION_TTL_S
from tests.unit.fs.client.world import World, run

WRITE, NONE = 1, 2
FLOCK = pytest.mark.parametrize("flock", [False, True])


async def lock(files: Files, ino: int, kind: int = WRITE, **options: bool | int) -> None:
    await files.setlk(ino, 1, 0, OFFSET_MAX, kind, 1, **{"wait": False, **options})


async def refused(files: Files, ino: int, *, flock: bool) -> None:
    with pytest.raises(FsError) as caught:
        await lock(files, ino, flock=flock)
    assert caught.value.errno == errno.EAGAIN


async def clients(world: World, **limits: bool) -> tuple[Files, Files, int]:
    a, b = await world.client("a", **limits), await world.client("b")
    return a, b, (await b.write_file("/f", b"", sync=True)).ino


@FLOCK
@pytest.mark.parametrize("elects", [False, True])
@pytest.mark.parametrize("holder", ["program", "gateway", "job"])
def test_only_a_job_loses_its_lock_within_the_grace_period(
    holder: str, *, elects: bool, flock: bool
) -> None:
    is_job = holder == "job"

    async def scenario(world: World) -> None:
        a, b, ino = await clients(world, serves_programs=holder == "program")
        owner = JOB_OWNER if is_job else 1
        await a.setlk(ino, owner, 0, OFFSET_MAX, WRITE, 1, wait=False, flock=flock)
        await trio.sleep(2 * LOCK_GRACE_S)
        await refused(b, ino, flock=flock)
        world.cut.add("a")
        if elects:
            world.lead(2)
        with trio.fail_after(10):
            await (lock(b, ino, flock=flock) if is_job else refused(b, ino, flock=flock))

    run(scenario, seeds=1)


@pytest.mark.parametrize("asker", ["flock", "POSIX", "NFS"])
def test_the_turn_of_a_dead_waiter_refuses_no_lock(asker: str) -> None:
    async def scenario(world: World) -> None:
        (a, b, ino), flock = await clients(world), asker == "flock"
        await lock(b, ino, flock=flock)
        world.nursery.start_soon(lambda: lock(a, ino, flock=flock, wait=True))
        await trio.sleep(1)
        world.cut.add("a")
        await lock(b, ino, NONE, flock=flock)
        began = trio.current_time()
        if asker == "NFS":
            host = host_id("192.0.2.1", b"client")
            assert await HostLocks(b.client).set(meta.Lock(ino=ino, owner=1, kind=WRITE, host=host))
        else:
            await lock(b, ino, flock=flock)
        assert 0.5 < trio.current_time() - began < POSITION_TTL_S + 1

    run(scenario, seeds=1)


@FLOCK
def test_an_interrupted_request_refuses_no_lock(*, flock: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, ino = await clients(world)
        await lock(a, ino, flock=flock)
        await lock(a, ino, NONE, flock=flock)
        world.reply_delay = lambda method, request: (
            0.5 * (method == "meta.mutate" and request.session == a.client.session.id)
        )
        with trio.move_on_after(0.1) as scope:
            await lock(a, ino, flock=flock)
        assert scope.cancelled_caught
        await lock(b, ino, flock=flock)

    run(scenario, seeds=1)


@FLOCK
def test_a_blanket_lock_that_has_outlived_its_lease_refuses_no_lock(*, flock: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, ino = await clients(world)
        fh = await a.open(ino, os.O_RDWR)
        for kind in (WRITE, NONE) * 6 + (WRITE,):
            await lock(a, ino, kind, flock=flock, fh=fh)
        await a.write(fh, 0, b"data")
        await lock(a, ino, NONE, flock=flock, fh=fh)
        assert a.client.locks.is_local(ino)
        world.cut.add("a")
        assert await b.read_file("/f") == b""
        world.cut.clear()
        world.call_delay = lambda method, request: (
            0.5 * (method == "meta.mutate" and request.session == a.client.session.id)
        )
        await a.client.session.ensure(0, a.client.deadline())
        assert a.client.locks.blanketed()
        await lock(b, ino, flock=flock)
        before = await b.read_file("/f")
        await trio.sleep(10)
        assert await b.read_file("/f") == before

    run(scenario, seeds=1)
