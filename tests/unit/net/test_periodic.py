"""The runner of periodic workers: timing, and the reporting of failures."""

import math
from itertools import pairwise

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from cfs.core.errors import Refused
from cfs.net.periodic import Prompt, next_poll_at, run_periodically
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


@pytest.mark.parametrize(
    ("at", "fails", "starts"),
    [(0.5, False, [0, 1, 12]), (3, False, [0, 3, 14]), (3, True, [0, 11])],
)
def test_a_prompt_starts_one_more_step_unless_the_last_has_failed(at, fails, starts):
    prompt, started = Prompt(), []

    async def step():
        started.append(trio.current_time())
        await trio.sleep(1)
        if fails:
            raise Refused("full")

    async def main():
        async with trio.open_nursery() as tasks:
            tasks.start_soon(lambda: run_periodically(step, 10, failure_event="x", prompt=prompt))
            await trio.sleep(at)
            prompt()
            prompt()
            await trio.sleep_until(15)
            tasks.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    assert started == starts


def test_a_repeated_failure_is_logged_once_a_minute():
    with capture_logs() as logs:
        play([*[Refused("a")] * 8, Refused("b"), KeyError()], failure_event="failed", shard=3)
    assert [(line["error"], line["shard"]) for line in logs] == [("a", 3), ("a", 3), ("b", 3)]


def test_a_step_without_a_failure_event_must_not_fail():
    assert play([None, Refused("unexpected")], wait_first=True) == [(10, ""), (20, "")]


@pytest.mark.parametrize("phase", [0.37, 0.5, 0.6, 0.8])
def test_workers_that_start_at_different_times_wake_together_and_keep_their_periods(phase):
    starts = {0.25: [], 0.5: [], 1.0: [], 2.0: []}

    async def work(interval_s):
        async def step():
            starts[interval_s].append(trio.current_time())
            await trio.sleep(0.01)

        await trio.sleep(phase * interval_s)
        await run_periodically(step, interval_s)

    async def main():
        with trio.move_on_after(20):
            async with trio.open_nursery() as nursery:
                for interval_s in starts:
                    nursery.start_soon(work, interval_s)

    trio.run(main, clock=MockClock(autojump_threshold=0))
    for interval_s, times in starts.items():
        assert {b - a for a, b in pairwise(times[-5:])} == {interval_s}
        assert times[-1] % min(interval_s, 1) == 0


@pytest.mark.parametrize("interval_s", [0, 0.01, 0.25, 0.3, 0.5, 0.75, 1, 1.5, 2, 60])
def test_a_pause_lasts_between_half_its_interval_and_all_of_it(interval_s):
    async def main():
        for _ in range(200):
            now = trio.current_time()
            assert now + interval_s / 2 - 1e-9 <= next_poll_at(interval_s) <= now + interval_s
            await trio.sleep(0.013)

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_an_endless_interval_never_ends():
    async def main():
        assert next_poll_at(math.inf) == math.inf

    trio.run(main)
