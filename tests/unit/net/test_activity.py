"""Workers rest while their process is idle, and miss no event."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from cfs.core.errors import Refused
from cfs.net.activity import AWAKE_S, Activity, note_activity
from cfs.net.periodic import REST_S, run_periodically

INTERVAL_S = 0.5


def play(script, *, work=None, is_adopted=True, **options):
    """Run a worker beside a script, and return the times at which its steps began."""
    times = []

    async def step():
        times.append(trio.current_time())
        if work is not None:
            await work()

    async def main():
        if is_adopted:
            Activity().adopt()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: run_periodically(step, INTERVAL_S, **options))
            await script()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return times


def polls(start, end):
    return [start + n * INTERVAL_S for n in range(int((end - start) / INTERVAL_S) + 1)]


def test_an_event_ends_a_rest_at_once_and_the_worker_polls_for_a_while():
    async def script():
        await trio.sleep(2 * REST_S + 1)
        note_activity()
        await trio.sleep(REST_S - 2)

    event = 2 * REST_S + 1
    assert play(script, rests=True) == [
        *polls(0, AWAKE_S),
        REST_S,
        2 * REST_S,
        *polls(event, event + AWAKE_S),
    ]


async def refuse():
    raise Refused("not now")


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"rests": lambda: False},
        {"rests": True, "is_adopted": False},
        {"rests": True, "work": refuse, "failure_event": "failed"},
    ],
    ids=["never", "pending", "unknown events", "failing"],
)
def test_other_workers_keep_polling(options):
    assert play(partial(trio.sleep, 20.1), **options) == polls(0, 20)


def test_an_event_during_a_long_step_is_not_missed():
    async def work():
        if trio.current_time() == REST_S:
            await trio.sleep(5)

    async def script():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: run_periodically(trio.lowlevel.checkpoint, 1, rests=True))
            await trio.sleep(REST_S + 1)
            note_activity()
            await trio.sleep(REST_S - 2)
            nursery.cancel_scope.cancel()

    assert play(script, work=work, rests=True)[-2:] == [REST_S, REST_S + 5 + INTERVAL_S]
