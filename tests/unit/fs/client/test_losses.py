"""Tests that lost locks fence their handles, and that lost data is never hidden."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.cluster import Role
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.api.session import LOSSES_SHOWN_S
from cfs.core.api.volumes import WHOLE_CLUSTER
from cfs.core.errors import FsError
from cfs.fs.client import recovery
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel.journals import Journals
from cfs.fs.root.cluster.health.conditions import client_losses
from tests.unit.fs.client.world import World, run

READ, WRITE, NONE = 0, 1, 2
PID = 100
Call = Callable[[Files, int, int], Awaitable[Any]]
CALLS: dict[str, Call] = {
    "read": lambda a, _ino, fh: a.read(fh, 0, 10),
    "read at the end": lambda a, _ino, fh: a.read(fh, 1000, 10),
    "write": lambda a, _ino, fh: a.write(fh, 0, b"stale"),
    "mapped write": lambda a, _ino, fh: a.write(fh, 0, b"stale", placed=True),
    "fsync": lambda a, _ino, fh: a.fsync(fh),
    "truncate": lambda a, ino, fh: a.setattr(ino, size=1, fh=fh),
    "extend": lambda a, _ino, fh: a.fallocate(fh, 0, 0, 1 << 30),
    "punch": lambda a, _ino, fh: a.fallocate(fh, 3, 0, 3),
    "seek": lambda a, _ino, fh: a.lseek(fh, 0, os.SEEK_HOLE),
    "copy": lambda a, _ino, fh: a.copy_file_range(fh, 0, fh, 3, 2),
    "lock": lambda a, ino, fh: a.setlk(ino, 1, 50, 60, WRITE, PID, wait=True, fh=fh),
}


async def fails(call: Awaitable[Any], match: str = "") -> None:
    with pytest.raises(FsError, match=match or None) as caught:
        await call
    assert caught.value.errno == errno.EIO


async def locked(world: World, *, flock: bool = False) -> tuple[Files, Files, int, int]:
    """Return two clients, and a file with the handle through which the first has locked it."""
    a, b = await world.client("a"), await world.client("b")
    ino = (await a.write_file("/f", b"initial", sync=True)).ino
    fh = await a.open(ino, os.O_RDWR)
    await a.setlk(ino, 1, 0, 9, WRITE, PID, wait=False, flock=flock, fh=fh)
    return a, b, ino, fh


async def take_over(world: World, b: Files, ino: int, data: bytes, *, flock: bool = False) -> None:
    """Cut the first client off, and write under its lock as soon as that is possible."""
    world.cut.add("a")
    fh = await b.open(ino, os.O_RDWR)
    await b.setlk(ino, 2, 0, 9, WRITE, PID, wait=True, flock=flock, fh=fh)
    await b.write(fh, 0, data)
    await b.fsync(fh)
    await b.release(fh)


@pytest.mark.parametrize("name", CALLS)
def test_every_call_fails_after_a_lost_lock_even_if_it_began_earlier(name: str) -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fh = await locked(world)
        await take_over(world, b, ino, b"from b!")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails, CALLS[name](a, ino, fh), "locks were lost")
            await trio.sleep(0.1)
            world.cut.clear()
        assert await a.read_file("/f") == b"from b!"  # a new handle works, and fills the caches
        await fails(CALLS[name](a, ino, fh), "locks were lost")
        assert not a.trust_left_s(ino)
        await a.setlk(ino, 1, 0, OFFSET_MAX, NONE, PID, wait=False, fh=fh)
        await a.flush(fh, 1)
        await a.release(fh)
        assert a.trust_left_s(ino)
        assert await b.read_file("/f") == b"from b!"
        await b.setlk(ino, 2, 0, OFFSET_MAX, WRITE, PID, wait=False)

    run(scenario, seeds=1)


@pytest.mark.parametrize("flock", [False, True])
def test_only_the_handles_that_relied_on_the_lock_are_fenced(*, flock: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fh = await locked(world, flock=flock)
        a.handles.is_elsewhere = lambda thread, pid: thread != pid
        sibling, stranger = await a.open(ino, os.O_RDWR), await a.open(ino, os.O_RDWR)
        a.handle(sibling).opener, a.handle(stranger).opener = PID, PID + 1
        await take_over(world, b, ino, b"from b!", flock=flock)
        world.cut.clear()
        assert await a.read(stranger, 0, 10) == b"from b!"
        assert (fh in a.client.ledger.fenced, sibling in a.client.ledger.fenced) == (
            True,
            not flock,
        )
        await a.write(stranger, 0, b"F")
        await fails(a.write(stranger, 0, b"page", placed=True))
        await a.write(await a.open(ino, os.O_RDWR), 0, b"page", placed=True)
        await fails(a.flush(fh))
        for closed in (fh, sibling):
            await a.release(closed)
        await a.write(stranger, 0, b"page", placed=True)

    run(scenario)


def test_data_written_under_a_lost_lock_is_not_committed_later() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fh = await locked(world)
        await a.write(fh, 0, b"stale")
        await take_over(world, b, ino, b"")
        world.cut.clear()
        await trio.sleep(10)
        assert await b.read_file("/f") == b"initial"
        await fails(a.fsync(fh))
        await fails(a.fsync(await a.open(ino, os.O_RDONLY)), "locks were lost")

    run(scenario)


def test_pending_truncation_does_not_destroy_later_writes() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = (await a.write_file("/f", b"initial", sync=True)).ino
        await a.setattr(ino, size=0)
        assert a.client.queue.length
        await take_over(world, b, ino, b"from b!")
        world.cut.clear()
        await trio.sleep(10)
        assert await b.read_file("/f") == b"from b!"
        await fails(a.fsync(await a.open(ino, os.O_RDONLY)))

    run(scenario)


def test_discarded_data_is_reported_by_the_next_fsync_and_in_the_status() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        world.scope = WHOLE_CLUSTER
        root = (await world.client("root leader", role=Role.META)).client

        async def status() -> tuple[str, ...]:
            deadline = root.deadline()
            totals = await root.router.call(
                1, "meta.statfs", meta.StatFs(shard=0), deadline=deadline
            )
            return client_losses([totals.losses])

        ino = (await a.write_file("/f", b"initial", sync=True)).ino
        fh = await a.open(ino, os.O_RDWR)
        await a.write(fh, 0, b"lost")
        await a.release(fh)
        await take_over(world, b, ino, b"from b!")
        assert not await status()
        world.cut.clear()
        await trio.sleep(130)
        first, second = await a.open(ino, os.O_RDONLY), await a.open(ino, os.O_RDWR)
        await a.write(second, 0, b"F")
        await a.flush(second)
        await fails(a.sync(), "lost since the last sync")
        await a.sync()
        await fails(a.fsync(first), "discarded")
        await a.fsync(first)
        await a.fsync(await a.open(ino, os.O_RDWR))
        await fails(a.fsync(second), "discarded")
        await a.fsync(second)
        world.lead(2)
        await trio.sleep(5)
        (problem,) = await status()
        assert problem.startswith("client a lost unsynced changes to 1 file, most recently 2 min")
        assert f"inode {ino}" in problem
        for loss in a.client.ownership.losses.recent.values():
            loss.at -= LOSSES_SHOWN_S
        assert a.client.loss_report() is None

    run(scenario, seeds=1)


def test_the_journal_of_a_database_is_fenced_with_it() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fh = await locked(world)
        a.handles.is_elsewhere = lambda thread, pid: thread != pid
        journals = Journals(a)
        await a.list_directory("/")

        async def opened(name: bytes, thread: int) -> int:
            await a.getattr(1)
            handle, attr = await a.create_file(1, name, 0o644, os.O_RDWR)
            a.handle(handle).opener = thread
            journals.named(attr.ino, 1, name)
            journals.opened(handle, attr.ino)
            return handle

        early, other = await opened(b"f-journal", PID), await opened(b"f.log", PID)
        await a.write(early, 0, b"old pages")
        await take_over(world, b, ino, b"from b!")
        world.cut.clear()
        assert not journals.may_remove(PID, 1, b"f-journal")
        await fails(journals.check_removal(PID, 1, b"f-journal"))
        await journals.check_removal(PID + 1, 1, b"f-journal")
        await fails(a.fsync(early))
        await fails(a.write(await opened(b"f-wal", PID), 0, b"frame"))
        await a.write(await opened(b"f-wal", PID + 1), 0, b"frame")
        await a.write(other, 0, b"line")
        await a.link(ino, 1, b"lock.mdb")
        await fails(a.write(await opened(b"data.mdb", PID), 0, b"page"))
        await trio.sleep(10)
        assert await b.read_file("/f-journal") == b""
        await a.release(fh)
        await a.write(await opened(b"f-wal", PID), 0, b"frame")

    run(scenario)


def test_writers_cannot_read_a_file_that_a_crash_rolled_back_until_they_are_told() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        ino = (await a.write_file("/f", b"old", sync=True)).ino
        early = await a.open(ino, os.O_RDWR)
        recovery.distrust(a.client, [ino])
        late = await a.open(ino, os.O_RDWR)
        assert await a.read_file("/f") == b"old"
        await a.write(early, 0, b"O", placed=True)  # the kernel repeats a write-back
        await a.store_pages(early)
        for fh in (early, late):
            await fails(a.read(fh, 0, 3), "daemon died")
        await fails(a.fsync(late))
        assert await a.read(early, 0, 3) == b"Old"

    run(scenario)


def test_a_database_that_lost_data_with_its_locks_cannot_be_joined() -> None:
    async def scenario(world: World) -> None:
        a, b, ino, fh = await locked(world)
        await a.setlk(ino, 1, 0x40000002, 0x400001FF, READ, PID, wait=False, fh=fh)
        await a.write(fh, 0, b"pages")
        await take_over(world, b, ino, b"from b!")
        world.cut.clear()
        await fails(a.fsync(fh))
        await fails(a.open(ino, os.O_RDWR), "stop all its programs")
        await a.release(fh)
        assert await a.read_file("/f") == b"from b!"

    run(scenario)
