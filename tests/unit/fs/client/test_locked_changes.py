"""Tests that a lost lock costs only the queued changes that were made under it, and not stored."""

from __future__ import annotations

import contextlib
import errno
import os
from collections import Counter

import pytest
import trio

from cfs.core.api.locking import OFFSET_MAX
from cfs.core.errors import FsError
from cfs.core.meta.commands import Reclaim
from cfs.fs.client import programs
from tests.unit.fs.client.test_fate import LOCAL, NEW, OLD, Job
from tests.unit.fs.client.test_losses import WRITE, fails
from tests.unit.fs.client.test_programs import BYSTANDER, JOB, running
from tests.unit.fs.client.test_write_grace import by_mkdir, clients
from tests.unit.fs.client.world import World, run


async def take_over(job: Job) -> None:
    """Let the second client list the job's directory under its lock, and end the outage."""
    await job.b.setlk(job.lock, 2, 0, OFFSET_MAX, WRITE, 2, wait=True, flock=True)
    await job.names()
    await job.b.read_file("/data")
    job.world.cut.clear()
    await trio.sleep(10)


@LOCAL
@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("bystander", ["has no lock", "has another", "has very many"])
def test_the_files_of_another_program_survive_the_loss_of_a_jobs_names(
    bystander: str, monkeypatch: pytest.MonkeyPatch, *, is_local: bool, has_ended: bool
) -> None:
    async def move_in(job: Job) -> None:
        with running(BYSTANDER):
            with contextlib.suppress(FsError):  # the directory's next change reports the loss
                await job.a.write_file("/work/moved", NEW)
                return
            await job.a.write_file("/work/moved", NEW)

    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False if has_lock else is_local)
        if has_lock:
            with running(BYSTANDER):
                fh, own = await job.a.create_file(1, b"own", 0o644, os.O_RDWR)
                await job.a.setlk(own.ino, 3, 0, 1, WRITE, 3, wait=True, flock=True, fh=fh)
        world.cut.add("a")
        await job.create("claim")
        if has_ended:
            await job.finish()
        world.nursery.start_soon(move_in, job)
        await take_over(job)
        assert await job.names() == [b"moved"]
        assert await job.b.read_file("/work/moved") == NEW
        assert BYSTANDER not in job.a.client.programs.fenced

    has_lock = bystander != "has no lock"
    if bystander == "has very many":
        monkeypatch.setattr(programs, "RECORDS_MAX", 0)
    run(scenario, seeds=1)


@pytest.mark.parametrize("remover", [JOB, BYSTANDER])
def test_no_change_is_queued_behind_the_data_of_a_finished_job(remover: int) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=True)
        await job.create("scrap")
        await job.write(JOB)
        await job.a.sync()
        work, acknowledged = (await job.a.walk("/work")).ino, []

        async def go_on() -> None:
            with running(remover), contextlib.suppress(FsError):
                await job.a.unlink(work, b"scrap")
                await job.a.write_file("/work/moved", NEW)
                acknowledged.append(b"moved")

        world.cut.add("a")
        await job.write(JOB)
        job.a.client.ordering._hastened_at = trio.current_time()  # as for a frequent job
        await job.finish()
        world.nursery.start_soon(go_on)
        await take_over(job)
        assert await job.names() == (acknowledged or [b"scrap"])
        assert acknowledged or remover == JOB

    run(scenario, seeds=1)


@pytest.mark.parametrize("remover", [JOB, BYSTANDER])
def test_a_refused_commit_undoes_only_the_removals_of_its_writer(remover: int) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        with running(JOB):
            fh = await a.open((await a.walk("/work/counter")).ino, os.O_WRONLY)
            await a.write(fh, 0, NEW)
            world.cut.add("a")
            await a.release(fh)
        with running(remover):
            await a.unlink(work, b"token")
            await a.write_file("/work/moved", NEW)
        await b.write_file("/work/counter", OLD, sync=True)
        world.cut.clear()
        await trio.sleep(10)
        names = {entry.name for entry in await b.list_directory("/work")}
        assert names == {b"counter", b"token" if remover == JOB else b"moved"}
        assert await b.read_file("/work/counter") == OLD

    run(scenario, seeds=1)


@pytest.mark.parametrize("loss", ["lock", "name"])
def test_the_data_of_another_program_does_not_fail_with_a_lost_name(loss: str) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False)
        work = (await job.a.walk("/work")).ino
        world.cut.add("a")
        with running(BYSTANDER):
            fh, _ = await job.a.create_file(work, b"moved", 0o644, os.O_WRONLY)
        await job.create("claim")
        with running(BYSTANDER):
            await job.a.write(fh, 0, NEW)
            await job.a.release(fh)
        if loss == "lock":
            await take_over(job)
        else:
            await job.b.write_file("/work/claim", OLD)
            world.cut.clear()
            await trio.sleep(10)
        assert JOB in job.a.client.programs.fenced
        assert await job.b.read_file("/work/moved") == NEW

    run(scenario, seeds=1)


@LOCAL
@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("lost", ["request", "reply"])
def test_a_change_whose_reply_was_lost_is_not_lost_with_its_lock(
    lost: str, *, is_local: bool, has_ended: bool
) -> None:
    async def scenario(world: World) -> None:
        def cut_off(method: str, request) -> bool:
            if method == "meta.mutate" and request.chained:
                world.cut.add("a")
            return method == "meta.mutate" and "a" in world.cut

        job = await Job.start(world, "/lock", is_local=is_local)
        if lost == "reply":
            world.lose.append(cut_off)
        else:
            world.cut.add("a")
        work = (await job.a.walk("/work")).ino
        with running(JOB):
            for name in (b"one", b"two"):
                await job.a.mkdir(work, name, 0o755)
        if has_ended:
            await job.finish()
        await trio.sleep(0.1)
        assert job.a.client.queue.length == 2
        await take_over(job)
        is_stored = lost == "reply"
        assert await job.names() == ([b"one", b"two"] if is_stored else [])
        assert job.a.client.queue.lost_count == (0 if is_stored else 2)
        assert (JOB in job.a.client.programs.fenced) != (is_stored and has_ended)

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_truncation_under_a_lock_survives_a_reader_but_not_the_next_holder(
    *, is_taken: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False)
        await job.a.write_file("/data", OLD, sync=True)
        world.cut.add("a")
        with running(JOB):
            await job.a.setattr(job.data, size=0)
        await job.finish()
        assert await job.stall(locks=is_taken) == (OLD if is_taken else b"")

    run(scenario, seeds=1)


@pytest.mark.parametrize("sent", ["at the cut", "offline", "after the return"])
@pytest.mark.parametrize("job_opens", [os.O_RDWR, os.O_RDONLY])
def test_pages_are_lost_with_the_lock_of_any_program_that_may_have_mapped_them(
    sent: str, job_opens: int
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False)
        a = job.a
        with running(JOB):
            await a.open(job.data, job_opens)
        with running(BYSTANDER):
            fh = await a.open(job.data, os.O_RDWR)  # the kernel picks this handle
            await a.write(fh, 0, OLD)
        await a.sync()
        world.cut.add("a")
        if sent == "at the cut":
            await a.write(fh, 0, NEW, placed=True)
        elif sent == "offline":
            await trio.sleep(5)
            assert a.keep_pages(fh, 0, NEW)
        await job.stall(reads=False)
        if sent == "after the return":
            with contextlib.suppress(FsError):
                await a.write(fh, 0, NEW, placed=True)
        assert await job.b.read_file("/data") == (OLD if job_opens == os.O_RDWR else NEW)

    run(scenario, seeds=1)


@pytest.mark.parametrize("name", ["token", "counter"])
def test_a_lost_truncation_takes_later_changes_only_if_it_cuts_data(name: str) -> None:
    """The idiom `9>lock` truncates an empty file on every machine that uses the lock."""

    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino = (await a.walk(f"/work/{name}")).ino
        world.cut.add("a")
        await a.setattr(ino, size=0)
        await by_mkdir(a, work)
        await b.setattr(ino, size=0)
        world.cut.clear()
        await trio.sleep(10)
        assert (len(await b.list_directory("/work")) == 3) == (name == "token")
        await fails(a.sync(), "lost")

    run(scenario, seeds=1)


@pytest.mark.parametrize("pause_s", [0.0002, 0.02])
def test_programs_with_and_without_a_lock_share_the_queue(pause_s: float) -> None:
    """Neither needs a round trip for each change, and a busy one hardly delays the other."""

    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False)
        work, done, waits = (await job.a.walk("/work")).ino, Counter[int](), [0.0]

        async def create(program: int, pause_s: float) -> None:
            with running(program):
                while True:
                    began = trio.current_time()
                    await job.a.mknod(work, b"%d-%d" % (program, done[program]), 0o644)
                    if program == JOB:
                        waits.append(trio.current_time() - began)
                    done[program] += 1
                    await trio.sleep(pause_s)

        before = world.calls("meta.mutate", "a")
        with trio.move_on_after(0.2):
            async with trio.open_nursery() as tasks:
                tasks.start_soon(create, JOB, pause_s)
                tasks.start_soon(create, BYSTANDER, 0.0002)
        requests = world.calls("meta.mutate", "a") - before
        assert done[BYSTANDER] > 5 * requests
        assert done[JOB] > 5 * requests if pause_s < 0.01 else max(waits) < 0.01

    run(scenario, seeds=1)


def test_a_truncation_of_a_removed_file_that_is_reclaimed_meanwhile_finds_no_file() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a", delegate=False)
        await a.write_file("/f", b"data", sync=True)
        ino = (await a.walk("/f")).ino
        await a.setattr(ino, size=2)
        await a.unlink(1, b"f")

        async def elect() -> None:
            await trio.sleep(0.1)
            world.lead(2)
            await trio.sleep(1)
            await world.services[2].shard_leader(0).propose(Reclaim(ino=ino, budget=100))
            world.cut.clear()

        world.cut.add("a")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(elect)
            with pytest.raises(FsError) as failure:
                await a.setattr(ino, size=0)
        assert failure.value.errno == errno.ENOENT

    run(scenario, seeds=1)
