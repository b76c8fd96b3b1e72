"""The runner of periodic workers: timing, and the reporting of failures."""

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from cfs.core.errors import Refused
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker


def play(outcomes, **options):
    """Run a periodic worker through scripted outcomes; return each step's start time and error.

    The run ends when the last outcome is raised.
    """
    worker, steps = Worker("test"), []

    async def step():
        steps.append((trio.current_time(), worker.last_error))
        if error := outcomes[len(steps) - 1]:
            raise error

    async def main():
        await run_periodically(step, 10, worker=worker, **options)

    with pytest.raises(type(outcomes[-1])):
        trio.run(main, clock=MockClock(autojump_threshold=0))
    return steps


def test_a_failure_is_retried_sooner_and_reported_until_a_step_succeeds():
    steps = play([Refused("full"), None, KeyError()], failure_event="failed", retry_s=1)
    assert steps == [(0, ""), (1, "full"), (11, "")]


def test_a_repeated_failure_is_logged_once_a_minute():
    with capture_logs() as logs:
        play([*[Refused("a")] * 8, Refused("b"), KeyError()], failure_event="failed", shard=3)
    assert [(line["error"], line["shard"]) for line in logs] == [("a", 3), ("a", 3), ("b", 3)]


def test_a_step_without_a_failure_event_must_not_fail():
    assert play([None, Refused("unexpected")], wait_first=True) == [(10, ""), (20, "")]
