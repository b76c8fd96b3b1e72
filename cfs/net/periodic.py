"""The loop that runs periodic background workers.

A worker supplies a single step. This module supplies the pause between steps and the handling of
failures, so that no worker swallows an error or floods the log with the same one. Long work that
needs progress and must survive a leader change is a job instead (`cfs.fs.root.runtime.jobs`).
Protocol timers (Raft ticks, heartbeats, lease renewals) and event-driven tasks keep their own time.

Waking the event loop costs more than most steps do. So the pauses of a process end together, on a
grid of times (`next_poll_at`), and one wake-up serves many workers. While the process is idle
(`cfs.net.activity`), a worker may rest instead of polling. That requires that every event which
gives it work is noted, and that it does not rest while it waits for some time to pass.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext
from typing import NoReturn

import trio

from cfs.core.errors import CfsError, Retryable
from cfs.net.activity import current_activity
from cfs.net.log import LOG
from cfs.net.workers import Worker, listed

REPEAT_LOG_S = 60.0
"""The time after which an unchanged error of a worker is logged again."""
REST_S = 8.0
"""The longest rest. A change that is no event, such as that of a clock, is seen after this time."""
_GRIDS_S = (1.0, 0.5, 0.25)
"""The spacings of the times at which pauses end. Powers of two make those times exact."""


def next_poll_at(interval_s: float) -> float:
    """Return the time at which a poller's pause ends, so that it wakes together with the others.

    The pause lasts at most `interval_s` and at least half of it, so it does not suit a caller that
    needs a minimum delay. Short steps start exactly `interval_s` apart. An interval that is no
    multiple of a quarter of a second is not aligned.
    """
    latest = trio.current_time() + interval_s
    for grid_s in _GRIDS_S:
        if interval_s % grid_s == 0:
            # If the grid's next time is too near, half a pause brings the one after it into reach.
            return latest - min(latest % grid_s, interval_s / 2)
    return latest


async def until_next_poll(interval_s: float) -> None:
    """Sleep until `next_poll_at`."""
    await trio.sleep_until(next_poll_at(interval_s))


def pause_or_rest(
    interval_s: float, *, rests: bool | Callable[[], bool] = True, rest_s: float = REST_S
) -> AbstractContextManager[object]:
    """End a block at `next_poll_at`; in an idle process, at the next event or within `rest_s`.

    `rests` tells whether the worker has nothing pending. Earlier events may not count, so check
    for work first, without an await.
    """
    activity = current_activity()
    if rests and activity.is_idle and (rests is True or rests()):
        now = trio.current_time()
        return activity.resting(now - now % rest_s + rest_s)
    return trio.move_on_at(next_poll_at(interval_s))


async def until_due(
    interval_s: float, *, rests: bool | Callable[[], bool] = True, rest_s: float = REST_S
) -> None:
    """Sleep for as long as `pause_or_rest` allows."""
    with pause_or_rest(interval_s, rests=rests, rest_s=rest_s):
        await trio.sleep_forever()


class Prompt:
    """Lets other tasks end the pause of `run_periodically`."""

    def __init__(self) -> None:
        self._pause = trio.CancelScope()

    def __call__(self) -> None:
        """Start another step now, or when the running one has succeeded."""
        self._pause.cancel()

    def arm(self) -> trio.CancelScope:
        """Forget the earlier calls, and return a scope that the next one cancels."""
        self._pause = trio.CancelScope()
        return self._pause


async def run_periodically(
    step: Callable[[], Awaitable[object]],
    interval_s: float | Callable[[], float],
    *,
    failure_event: str = "",
    wait_first: bool = False,
    rests: bool | Callable[[], bool] = False,
    rest_s: float = REST_S,
    retry_s: float | None = None,
    tolerate: tuple[type[Exception], ...] = (CfsError,),
    worker: Worker | None = None,
    prompt: Prompt | None = None,
    **log_fields: object,
) -> NoReturn:
    """Run `step` until cancelled, with a pause of `interval_s` after each run.

    A fixed interval may end early, as `next_poll_at` describes. An interval that a function
    computes, the pause of `wait_first` and `retry_s` last their full time. `rests` lets a worker
    with a fixed interval rest after a successful step, as in `pause_or_rest`. `prompt` ends
    the pause after such a step early.

    An error listed in `tolerate` is logged as `failure_event` and kept in `worker.last_error` until
    a step succeeds; `retry_s` then replaces the interval. Any other error ends the loop, as does
    every error of a step that names no `failure_event` because it handles its own failures.

    `worker` is listed while the loop runs (`cfs.net.workers`). Only a loop that is part of another
    worker's attempt, such as a keepalive, tolerates errors without one.
    """
    interval = interval_s if callable(interval_s) else lambda: interval_s
    logged, logged_at = "", 0.0
    activity = current_activity()
    with listed(worker):
        if wait_first:
            await trio.sleep(interval())
        while True:
            events, prompted = activity.count, prompt.arm() if prompt else None
            try:
                await step()
            except tolerate as error:
                if not failure_event:
                    raise
                failure = str(error) or type(error).__name__
                if failure != logged or trio.current_time() >= logged_at + REPEAT_LOG_S:
                    log = LOG.info if isinstance(error, Retryable) else LOG.warning
                    log(failure_event, error=failure, **log_fields)
                    logged, logged_at = failure, trio.current_time()
            else:
                failure = logged = ""
            if worker is not None:
                worker.last_error = failure
            if failure and retry_s is not None:
                await trio.sleep(retry_s)
            elif callable(interval_s):
                await trio.sleep(interval_s())
            else:
                has_seen_all = not failure and events == activity.count
                with nullcontext() if prompted is None or failure else prompted:
                    await until_due(interval_s, rests=has_seen_all and rests, rest_s=rest_s)
