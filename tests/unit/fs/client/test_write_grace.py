"""Tests that a WRITE lease lasts as long as a lock, and what becomes of changes that outlive it."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any
from unittest.mock import AsyncMock

import pytest
import trio

from cfs.core import levels
from cfs.core.api.locking import LOCK_GRACE_S
from cfs.core.errors import CfsError, DeadlineExceeded, FsError, NoSpace, Unavailable
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.client.leases.idle_writes import SUSPENDED_S
from cfs.fs.meta.leases.leases import FORGET_S
from tests.unit.fs.client.test_stalls import LEADERS
from tests.unit.fs.client.world import World, run

EXCLUSIVE = os.O_WRONLY | os.O_EXCL
LARGE = bytes(range(256)) * 1024


async def clients(world: World, **limits: Any) -> tuple[Files, Files, int]:
    """Return two clients, and a directory that is delegated to the first."""
    a, b = await world.client("a", **limits), await world.client("b")
    await a.getattr(1)  # a reply that opens the session grants no lease
    work = (await a.mkdir(1, b"work", 0o755)).ino
    await a.write_file("/work/counter", b"100", sync=True)
    await a.write_file("/work/token", b"", sync=True)
    return a, b, work


async def by_create(files: Files, work: int) -> None:
    await files.release((await files.create_file(work, b"lock", 0o644, EXCLUSIVE))[0])


async def by_mkdir(files: Files, work: int) -> None:
    await files.mkdir(work, b"lock", 0o755)


async def by_link(files: Files, work: int) -> None:
    await files.link((await files.lookup(work, b"token")).ino, work, b"lock")


async def by_rename(files: Files, work: int) -> None:
    await files.rename(work, b"token", work, b"lock")


async def give_back(files: Files, work: int, take: Take) -> None:
    if take is by_rename:
        await files.rename(work, b"lock", work, b"token")
    else:
        await (files.rmdir if take is by_mkdir else files.unlink)(work, b"lock")


Take = Callable[[Files, int], Awaitable[None]]
TAKES = pytest.mark.parametrize("take", [by_create, by_mkdir, by_link, by_rename])


async def heal_after(world: World, seconds: float) -> None:
    await trio.sleep(seconds)
    world.cut.clear()


@TAKES
@LEADERS
def test_a_lock_file_outlasts_a_stall(take: Take, leaders: tuple[int, ...]) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        await take(a, work)
        assert a.client.queue.length
        world.cut.add("a")
        world.nursery.start_soon(heal_after, world, 40)
        for leader in leaders:
            await trio.sleep(5)
            world.lead(leader)
        with pytest.raises(FsError) as refused:
            await take(b, work)
        assert refused.value.errno in {errno.EEXIST, errno.ENOENT}
        await a.sync()

    run(scenario, seeds=1)


@pytest.mark.parametrize(
    ("how", "wait_s"), [("silent", LOCK_GRACE_S), ("killed", 3.5), ("a gateway", 3.5)]
)
def test_others_wait_only_while_the_changes_may_still_arrive(how: str, wait_s: float) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world, serves_programs=how != "a gateway")
        await b.write_file("/read", b"old", sync=True)
        await a.read_file("/read")
        ino = (await a.write_file("/work/counter", b"101")).ino
        world.cut.add("a")
        began = trio.current_time()
        if how == "killed":
            entry = world.services[1].shard_leader(0).table.sessions[a.client.session.id]
            entry.peer.hung_up_at, entry.restarts = began, True
        with trio.fail_after(5):
            await b.write_file("/read", b"new", sync=True)
        await b.getattr(ino)
        assert trio.current_time() - began == pytest.approx(wait_s, abs=1)

    run(scenario, seeds=1)


@LEADERS
@pytest.mark.parametrize("reporter", ["a", "another member"])
def test_a_restarted_machine_ends_the_grace_of_its_earlier_mount(
    leaders: tuple[int, ...], reporter: str
) -> None:
    async def scenario(world: World) -> None:
        outer = world.nursery
        async with trio.open_nursery() as world.nursery:
            a = await world.client("a")
            ino = (await a.write_file("/changed", b"synced", sync=True)).ino
            world.nursery.cancel_scope.cancel()
        world.nursery = outer
        a.on_recall = AsyncMock(side_effect=Unavailable("powered off"))
        for leader in leaders:
            world.lead(leader)
        successor, began = await world.client(reporter), trio.current_time()
        successor.client.session.predecessor = a.client.session.id
        await successor.getattr(ino)
        assert (trio.current_time() - began < 6) == (reporter == "a")

    run(scenario, seeds=1)


@LEADERS
def test_idle_leases_are_returned_and_their_caches_kept(leaders: tuple[int, ...]) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        log = await a.open((await a.walk("/work/token")).ino, os.O_WRONLY)
        await a.write(log, 0, b"open")
        epoch = a.lease_epoch((await a.walk("/work/counter")).ino)
        await trio.sleep(2.5 + SUSPENDED_S)
        assert not any(read.leases_of(world.shared.state, c.client.session.id) for c in (a, b))
        for leader in leaders:
            world.lead(leader)
            await trio.sleep(2)
        world.log.clear()
        assert len(await a.list_directory("/work")) == 2
        assert a.lease_epoch((await a.walk("/work/counter")).ino) == epoch
        assert {method for method, _, _ in world.log} <= {"meta.renew"}
        await b.write_file("/work/counter", b"from b", sync=True)
        assert await a.read_file("/work/counter") == b"from b"
        world.cut.add("a")
        with trio.fail_after(6):
            assert await b.read_file("/work/token") == b"open"
            await b.write_file("/work/new", b"", sync=True)

    run(scenario, seeds=1)


def test_an_open_file_returns_its_lease_after_every_write() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        fh, attr = await a.create_file(work, b"log", 0o644, os.O_WRONLY)
        for _ in range(3):
            await a.write(fh, 0, b"line")
            assert attr.ino in {file.ino for file in a.client.ownership.write_leased()}
            await trio.sleep(3)
            assert attr.ino not in read.leases_of(world.shared.state, a.client.session.id)
            assert attr.ino not in {file.ino for file in a.client.ownership.write_leased()}

    run(scenario, seeds=1)


def test_a_busy_client_keeps_its_leases() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        log = await a.open((await a.walk("/work/token")).ino, os.O_WRONLY)
        for number in range(20):
            assert a.try_write(log, number, b"x")
            await a.mkdir(work, b"%d" % number, 0o755)
            assert a.client.queue.length
            await trio.sleep(0.5)

    run(scenario, seeds=1)


@pytest.mark.parametrize(
    ("error", "level"),
    [(Unavailable, levels.newest()), (NoSpace, levels.newest()), (Unavailable, 13)],
)
def test_a_client_keeps_the_lease_while_the_cluster_cannot_store_its_data(
    error: type[CfsError], level: int
) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        world.data.progress = lambda: {"": level > 13} if error is Unavailable else {}
        world.data.fail = [error("too few storage nodes")] * 100_000
        await a.write_file("/work/result", LARGE)
        for _ in range(2):
            with pytest.raises(DeadlineExceeded):
                await b.read_file("/work/result")
        world.data.fail.clear()
        assert await b.read_file("/work/result") == LARGE

    run(scenario, seeds=1, level=level)


@TAKES
@pytest.mark.parametrize("stall_s", [0, 2 * FORGET_S], ids=["revoked", "expired"])
def test_nothing_is_replayed_into_a_changed_directory(take: Take, stall_s: float) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        await take(a, work)
        await a.mkdir(work, b"later", 0o755)
        world.cut.add("a")
        await trio.sleep(stall_s)
        await take(b, work)
        await give_back(b, work, take)
        await b.sync()
        world.cut.clear()
        with pytest.raises(FsError, match="were lost"):
            await a.sync()
        assert {e.name for e in await b.list_directory("/work")} == {b"counter", b"token"}

    run(scenario, seeds=1)


@pytest.mark.parametrize("change", ["unlink", "rename", "chmod"])
def test_nothing_is_replayed_onto_a_changed_file(change: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.lookup(work, b"counter")).ino
        if change == "chmod":
            await a.setattr(ino, mode=0o600)
        elif change == "unlink":
            await a.unlink(work, b"counter")
        else:
            await a.rename(work, b"token", work, b"counter")
        assert a.client.queue.length
        world.cut.add("a")
        fh = await b.open(ino, os.O_WRONLY)
        await b.write(fh, 0, b"101")
        await b.fsync(fh)
        await b.release(fh)
        world.cut.clear()
        with pytest.raises(FsError, match="were lost"):
            await a.sync()
        assert await b.read_file("/work/counter") == b"101"
        assert (await b.getattr(ino)).mode & 0o044

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_changed", [False, True], ids=["read", "changed"])
@pytest.mark.parametrize("is_overtaken", [False, True], ids=["in_order", "overtaken"])
def test_changes_behind_a_stored_commit_fail_only_if_another_client_changed_the_file(
    *, is_changed: bool, is_overtaken: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world, batch_ops=1)
        ino = (await a.lookup(work, b"counter")).ino
        fh = await a.open(ino, os.O_WRONLY)
        await a.write(fh, 0, b"101")
        world.reply_delay = lambda method, _: 0.2 if method == "meta.mutate" else 0
        world.nursery.start_soon(a.client.writeback.flush_all, a.client.deadline())
        await trio.sleep(0.1)
        world.cut.add("a")  # the commit is stored, and its reply is on the way
        if is_overtaken:
            with a.client.replies.request() as token:
                a.client.cache.store_attr(read.inode(world.shared.state, ino).attr(ino), 0, token)
        await a.rename(work, b"counter", work, b"first")
        await a.rename(work, b"first", work, b"second")
        await trio.sleep(0.2)
        await a.rename(work, b"second", work, b"third")
        assert a.client.queue.length == 3
        await (b.setattr(ino, mtime_ns=5) if is_changed else b.getattr(ino))
        world.cut.clear()
        with pytest.raises(FsError, match="were lost") if is_changed else nullcontext():
            await a.sync()
        assert await b.read_file("/work/counter" if is_changed else "/work/third") == b"101"

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_applied", [False, True])
def test_an_outage_loses_nothing_that_others_have_only_read(*, is_applied: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world, batch_ops=2)

        def cut_at_reply(method: str, _request: Any) -> bool:
            if method == "meta.mutate":
                world.cut.add("a")
            return method == "meta.mutate"

        if is_applied:
            world.lose.append(cut_at_reply)
        else:
            world.cut.add("a")
        await by_link(a, work)
        await a.rename(work, b"token", work, b"moved")
        await a.unlink(work, b"lock")
        await a.setattr(work, mode=0o700)
        await a.write_file("/work/new", b"data")
        await trio.sleep(2 * FORGET_S)
        await b.list_directory("/work")
        world.cut.clear()
        await a.sync()
        assert {e.name for e in await b.list_directory("/work")} == {b"counter", b"moved", b"new"}
        assert await b.read_file("/work/new") == b"data"

    run(scenario, seeds=1)


def test_a_large_directory_is_listed_once_despite_a_slow_listing_and_pauses():
    async def scenario(world):
        creator = await world.client("creator")
        top = (await creator.mkdir(1, b"top", 0o755)).ino
        for number in range(30):
            await creator.mknod(top, b"old%d" % number, 0o600)
        await creator.close()
        world.reply_delay = lambda method, _request: 3 * (method == "meta.readdir")
        files = await world.client("a", delegate_entries=10, entries_unfolded=20)
        for burst in range(3):
            for number in range(10):
                await files.getattr(top)
                await files.mknod(top, b"new%d-%d" % (burst, number), 0o600)
            assert files.client.delegations.is_delegated(top)
            await trio.sleep(3)
            assert not files.client.delegations.is_delegated(top)
        assert world.calls("meta.readdir", "a") == 1
        with pytest.raises(FsError) as raised:
            await files.mknod(top, b"old7", 0o600)
        assert raised.value.errno == errno.EEXIST

    run(scenario, seeds=1)
