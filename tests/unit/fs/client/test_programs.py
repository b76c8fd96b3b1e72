"""Tests that a program which has lost a lock or a lock file changes nothing, and others go on."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable, Iterator

import msgspec
import pytest
import trio

from cfs.core.api.locking import OFFSET_MAX
from cfs.core.errors import FsError
from cfs.fs.client import recovery_log
from cfs.fs.client.files import Files
from cfs.fs.client.programs import CURRENT
from tests.unit.fs.client.test_recovery import replayed
from tests.unit.fs.client.test_stalls import READ, WRITE
from tests.unit.fs.client.test_write_grace import TAKES, Take, by_mkdir, clients, give_back
from tests.unit.fs.client.world import World, run

JOB, BYSTANDER = 100, 200


@contextlib.contextmanager
def running(program: int) -> Iterator[None]:
    token = CURRENT.set(program)
    try:
        yield
    finally:
        CURRENT.reset(token)


async def changes(a: Files) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return every kind of change, in a directory that has nothing to do with the lock."""
    data = (await a.mkdir(1, b"data", 0o755)).ino
    await a.mkdir(data, b"directory", 0o755)
    ino = (await a.write_file("/data/file", b"old", sync=True)).ino
    source = await a.open((await a.write_file("/data/source", b"new", sync=True)).ino, os.O_RDONLY)
    fh = await a.open(ino, os.O_RDWR)
    return {
        "write": lambda: a.write(fh, 0, b"new"),
        "punch": lambda: a.fallocate(fh, 3, 0, 2),
        "extend": lambda: a.fallocate(fh, 0, 0, 1 << 30),
        "copy": lambda: a.copy_file_range(source, 0, fh, 0, 3),
        "truncate": lambda: a.open(ino, os.O_WRONLY | os.O_TRUNC),
        "chmod": lambda: a.setattr(ino, mode=0),
        "setxattr": lambda: a.setxattr(ino, b"user.a", b""),
        "create": lambda: a.write_file("/data/new", b""),
        "mkdir": lambda: a.mkdir(1, b"new", 0o755),
        "link": lambda: a.link(ino, data, b"link"),
        "rename": lambda: a.rename(data, b"source", data, b"file"),
        "move": lambda: a.rename(data, b"file", 1, b"moved"),
        "unlink": lambda: a.unlink(data, b"file"),
        "rmdir": lambda: a.rmdir(data, b"directory"),
    }


async def refused(change: Callable[[], Awaitable[object]]) -> None:
    with running(JOB), pytest.raises(FsError, match="may change nothing"):
        await change()


async def check_untouched(b: Files) -> None:
    assert {e.name for e in await b.list_directory("/data")} == {b"directory", b"file", b"source"}
    assert await b.read_file("/data/file") == b"old"
    assert (await b.walk("/data/file")).mode & 0o400


@TAKES
@pytest.mark.parametrize("waiting", [False, True], ids=["afterwards", "during the stall"])
def test_a_program_that_has_lost_a_name_changes_nothing(take: Take, *, waiting: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        with running(JOB):
            attempts = await changes(a)
            await a.sync()
            await take(a, work)
        world.cut.add("a")
        await take(b, work)
        await give_back(b, work, take)
        async with trio.open_nursery() as nursery:
            if not waiting:
                world.cut.clear()
                await a.sync_names()
            for change in attempts.values():
                nursery.start_soon(refused, change)
            await trio.sleep(1)
            world.cut.clear()
        await check_untouched(b)
        with running(BYSTANDER):
            await a.write_file("/data/file", b"bystander", sync=True)
        with running(JOB):
            assert await a.read_file("/data/file") == b"bystander"

    run(scenario, seeds=1)


async def lock(files: Files, kind: int = WRITE) -> int:
    ino = (await files.walk("/work/token")).ino
    fh = await files.open(ino, os.O_RDONLY)
    await files.setlk(ino, 1, 0, OFFSET_MAX, kind, 1, wait=True, flock=True, fh=fh)
    return fh


@pytest.mark.parametrize("kind", [READ, WRITE])
def test_a_program_that_has_lost_a_write_lock_changes_nothing_until_it_closes_it(kind: int) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        with running(JOB):
            attempts = await changes(a)
            fh = await lock(a, kind)
        world.cut.add("a")
        await lock(b)
        world.cut.clear()
        if kind == WRITE:
            for change in attempts.values():
                await refused(change)
            await check_untouched(b)
            await a.release(fh)
        with running(JOB):
            await attempts["write"]()

    run(scenario, seeds=1)


@pytest.mark.parametrize("change", ["write", "truncate", "rename", "move"])
def test_changes_under_a_lost_lock_are_not_sent_after_the_next_holder_has_read(change: str) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        with running(JOB):
            attempts = await changes(a)
            await a.list_directory("/")
            await lock(a)
        world.cut.add("a")

        async def attempt() -> None:
            with running(JOB), contextlib.suppress(FsError):
                await attempts[change]()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(attempt)
            await lock(b)
            await check_untouched(b)
            world.cut.clear()
        await trio.sleep(10)
        await check_untouched(b)

    run(scenario, seeds=1)


def test_the_next_daemon_keeps_the_fence() -> None:
    async def scenario(world: World) -> None:
        memory, outer = recovery_log.create(), world.nursery
        async with trio.open_nursery() as world.nursery:
            a, b, work = await clients(world)
            a.client.recovery_log.start(memory, msgspec.msgpack.encode(a.state()))
            with running(JOB):
                await by_mkdir(a, work)
            world.cut.add("a")
            await by_mkdir(b, work)
            world.cut.clear()
            await a.sync_names()
            world.nursery.cancel_scope.cancel()
        world.nursery, state = outer, replayed(memory)
        os.close(memory)
        successor = await world.client("a", state.session)
        successor.take_over(state)
        await successor.recover()
        await refused(lambda: successor.mkdir(1, b"new", 0o755))
        successor.client.ledger.ended(JOB)
        with running(JOB):
            await successor.mkdir(1, b"new", 0o755)

    run(scenario, seeds=1)
