"""Tests that a stalled client loses only what others need, and that a dead one blocks briefly."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api.locking import LOCK_GRACE_S, OFFSET_MAX
from cfs.core.errors import DeadlineExceeded, FsError
from cfs.core.meta import read
from cfs.fs.client import recovery_log
from cfs.fs.client.files import Files
from tests.unit.fs.client.test_recovery import replayed
from tests.unit.fs.client.world import World, run

READ, WRITE, NONE = 0, 1, 2
STALL_S = 30.0
NO_WRITE_GRACE = levels.WRITE_GRACE - 1
"""The last level at which a rival does not wait for the changes of a stalled client."""
LEADERS = pytest.mark.parametrize("leaders", [(), (2,), (2, 1)], ids=["0", "1", "2"])


async def clients(world: World) -> tuple[Files, Files]:
    return await world.client("a"), await world.client("b")


async def stall(
    world: World,
    others: Callable[[], Awaitable[Any]],
    leaders: tuple[int, ...] = (),
    waits_s: float = 0,
) -> None:
    """Cut the first client off while `others` runs under each leader in turn."""
    until = trio.current_time() + STALL_S
    world.cut.add("a")
    for leader in (None, *leaders):
        if leader is not None:
            world.lead(leader)
        with trio.fail_after(6 + waits_s):
            await others()
    await trio.sleep_until(until)
    world.cut.clear()


async def is_free(b: Files, ino: int, start: int = 0, *, flock: bool = False) -> bool:
    try:
        await b.setlk(ino, 9, start, start, WRITE, 9, wait=False, flock=flock)
    except FsError as error:
        if error.errno != errno.EAGAIN:
            raise
        return False
    await b.setlk(ino, 9, start, start, NONE, 9, wait=False, flock=flock)
    return True


async def lock_locally(a: Files, *, flock: bool = False) -> tuple[int, int]:
    await a.getattr(1)  # a reply that opens the session grants no lease
    fh, attr = await a.create_file(1, b"locked", 0o644, os.O_RDWR)
    await a.setlk(attr.ino, 1, 0, 9, WRITE, 1, wait=False, flock=flock, fh=fh)
    assert a.client.locks.is_local(attr.ino)
    return attr.ino, fh


@LEADERS
@pytest.mark.old_level
def test_work_beside_a_stalled_client_costs_it_nothing(leaders: tuple[int, ...]) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        work = (await a.mkdir(1, b"work", 0o755)).ino
        unlinked, _ = await a.create_file(work, b"unlinked", 0o644, os.O_RDWR)
        await a.write(unlinked, 0, b"nameless")
        await a.unlink(work, b"unlinked")
        dirty, _ = await a.create_file(work, b"dirty", 0o644, os.O_RDWR)
        await a.write(dirty, 0, b"old old")
        await a.sync()
        ino, locked = await lock_locally(a)
        await a.write(locked, 0, b"locked")
        await a.setattr(a.handle(dirty).file.ino, size=3)
        await a.write(dirty, 0, b"new")
        await a.write_file("/work/new", b"queued")
        await a.rename(work, b"new", work, b"renamed")
        assert a.client.queue.length
        names = iter(range(9))

        async def others() -> None:
            await b.write_file(f"/work/other{next(names)}", b"b", sync=True)

        await stall(world, others, leaders)
        assert await a.read(unlinked, 0, 99) == b"nameless"
        assert len(await a.list_directory("/work")) == 3 + len(leaders)
        await a.sync()
        assert not await is_free(b, ino)
        await a.fsync(locked)
        contents = [await b.read_file(p) for p in ("/locked", "/work/dirty", "/work/renamed")]
        assert contents == [b"locked", b"new", b"queued"]
        assert a.client.loss_report() is None

    run(scenario, level=NO_WRITE_GRACE)


@LEADERS
@pytest.mark.parametrize("flock", [False, True])
@pytest.mark.parametrize(("local", "level"), [(False, levels.newest()), (True, NO_WRITE_GRACE)])
def test_locks_outlast_a_stall_although_the_file_is_used(
    leaders: tuple[int, ...], level: int, *, flock: bool, local: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        ino, fh = await lock_locally(a, flock=flock)
        await trio.sleep(0 if local else 3)
        assert a.client.locks.is_local(ino) == local

        async def others() -> None:
            await b.write_file("/locked", b"without a lock", sync=True)
            assert not await is_free(b, ino, flock=flock)
            assert await is_free(b, ino, 10) == (not local)

        await stall(world, others, leaders)
        assert await a.read(fh, 0, 99) == b"without a lock"
        await trio.sleep(5)  # the report of local locks was sent during the stall, and times out
        assert not await is_free(b, ino, flock=flock)
        assert await is_free(b, ino, 10)
        await a.fsync(fh)
        await a.release(fh)
        assert await is_free(b, ino, flock=flock)
        await trio.sleep(1)
        assert not read.totals(world.shared.state).file_locks

    run(scenario, seeds=1, level=level)


@pytest.mark.parametrize(("grace_s", "killed"), [(LOCK_GRACE_S, True), (10, False), (100, False)])
def test_a_lock_is_taken_from_a_dead_client_at_once_and_from_a_silent_one_later(
    grace_s: float, *, killed: bool
) -> None:
    async def scenario(world: World) -> None:
        world.lock_grace_s = grace_s
        a, b = await world.client("a"), await world.client("b")
        ino, fh = await lock_locally(a)
        world.cut.add("a")
        began = trio.current_time()
        if killed:
            entry = world.services[1].shard_leader(0).table.sessions[a.client.session.id]
            entry.peer.hung_up_at = began
        await b.setlk(ino, 2, 0, OFFSET_MAX, WRITE, 2, wait=True)
        assert trio.current_time() - began == pytest.approx(3.5 if killed else grace_s, abs=1)
        world.cut.clear()
        with pytest.raises(FsError, match="locks were lost"):
            await a.write(fh, 0, b"stale")

    run(scenario, seeds=1)


@pytest.mark.parametrize("call", ["read", "lock", "lock without a cluster"])
def test_only_a_blocking_lock_outwaits_a_grace_period_above_the_timeout(call: str) -> None:
    async def scenario(world: World) -> None:
        world.lock_grace_s = 150
        a, b = await clients(world)
        ino = (await a.write_file("/file", b"unsynced")).ino
        await a.client.queue.drained()
        world.cut.update(("a", "b") if call == "lock without a cluster" else "a")
        if call == "lock":
            await b.setlk(ino, 2, 0, OFFSET_MAX, WRITE, 2, wait=True)
            return
        with pytest.raises(DeadlineExceeded) as caught:
            await (b.getattr(ino) if call == "read" else b.setlk(ino, 2, 0, 1, WRITE, 2, wait=True))
        assert ("lock_grace_s" in str(caught.value)) == (call == "read")

    run(scenario, seeds=1)


@LEADERS
@pytest.mark.parametrize("lost_replies", [0, 1, 2])
def test_no_cache_survives_a_revocation(leaders: tuple[int, ...], lost_replies: int) -> None:
    """Also if the client returns to another leader than the one that revoked its leases."""

    async def scenario(world: World) -> None:
        a, b = await clients(world)
        await b.write_file("/read", b"old", sync=True)
        await a.write_file("/written", b"old", sync=True)
        assert await a.read_file("/read") == b"old"
        world.cut.add("a")
        for leader in leaders[:-1]:
            world.lead(leader)
        for path in ("/read", "/written", "/new"):
            await b.write_file(path, b"new", sync=True)
        for leader in leaders[-1:]:
            world.lead(leader)
        await trio.sleep(0.1)
        world.lose += [lambda method, r: method == "meta.session" and r.session == 1] * lost_replies
        world.cut.clear()
        for path in ("/read", "/written", "/new"):
            assert await a.read_file(path) == b"new"
        assert not world.lose

    run(scenario)


def test_a_new_leader_remembers_that_it_stopped_waiting_for_a_reader() -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        await b.write_file("/f", b"old", sync=True)
        assert await a.read_file("/f") == b"old"
        world.cut.add("a")
        world.lead(2)
        await b.write_file("/f", b"new", sync=True)
        await trio.sleep(3.9)  # until the isolated client's next attempt
        world.cut.clear()
        world.lead(1)
        assert await a.read_file("/f") == b"new"

    run(scenario)


@pytest.mark.parametrize(("level", "own"), [(NO_WRITE_GRACE, [b"own"]), (levels.newest(), [])])
def test_only_the_contended_changes_are_lost(level: int, own: list[bytes]) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        work = (await a.mkdir(1, b"work", 0o755)).ino
        await a.write_file("/work/old", b"old", sync=True)
        await a.write_file("/work/old", b"from a")
        for name in ("same", "own"):
            await a.write_file(f"/work/{name}", b"from a")

        async def others() -> None:
            for name in ("same", "old"):
                await b.write_file(f"/work/{name}", b"from b", sync=True)

        await stall(world, others, waits_s=LOCK_GRACE_S * (level > NO_WRITE_GRACE))
        with pytest.raises(FsError):
            await a.sync()
        await trio.sleep(1)
        names = [entry.name for entry in await b.list_directory("/work")]
        contents = {name: await b.read_file(b"/work/" + name) for name in names}
        assert contents == {b"same": b"from b", b"old": b"from b"} | dict.fromkeys(own, b"from a")
        with pytest.raises(FsError, match="was lost"):
            await a.fsyncdir(await a.opendir(work))

    run(scenario, level=level)


def test_an_open_file_survives_its_removal_during_a_stall() -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        inos = [(await b.write_file(p, b"data", sync=True)).ino for p in ("/open", "/closed")]
        await a.read_file("/closed")
        await a.walk("/open")
        fh = await a.open(inos[0], os.O_RDONLY)
        assert not a.handle(fh).file.pinned

        async def others() -> None:
            for name in (b"open", b"closed"):
                await b.unlink(1, name)

        await stall(world, others)
        assert await a.read(fh, 0, 9) == b"data"
        await trio.sleep(1)
        assert [read.inode(world.shared.state, i) is None for i in inos] == [False, True]

    run(scenario)


def test_an_idle_file_keeps_no_blanket_lock() -> None:
    async def scenario(world: World) -> None:
        a, _ = await clients(world)
        ino, fh = await lock_locally(a)
        before = world.calls("meta.mutate", "a")
        for turn in range(100):
            assert a.try_setlk(ino, 1, 0, 9, (NONE, READ)[turn % 2], 1, wait=False, fh=fh)
            await trio.sleep(0.1)
        assert world.calls("meta.mutate", "a") == before
        await a.release(fh)
        await trio.sleep(0.6)
        assert not read.totals(world.shared.state).file_locks

    run(scenario)


@pytest.mark.old_level
def test_local_locks_from_before_the_upgrade_are_lost_with_their_lease() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino, fh = await lock_locally(a)
        await a.sync()
        await stall(world, lambda: b.setlk(ino, 2, 0, 9, WRITE, 2, wait=False))
        await b.setlk(ino, 2, 0, 9, NONE, 2, wait=False)
        with pytest.raises(FsError, match="locks were lost"):
            await a.write(fh, 0, b"stale")

    run(scenario, level=levels.STALLS - 1)


@pytest.mark.parametrize("synced", [False, True])
def test_a_lock_change_after_an_fsync_stores_the_removal_of_a_journal(*, synced: bool) -> None:
    async def scenario(world: World) -> None:
        a, _ = await clients(world)
        work = (await a.mkdir(1, b"work", 0o755)).ino
        await a.write_file("/work/journal", b"undo", sync=True)
        ino, fh = await lock_locally(a)
        await a.write(fh, 0, b"page")
        if synced:
            await a.fsync(fh)
        await a.unlink(work, b"journal")
        await a.setlk(ino, 1, 0, 9, READ, 1, wait=False, fh=fh)
        assert (read.lookup(world.shared.state, work, b"journal") is None) == synced

    run(scenario)


@pytest.mark.parametrize("committing", [False, True])
@pytest.mark.parametrize("level", [NO_WRITE_GRACE, levels.newest()])
def test_a_successor_ends_blanket_locks_and_reports_a_lost_commit(
    level: int, *, committing: bool
) -> None:
    async def scenario(world: World) -> None:
        b, memory, outer = await world.client("b"), recovery_log.create(), world.nursery
        async with trio.open_nursery() as world.nursery:
            a = await world.client("a")
            a.client.recovery_log.start(memory, msgspec.msgpack.encode(a.state()))
            work = (await a.mkdir(1, b"work", 0o755)).ino
            await a.write_file("/work/journal", b"undo", sync=True)
            ino, fh = await lock_locally(a)
            await a.fsync(fh)
            if committing:
                await a.unlink(work, b"journal")
            world.nursery.cancel_scope.cancel()
        world.nursery, state = outer, replayed(memory)
        os.close(memory)
        successor = await world.client("a", state.session)
        successor.take_over(state)
        await successor.recover()
        assert (await is_free(b, ino), await is_free(b, ino, 10)) == (False, True)
        is_lost = committing and level == NO_WRITE_GRACE  # later levels send the removal again
        with pytest.raises(FsError, match="were lost") if is_lost else nullcontext():
            await successor.setlk(ino, 1, 0, 9, READ, 1, wait=False, fh=fh)
        assert bool(await b.list_directory("/work")) == (is_lost or not committing)
        await successor.release(fh)
        await trio.sleep(1)
        assert not read.totals(world.shared.state).file_locks

    run(scenario, level=level)
