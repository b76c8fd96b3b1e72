"""Background tasks: expected errors are contained, and bugs are not."""

import errno

import pytest
import trio
from trio.testing import MockClock

from cfs.core.errors import Corrupt, NotLeader, Unavailable
from cfs.net.supervision import RESTART_S, keep_running, run_once
from cfs.net.workers import Workers

EXPECTED = [
    Unavailable("too much in flight"),
    Corrupt("a checksum does not match"),
    OSError(errno.EIO, "the disk failed"),
    ExceptionGroup("", [NotLeader("moved"), ExceptionGroup("", [OSError(errno.ENOSPC, "full")])]),
]


def run(main, *args):
    return trio.run(main, *args, clock=MockClock(autojump_threshold=0))


async def fail(error):
    await trio.lowlevel.checkpoint()
    raise error


def test_a_task_is_restarted_after_each_expected_error_until_it_returns():
    left, starts = list(EXPECTED), []

    async def task():
        starts.append(trio.current_time())
        if left:
            await run_once(fail, left[-1])
            await fail(left.pop())

    run(keep_running, task)
    assert starts == [number * RESTART_S for number in range(len(EXPECTED) + 1)]


@pytest.mark.parametrize("supervise", [run_once, keep_running])
def test_a_bug_ends_the_process_also_beside_an_expected_error(supervise):
    with pytest.raises(ExceptionGroup) as caught:
        run(supervise, fail, ExceptionGroup("", [Unavailable("busy"), KeyError("bug")]))
    assert caught.group_contains(KeyError)


def test_a_task_that_keeps_failing_is_listed_as_a_failing_worker():
    async def main():
        workers = Workers("meta1")
        workers.adopt()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, fail, Unavailable("busy"))
            await trio.sleep(10.5)
            (status,) = workers.statuses()
            nursery.cancel_scope.cancel()
        assert (status.name, status.last_error, status.failing_s) == ("restart", "fail: busy", 10)

    run(main)
