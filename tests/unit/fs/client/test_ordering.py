"""Tests that removals, renames and unlocks reach the cluster after the data that preceded them."""

from __future__ import annotations

import contextlib
import errno
import os
from unittest.mock import AsyncMock, patch

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.errors import DeadlineExceeded, FsError, NoSpace, Unavailable
from cfs.core.meta import read
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.buffers.ordering import STUCK_S
from cfs.fs.client.files import Files
from cfs.net.tasks import run_all
from tests.unit.fs.client.test_programs import BYSTANDER, JOB, running
from tests.unit.fs.client.test_stalls import NONE, READ, WRITE, is_free
from tests.unit.fs.client.test_write_grace import LARGE, clients
from tests.unit.fs.client.world import World, run

SIZES = pytest.mark.parametrize("data", [b"small", LARGE], ids=["small", "large"])
NO_TIMER = {"flush_age_s": 1000.0}


def stored_size(world: World, ino: int) -> int:
    inode = read.inode(world.shared.state, ino)
    return 0 if inode is None else inode.size


@SIZES
@pytest.mark.parametrize("delegate", [False, True])
@pytest.mark.parametrize("change", ["unlink", "rmdir", "rename", "replace", "publish"])
def test_a_closed_file_is_stored_before_a_later_removal_or_rename(
    data: bytes, change: str, *, delegate: bool
) -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world, delegate=delegate, **NO_TIMER)
        await a.mkdir(work, b"directory", 0o755)
        await a.list_directory("/work")
        with running(BYSTANDER):
            copy = (await a.write_file("/copy", data)).ino
        if change == "publish":
            await a.write_file("/work/token", b"done")
        name = b"directory" if change == "rmdir" else b"token"
        if change in {"unlink", "rmdir"}:
            await getattr(a, change)(work, name)
        else:
            await a.rename(work, name, work, b"counter" if change == "replace" else b"new")
        with trio.fail_after(1):
            while read.lookup(world.shared.state, work, name) is not None:  # noqa: ASYNC110
                await trio.sleep(0.0002)
        assert stored_size(world, copy) == len(data)

    run(scenario)


def test_small_files_and_short_lived_ones_cost_no_wait() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        await a.write_file("/work/first", b"")
        began = trio.current_time()
        for number in range(20):
            await a.write_file(f"/work/{number}", b"small")
            assert a.try_rename(work, b"token", work, b"other")
            await a.write_file("/work/temporary", LARGE)
            assert a.try_unlink(work, b"temporary")
            assert a.try_rename(work, b"other", work, b"token")
        assert trio.current_time() == began
        await a.sync()
        assert not world.data.chunks

    run(scenario)


def test_data_that_cannot_be_stored_holds_up_only_its_program() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        with running(JOB):
            await a.write_file("/work/copy", LARGE)
        with running(BYSTANDER), trio.fail_after(STUCK_S + 1):
            await a.unlink(work, b"token")
        with running(JOB), pytest.raises(DeadlineExceeded, match="must be stored first"):
            await a.unlink(work, b"counter")
        assert await a.read_file("/work/counter") == b"100"

    run(scenario, seeds=1)


def test_files_can_be_removed_from_a_full_cluster() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        world.data.fail = [NoSpace("full")] * 100_000
        await a.write_file("/work/copy", LARGE)
        with trio.fail_after(1):
            await a.unlink(work, b"token")

    run(scenario, seeds=1)


def refusing_commits(number: int = errno.EDQUOT):
    def refuse(*_: object) -> None:
        raise FsError(number)

    return patch.dict(OPERATIONS, {meta.Commit: OPERATIONS[meta.Commit]._replace(apply=refuse)})


@SIZES
@pytest.mark.parametrize("delegate", [False, True])
@pytest.mark.parametrize("change", ["unlink", "replace", "publish"])
@pytest.mark.parametrize("flusher", ["writer", "bystander", "timer", "timer in flight"])
def test_the_original_stays_if_its_copy_is_refused(
    data: bytes, change: str, flusher: str, *, delegate: bool
) -> None:
    async def remove_token(a: Files, work: int) -> None:
        with running(BYSTANDER):
            await a.unlink(work, b"token")

    async def scenario(world: World) -> None:
        a, b, work = await clients(world, delegate=delegate)
        await a.list_directory("/work")
        with running(JOB), refusing_commits():
            file = a.client.ownership.file((await a.write_file("/work/copy", data)).ino)
            if flusher == "bystander":
                world.nursery.start_soon(remove_token, a, work)
                await trio.testing.wait_all_tasks_blocked()
            elif flusher == "timer":
                await trio.sleep(5)
            with trio.fail_after(5):
                while flusher == "timer in flight" and not file.commit_queued:  # noqa: ASYNC110
                    await trio.sleep(0.0005)
            with contextlib.suppress(FsError):  # a queued change fails later
                if change == "unlink":
                    await a.unlink(work, b"counter")
                else:
                    name = b"counter" if change == "replace" else b"new"
                    await a.rename(work, b"copy", work, name)
            await trio.sleep(5)
        assert await b.read_file("/work/counter") == b"100"
        names = {entry.name for entry in await b.list_directory("/work")}
        assert names == {b"copy", b"counter"} | (set() if flusher == "bystander" else {b"token"})
        with pytest.raises(FsError):
            await a.sync()

    run(scenario, seeds=2)


@pytest.mark.parametrize(("pause_s", "number"), [(0, errno.EDQUOT), (5, errno.EIO)])
def test_a_lost_copy_fails_one_removal_of_its_writer(pause_s: float, number: int) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        with running(JOB), refusing_commits():
            await a.write_file("/work/copy", LARGE)
            await trio.sleep(pause_s)
            with pytest.raises(FsError) as caught:
                await a.unlink(work, b"counter")
            assert caught.value.errno == number
            await a.unlink(work, b"counter")
        assert {entry.name for entry in await b.list_directory("/work")} == {b"copy", b"token"}

    run(scenario, seeds=1)


def test_a_removal_passes_a_commit_that_waits_for_space() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        with running(JOB), refusing_commits(errno.ENOSPC):
            await a.write_file("/work/copy", b"small")
            for name in b"token", b"counter":
                await a.unlink(work, name)
                await trio.sleep(0.2)
                assert read.lookup(world.shared.state, work, name) is None
        await a.sync()
        assert await b.read_file("/work/copy") == b"small"

    run(scenario, seeds=1)


async def lock(a: Files, *, flock: bool, local: bool) -> tuple[int, int]:
    ino = (await a.write_file("/lock", b"", sync=True)).ino
    fh = await a.open(ino, os.O_RDWR)
    await a.setlk(ino, 1, 0, OFFSET_MAX, WRITE, 1, wait=False, flock=flock, fh=fh)
    await trio.sleep(0 if local else 1)
    assert a.client.locks.is_local(ino) == local
    return ino, fh


@SIZES
@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("flock", [False, True])
@pytest.mark.parametrize("how", ["unlock", "downgrade", "close"])
def test_a_lock_passes_on_after_the_changes_made_under_it(
    data: bytes, how: str, *, flock: bool, local: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world, flush_every_s=1000.0, linger_s=1000.0)
        with running(JOB):
            ino, fh = await lock(a, flock=flock, local=local)
            still_open, attr = await a.create_file(work, b"result", 0o644, os.O_WRONLY)
            await a.write(still_open, 0, data)
            await a.mkdir(work, b"done", 0o755)

        async def release() -> None:
            if how == "close":
                await a.flush(fh, 1)
                await a.release(fh)
            else:
                kind = NONE if how == "unlock" else READ
                await a.setlk(ino, 1, 0, OFFSET_MAX, kind, 1, wait=False, flock=flock, fh=fh)

        a.client.ordering.hasten = lambda *_: None
        world.nursery.start_soon(release)
        await trio.testing.wait_all_tasks_blocked()
        await b.setlk(ino, 2, 0, OFFSET_MAX, READ, 2, wait=True, flock=flock)
        assert stored_size(world, attr.ino) == len(data)
        assert read.lookup(world.shared.state, work, b"done") is not None

    run(scenario, seeds=1)


@pytest.mark.parametrize("local", [False, True])
@pytest.mark.parametrize("path", ["/work/counter", "/lock"])
def test_the_result_of_a_finished_job_is_stored_at_once(path: str, *, local: bool) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world, **NO_TIMER)
        _, fh = await lock(a, flock=True, local=local)
        counter = (await a.write_file(path, b"1000")).ino
        await a.release(fh)
        await trio.sleep(0.05)
        assert stored_size(world, counter) == 4

    run(scenario)


@pytest.mark.parametrize("local", [False, True])
def test_a_lock_stays_while_its_changes_cannot_be_stored(*, local: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        ino, fh = await lock(a, flock=True, local=local)
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        await a.write_file("/work/result", LARGE)
        world.nursery.start_soon(a.release, fh)
        await trio.sleep(100)
        assert read.totals(world.shared.state).file_locks
        world.data.fail.clear()
        await trio.sleep(2)
        assert await is_free(b, ino, flock=True)

    run(scenario, seeds=1)


BARRIERS = pytest.mark.parametrize("barrier", ["unlock", "removal", "sync"])


async def pass_barrier(a: Files, barrier: str) -> None:
    if barrier == "unlock":
        await a.client.ordering.before_unlock(0, (JOB,), a.client.deadline())
    elif barrier == "removal":
        await a.client.ordering.before_removal(0, a.client.deadline())
    else:
        await a.sync()


@BARRIERS
def test_many_waiters_share_the_flushes_of_many_files(barrier: str) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world, **NO_TIMER)
        inos = [(await a.write_file(f"/work/{number}", b"data")).ino for number in range(50)]
        flush = a.client.writeback.flush = AsyncMock(wraps=a.client.writeback.flush)

        async def wait(_: int) -> None:
            await pass_barrier(a, barrier)
            assert {stored_size(world, ino) for ino in inos} == {4}

        await run_all(wait, inos)
        assert len(inos) <= flush.call_count < 5 * len(inos)

    run(scenario)


@BARRIERS
@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_waiter_stores_the_data_that_an_earlier_waiter_has_missed(
    barrier: str, *, is_cancelled: bool
) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world, **NO_TIMER)
        inos = [(await a.write_file(f"/work/{number}", b"data")).ino for number in range(3)]
        first = trio.CancelScope()

        async def wait_first() -> None:
            with first:
                await pass_barrier(a, barrier)

        world.nursery.start_soon(wait_first)
        await trio.testing.wait_all_tasks_blocked()
        for ino in inos:
            fh = await a.open(ino, os.O_WRONLY)
            await a.write(fh, 4, b"more")
            await a.release(fh)
        assert {stored_size(world, ino) for ino in inos} == {0}
        if is_cancelled:
            first.cancel()
        await pass_barrier(a, barrier)
        assert {stored_size(world, ino) for ino in inos} == {8}

    run(scenario)
