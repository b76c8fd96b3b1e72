"""Tests of background jobs: start, pause, resume, failure, cancellation and leader change."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import admin
from cfs.core.errors import NotFound, Refused, Unavailable
from cfs.core.root import commands
from cfs.core.root import jobs as machine
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.jobs.commands import JobCommands
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.progress import progress_text
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from tests.unit.core.root.test_root_machine import CREATE
from tests.unit.fs.root.fakes import FakeHost, FixedClock

STEPS = 5


class World:
    """A fake cluster leader that runs background jobs, recording each run's starting checkpoint."""

    def __init__(self) -> None:
        self.host = FakeHost(1)
        self.group = self.host.create(0, (1,))
        self.seen: list[bytes] = []
        self.fail: Exception | None = None
        self.gate = trio.Event()
        self.gate.set()

    async def make(self) -> None:
        nothing: Any = None
        self.replica = RootReplica(self.host, ClusterView.__new__(ClusterView))
        self.replica.sync = lambda: nothing  # type: ignore[method-assign]
        await self.replica.propose(CREATE)
        await self.group.raise_level(levels.newest())
        await self.replica.propose(commands.SetLevel(level=levels.newest()))

    def leader(self, *, busy: bool = False) -> Jobs:
        jobs = Jobs(node="m1", replica=self.replica, clock=FixedClock(), busy=lambda: busy)
        jobs.register(JobKind(name="count", run=self.run, unit="steps", key=_key))
        jobs.register(JobKind(name="move", run=self.move, rate=1000))
        return jobs

    async def run(self, job: Job, context: JobContext) -> dict[str, Any]:
        self.seen.append(job.cursor)
        context.total = STEPS
        for step in range(int(job.cursor or b"0"), STEPS):
            await self.gate.wait()
            await trio.sleep(0.5)
            context.advance(1, cursor=str(step + 1).encode())
            if self.fail is not None and step == 2:
                error, self.fail = self.fail, None
                raise error
        return {"steps": context.done}

    async def move(self, _job: Job, context: JobContext) -> None:
        for _ in range(10):
            await context.pace(500)
            context.advance(500)


def _key(spec: dict[str, Any]) -> str:
    return str(spec.get("key", ""))


async def _until(jobs: Jobs, number: int, state: str) -> admin.Job:
    with trio.fail_after(500):
        while True:
            job = next(j for j in jobs.describe() if j.id == number)
            if job.state == state:
                return job
            await trio.sleep(0.1)


def play(scenario: Callable[[World, Jobs], Awaitable[None]]) -> World:
    """Run a scenario on virtual time while a job runner is active."""
    worlds: list[World] = []

    async def main() -> None:
        world = World()
        worlds.append(world)
        await world.make()
        jobs = world.leader()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(jobs.run)
            await scenario(world, jobs)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return worlds[0]


def test_a_job_runs_to_its_end_and_keeps_its_result() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        number = await jobs.start("count", {}, started_by="me")
        job = await _until(jobs, number, "done")
        assert (job.done, job.total, job.result) == (STEPS, STEPS, {"steps": STEPS})
        assert machine.read_job(world.replica.state, number).cursor == b"5"
        assert jobs.worker_states() == []

    assert play(scenario).seen == [b""]


def test_an_idle_leader_does_not_read_finished_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        await _until(jobs, await jobs.start("count", {}, started_by="me"), "done")
        world.gate = trio.Event()
        waiting = await jobs.start("count", {}, started_by="me")
        await trio.sleep(5)
        with monkeypatch.context() as patch:
            patch.delattr(machine, "read_jobs")
            await trio.sleep(5)
            assert [job.number for job in jobs.active("count")] == [waiting]
            assert len(jobs.worker_states()) == 1
        await jobs.control(waiting, state="cancelled")
        assert jobs.active("count") == []

    play(scenario)


def test_resume_continues_at_the_cursor_saved_by_pause() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        number = await jobs.start("count", {}, started_by="me")
        await trio.sleep(1.2)
        await jobs.control(number, state="paused")
        await trio.sleep(60)
        assert jobs.find(number).cursor == b"2"
        assert [w.state for w in jobs.worker_states()] == ["paused"]
        await jobs.control(number, state="running")
        await _until(jobs, number, "done")
        with pytest.raises(Refused, match="done"):
            await jobs.control(number, state="paused")

    assert play(scenario).seen == [b"", b"2"]


def test_transient_errors_are_retried_and_others_fail_the_job_until_resumed() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        world.fail = Unavailable("not now")
        number = await jobs.start("count", {}, started_by="me")
        await _until(jobs, number, "done")
        assert world.seen == [b"", b"3"]
        for error, message in (
            (Refused("never"), "never"),
            (ValueError("a bug"), "internal error"),
        ):
            world.fail = error
            number = await jobs.start("count", {}, started_by="me")
            job = await _until(jobs, number, "failed")
            assert message in job.last_error
            await jobs.control(number, state="running")
            assert (await _until(jobs, number, "done")).last_error == ""

    play(scenario)


def test_the_next_leader_resumes_from_the_cursor() -> None:
    async def main() -> None:
        world = World()
        await world.make()
        first, second = world.leader(), world.leader()
        async with trio.open_nursery() as nursery:
            scope = await nursery.start(_run_leader, first)
            number = await first.start("count", {}, started_by="me")
            await trio.sleep(2.2)
            scope.cancel()
            await trio.sleep(1)
            assert first.describe()[0].speed == 0
            nursery.start_soon(second.run)
            await _until(second, number, "done")
            nursery.cancel_scope.cancel()
        assert world.seen[0] == b""
        assert world.seen[1] in (b"2", b"3", b"4")

    async def _run_leader(jobs: Jobs, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        with trio.CancelScope() as scope:
            task_status.started(scope)
            await jobs.run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_only_one_unfinished_job_per_key() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        world.gate = trio.Event()
        number = await jobs.start("count", {"key": "a"}, started_by="me")
        await jobs.start("count", {"key": "b"}, started_by="me")
        with pytest.raises(Refused, match=f"attach {number}"):
            await jobs.start("count", {"key": "a"}, started_by="me")
        await jobs.control(number, state="cancelled")
        again = await jobs.start("count", {"key": "a"}, started_by="me")
        assert again == number + 2

    play(scenario)


def test_the_rate_limit_applies_and_can_change_at_run_time() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        start = trio.current_time()
        number = await jobs.start("move", {}, started_by="me")
        await _until(jobs, number, "done")
        assert 4 <= trio.current_time() - start <= 6
        start = trio.current_time()
        number = await jobs.start("move", {}, started_by="me", rate=10)
        await trio.sleep(20)
        assert progress_text(msgspec.structs.replace(jobs.describe()[-1], total=1000)).startswith(
            "50 %, 500 B of"
        )
        await jobs.control(number, rate=0)
        await _until(jobs, number, "done")
        assert trio.current_time() - start < 25

    play(scenario)


def test_a_busy_cluster_slows_a_job_down() -> None:
    async def main() -> None:
        world = World()
        await world.make()
        jobs = world.leader(busy=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(jobs.run)
            start = trio.current_time()
            number = await jobs.start("move", {}, started_by="me")
            await _until(jobs, number, "done")
            assert trio.current_time() - start > 40
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_job_commands_start_and_control_jobs_and_reject_unknown_ids() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        table = JobCommands(jobs).table
        with pytest.raises(NotFound, match="no job 7"):
            await table[admin.JobGet](admin.JobGet(id=7), "me")
        answer: Any = await table[admin.JobStart](admin.JobStart(kind="count", rate=5), "me")
        now: Any = await table[admin.JobGet](admin.JobGet(id=answer.id), "me")
        assert (now.job.started_by, now.job.rate, now.job.state) == ("me", 5, "running")
        changed: Any = await table[admin.JobControl](
            admin.JobControl(id=answer.id, action="rate", rate=9), "me"
        )
        assert changed.job.rate == 9

    play(scenario)


def test_only_the_newest_finished_jobs_are_kept() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        for _ in range(machine.OVER_KEPT + 5):
            number = await jobs.start("move", {}, started_by="me", rate=0)
            await jobs.control(number, state="cancelled")
        records = machine.read_jobs(world.replica.state)
        assert len(records) <= machine.OVER_KEPT + 1
        assert records[-1].number == number

    play(scenario)


def test_a_start_that_is_repeated_is_not_denied_while_the_first_is_in_the_log() -> None:
    async def scenario(world: World, jobs: Jobs) -> None:
        reasons: list[str] = []
        in_order, plain = trio.Lock(), world.replica.propose

        def check(_spec: dict[str, Any]) -> None:
            if reasons:
                raise Refused(reasons[0])

        async def slowly(command: Any) -> int:
            async with in_order:
                await trio.sleep(1)
                return await plain(command)

        jobs.register(JobKind(name="drain", run=world.run, key=_key, check=check))
        world.replica.propose = slowly  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: jobs.start("drain", {"key": "a"}, started_by="ann"))
            await trio.sleep(0.1)
            reasons.append("the node is down")
            with pytest.raises(Refused, match=r"job 1 \(drain\) already covers this work"):
                await jobs.start("drain", {"key": "a"}, started_by="ann")
            with pytest.raises(Refused, match="the node is down"):
                await jobs.start("drain", {"key": "b"}, started_by="ann")

    play(scenario)


def test_a_job_ends_although_its_cursor_has_outgrown_its_record() -> None:
    async def grow(_job: Job, context: JobContext) -> None:
        for cursor in (b"small", bytes(machine.CURSOR_BYTES_MAX + 1)):
            context.advance(1, cursor=cursor)
            await trio.sleep(3)

    async def scenario(world: World, jobs: Jobs) -> None:
        jobs.register(JobKind(name="grow", run=grow))
        number = await jobs.start("grow", {}, started_by="me")
        assert (await _until(jobs, number, "done")).done == 2
        assert machine.read_job(world.replica.state, number).cursor == b"small"

    play(scenario)
