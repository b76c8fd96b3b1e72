"""Tests that uncommitted data never appears under another client's lock, and is otherwise kept."""

from __future__ import annotations

import contextlib
import os

import pytest
import trio

from cfs.core import levels
from cfs.core.api.locking import OFFSET_MAX
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import last_writer, read
from cfs.fs.client import programs
from cfs.fs.client.files import Files
from tests.unit.fs.client.test_losses import NONE, READ, WRITE, fails
from tests.unit.fs.client.test_programs import BYSTANDER, JOB, running
from tests.unit.fs.client.test_write_grace import LARGE, by_mkdir, clients
from tests.unit.fs.client.world import World, run

OLD, NEW = b"old", b"new"
LOCKED = pytest.mark.parametrize("locked", ["/data", "/lock"])
LOCAL = pytest.mark.parametrize("is_local", [False, True])


class Job:
    """A program on the first client that writes `/data` under a flock, and a second client."""

    def __init__(self, world: World, a: Files, b: Files, lock: int, data: int) -> None:
        self.world, self.a, self.b, self.lock, self.data = world, a, b, lock, data
        self.fh = 0

    @classmethod
    async def start(cls, world: World, locked: str, *, is_local: bool, kind: int = WRITE) -> Job:
        a, b = await world.client("a"), await world.client("b")
        for path in ("/data", "/lock"):
            await b.write_file(path, OLD, sync=True)
        job = cls(world, a, b, (await a.walk(locked)).ino, (await a.walk("/data")).ino)
        work = (await a.mkdir(1, b"work", 0o755)).ino
        await job.create("first")  # the next files need no round trip
        await a.unlink(work, b"first")
        await a.sync()
        with running(JOB):
            job.fh = await a.open(job.lock, os.O_RDWR)
            for _ in range(6 if is_local else 1):
                await job.set_lock(kind)
        assert a.client.locks.is_local(job.lock) == is_local
        return job

    async def set_lock(self, kind: int) -> None:
        await self.a.setlk(self.lock, 1, 0, OFFSET_MAX, kind, 1, wait=True, flock=True, fh=self.fh)

    async def write(self, program: int, fh: int = 0) -> None:
        with running(program):
            own = fh or await self.a.open(self.data, os.O_RDWR)
            await self.a.write(own, 0, NEW)
            if not fh:
                await self.a.release(own)

    async def stall(self, *, locks: bool = True, reads: bool = True) -> bytes:
        """Cut the first client off while the second works; return the data after its return."""
        self.world.cut.add("a")
        if locks:
            await self.b.setlk(self.lock, 2, 0, OFFSET_MAX, WRITE, 2, wait=True, flock=True)
        if reads:
            assert await self.b.read_file("/data") == OLD
        self.world.cut.clear()
        await trio.sleep(10)
        return await self.b.read_file("/data")

    async def finish(self) -> None:
        """Close the lock, as the end of the job's process does: nothing waits for the release."""
        self.world.nursery.start_soon(self.a.release, self.fh)
        await trio.testing.wait_all_tasks_blocked()

    async def create(self, name: str) -> None:
        with running(JOB):
            await self.a.write_file(f"/work/{name}", NEW)

    async def names(self) -> list[bytes]:
        return sorted(entry.name for entry in await self.b.list_directory("/work"))

    async def check_reported(self) -> None:
        await fails(self.a.fsync(await self.a.open(self.data, os.O_RDONLY)), "locks were lost")


@pytest.mark.parametrize(("kind", "inherits"), [(WRITE, True), (WRITE, False), (READ, True)])
def test_any_process_that_wrote_under_a_lost_lock_loses_its_data(
    kind: int, *, inherits: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/data", is_local=False, kind=kind)
        await job.write(BYSTANDER, job.fh if inherits else 0)
        assert await job.stall() == OLD
        await job.check_reported()

    run(scenario, seeds=1)


def test_data_under_a_lost_lock_is_discarded_even_if_its_lease_is_kept() -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=False)
        await job.write(JOB)
        assert await job.stall(reads=False) == OLD
        await job.check_reported()

    run(scenario, seeds=1)


@LOCKED
@LOCAL
def test_the_data_of_a_finished_job_does_not_appear_under_the_next_lock(
    locked: str, *, is_local: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, locked, is_local=is_local)
        await job.write(JOB)
        world.cut.add("a")
        await job.finish()
        assert await job.stall() == OLD
        await job.check_reported()

    run(scenario, seeds=1)


def test_data_that_an_unlock_left_to_the_recall_needs_its_lease() -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/data", is_local=False)
        await job.write(JOB, job.fh)
        job.a.client.turns.share(job.data)
        job.a.client.turns.shared[job.data].wanted_at = trio.current_time()
        await job.set_lock(NONE)
        assert job.a.handle(job.fh).file.unclean
        assert await job.stall() == OLD
        await job.check_reported()

    run(scenario, seeds=1)


@LOCKED
@pytest.mark.parametrize(("is_local", "unlocks"), [(False, False), (True, False), (True, True)])
def test_a_reader_costs_a_job_no_data(locked: str, *, is_local: bool, unlocks: bool) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, locked, is_local=is_local)
        await job.write(JOB)
        if unlocks:
            await job.set_lock(NONE)
        assert await job.stall(locks=False) == NEW
        await job.a.sync()

    run(scenario, seeds=1)


@pytest.mark.parametrize(("locked", "kind"), [("/lock", WRITE), ("/lock", READ)])
def test_a_lost_lock_costs_another_program_no_data(locked: str, kind: int) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, locked, is_local=False, kind=kind)
        await job.write(BYSTANDER)
        assert await job.stall() == NEW

    run(scenario, seeds=1)


def test_a_finished_job_keeps_the_data_that_no_other_client_has_asked_for() -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=True)
        await job.write(JOB)
        await job.set_lock(NONE)
        assert await job.stall(reads=False) == NEW
        await job.a.sync()

    run(scenario, seeds=1)


@LOCAL
@pytest.mark.parametrize("when", ["before", "before a held lock", "after"])
def test_data_that_was_written_outside_a_lock_survives_its_loss(
    when: str, *, is_local: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=is_local)
        if when != "after":
            await job.set_lock(NONE)
        world.data.fail = [Unavailable("the link is slow")] * 100_000
        with running(JOB):
            if when == "after":
                await job.a.write_file("/work/result", LARGE)  # it delays the release
                await job.finish()
            await job.a.write(await job.a.open(job.data, os.O_RDWR), 0, LARGE)
            if when != "after":
                await job.set_lock(WRITE)
            if when == "before":
                await job.finish()
        world.cut.add("a")
        world.data.fail.clear()
        assert await job.stall() == LARGE

    run(scenario, seeds=1)


def test_a_program_with_very_many_locks_loses_its_data_with_any(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=True)
        await job.write(JOB)
        world.cut.add("a")
        await job.finish()
        assert await job.stall() == OLD

    monkeypatch.setattr(programs, "RECORDS_MAX", 0)
    run(scenario, seeds=1)


@pytest.mark.parametrize("is_before", [False, True])
def test_a_lost_name_costs_its_program_only_the_later_data(*, is_before: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        with running(JOB):
            fh = await a.open((await a.walk("/work/counter")).ino, os.O_RDWR)
        await a.mkdir(work, b"other", 0o755)
        await a.sync()
        steps = [lambda: by_mkdir(a, work), lambda: a.write(fh, 0, NEW)]
        world.cut.add("a")
        with running(JOB):
            for step in reversed(steps) if is_before else steps:
                await step()
        await by_mkdir(b, work)
        await b.read_file("/work/counter")
        world.cut.clear()
        await trio.sleep(10)
        assert JOB in a.client.programs.fenced
        assert await b.read_file("/work/counter") == (NEW if is_before else b"100")

    run(scenario, seeds=1)


@LOCAL
@pytest.mark.parametrize("rival", ["locks", "lists", "locks and lists", "lists and locks"])
def test_the_names_of_a_finished_job_fail_only_if_the_next_holder_could_miss_them(
    rival: str, *, is_local: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=is_local)
        world.cut.add("a")
        await job.create("claim")
        await job.finish()
        for step in rival.split(" and "):
            if step == "locks":
                await job.b.setlk(job.lock, 2, 0, OFFSET_MAX, WRITE, 2, wait=True, flock=True)
            else:
                assert await job.names() == []
        world.cut.clear()
        await trio.sleep(10)
        is_lost = "and" in rival
        assert await job.names() == ([] if is_lost else [b"claim"])
        await (fails(job.a.sync(), "lost") if is_lost else job.a.sync())

    run(scenario, seeds=1)


@LOCAL
def test_a_change_after_a_job_is_not_acknowledged_before_the_names_of_the_job(
    *, is_local: bool
) -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=is_local)
        acknowledged = []

        async def move_in() -> None:
            with contextlib.suppress(FsError):
                await job.create("moved")
                acknowledged.append(b"moved")

        world.cut.add("a")
        await job.create("claim")
        await job.finish()
        world.nursery.start_soon(move_in)
        await job.names()
        await job.stall(reads=False)
        assert await job.names() == acknowledged

    run(scenario, seeds=1)


def test_names_from_before_a_lock_survive_its_loss() -> None:
    async def scenario(world: World) -> None:
        job = await Job.start(world, "/lock", is_local=True)
        await job.set_lock(NONE)
        world.cut.add("a")
        await job.create("before")
        with running(JOB):
            await job.set_lock(WRITE)
        await job.create("under")
        assert await job.names() == []
        await job.stall(reads=False)
        assert await job.names() == [b"before"]
        assert await job.b.read_file("/work/before") == NEW

    run(scenario, seeds=1)


@pytest.mark.parametrize("rival", ["reads", "writes"])
@pytest.mark.parametrize("lease", ["WRITE", "idle", "READ"])
def test_pages_that_are_kept_offline_survive_a_reader_but_not_a_writer(
    lease: str, rival: str
) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        a.expect_mapped_pages(are_resent=True)
        ino = (await (b if lease == "READ" else a).write_file("/data", OLD, sync=True)).ino
        await trio.sleep(5 * (lease == "idle"))
        fh = await a.open(ino, os.O_RDWR)
        assert await a.read(fh, 0, 9) == OLD
        world.cut.add("a")
        await trio.sleep(5)
        assert a.keep_pages(fh, 0, NEW + bytes(4093))
        assert await b.read_file("/data") == OLD
        if rival == "writes":
            await b.write_file("/data", b"from b", sync=True)
        world.cut.clear()
        await (fails(a.fsync(fh), "discarded") if rival == "writes" else a.fsync(fh))
        assert await b.read_file("/data") == (b"from b" if rival == "writes" else NEW)

    run(scenario, seeds=1)


@pytest.mark.parametrize("level", [levels.LAST_WRITERS - 1, levels.newest()])
@pytest.mark.parametrize("change", ["write", "truncate", "copy", "chmod"])
def test_the_shard_records_the_last_writer_of_a_file(change: str, level: int) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        source = await b.open((await a.write_file("/source", NEW, sync=True)).ino, os.O_RDONLY)
        ino = (await a.write_file("/data", OLD, sync=True)).ino
        fh, base = await b.open(ino, os.O_RDWR), (await b.getattr(ino)).data_version
        for offset in (1, 2):
            await {
                "write": lambda at: b.write(fh, at, NEW),
                "truncate": lambda at: b.setattr(ino, size=at),
                "copy": lambda at: b.copy_file_range(source, 0, fh, at, len(NEW)),
                "chmod": lambda at: b.setattr(ino, mode=at),
            }[change](offset)
            await b.sync()
        inode = read.inode(world.shared.state, ino)
        found = [last_writer.own_since(inode, files.client.session.id) for files in (a, b)]
        expected = [1, 0] if change == "chmod" else [0, base]
        assert found == (expected if level >= levels.LAST_WRITERS else [0, 0])

    run(scenario, seeds=1, level=level)
