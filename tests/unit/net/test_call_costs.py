"""The tasks and task steps of a call over TLS, and the handlers that share a task."""

import collections

import pytest
import trio
import trio.testing

from cfs.core.errors import CfsError, DeadlineExceeded
from tests.unit.net.networld import World, getxattr, memory_make, running, statfs, tls_make

CALLS = 40


class Counts(collections.Counter, trio.abc.Instrument):
    """The tasks that were started, and the steps of all tasks."""

    __hash__ = object.__hash__

    def before_task_step(self, _task):
        self["steps"] += 1

    def task_spawned(self, _task):
        self["tasks"] += 1


@pytest.mark.parametrize(
    ("method", "request_", "steps"),
    [("meta.statfs", statfs(), 3), ("meta.getxattr", getxattr(1), 5)],
)
def test_a_call_starts_no_task(method, request_, steps):
    """Each side's reader and the caller take one step; a handler that waits once takes two."""
    counts = Counts()

    async def main():
        world = World()
        world.release.set()
        async with running(tls_make(), world) as (_, pool):
            await pool.call(1, method, request_, timeout_s=60)
            await trio.testing.wait_all_tasks_blocked()
            counts.clear()
            for _ in range(CALLS):
                await pool.call(1, method, request_, timeout_s=60)
            assert dict(counts) == {"steps": steps * CALLS}

    trio.run(main, clock=trio.testing.MockClock(), instruments=[counts])


def run_without_cancel_frames(world, test):
    """Run a test in which only the server enforces deadlines."""

    async def main():
        async with running(memory_make(), world) as (_, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=1)
            calls = pool.peer(1)._calls
            begin = calls.begin

            def begin_patiently(request_id, call, now):
                call.deadline += 100
                begin(request_id, call, now)

            calls.begin = begin_patiently
            await test(pool)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_each_request_in_a_shared_task_has_its_own_deadline():
    world = World()

    async def test(pool):
        for earlier_s, timeout_s in ((1, 3), (9, 2)):
            world.release.set()
            await pool.call(1, "meta.getxattr", getxattr(0), timeout_s=earlier_s)
            world.release, began = trio.Event(), trio.current_time()
            with pytest.raises(DeadlineExceeded, match="deadline exceeded"):
                await pool.call(1, "meta.getxattr", getxattr(timeout_s), timeout_s=timeout_s)
            assert trio.current_time() - began == pytest.approx(timeout_s)
        assert world.cancelled == [3, 2]

    run_without_cancel_frames(world, test)


def test_a_bug_in_a_cancelled_handler_fails_only_its_call():
    async def fail_late():
        try:
            await trio.sleep_forever()
        finally:
            raise RuntimeError("a bug")

    async def handler(*_):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fail_late)
            await trio.sleep_forever()

    async def test(pool):
        for _ in range(2):
            with pytest.raises(CfsError, match="a bug"):
                await pool.call(1, "meta.getxattr", getxattr(1), timeout_s=1)
        assert world.disconnects == []

    world = World()
    world.getxattr = handler
    run_without_cancel_frames(world, test)


def test_an_answered_call_on_a_rarely_used_connection_wakes_nothing_later():
    counts = Counts()

    async def main():
        async with running(memory_make(), World()) as (_, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=60)
            await trio.sleep(1)
            await pool.call(1, "meta.statfs", statfs(), timeout_s=60)
            await trio.testing.wait_all_tasks_blocked()
            counts.clear()
            await trio.sleep(5)
            assert counts["steps"] == 1, "that of this task"

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0), instruments=[counts])
