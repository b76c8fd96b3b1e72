"""The clock of leases, which goes on while the machine is suspended (CLOCK_BOOTTIME).

Other machines count a laptop's sleep against its leases, so it must do so too. CLOCK_MONOTONIC,
on which trio and the kernel's cache timeouts rely, stands still meanwhile.
"""

from __future__ import annotations

import ctypes
import functools
import os
import time
from collections.abc import Awaitable, Callable

import trio

CHECK_NS = 500_000_000
"""The period of the timer that notices a suspend; after a longer one it fires immediately."""
SUSPEND_S_MIN = 0.1
"""Shorter suspends are within the margin that shard leaders add to a lease term."""
_TFD_TIMER_ABSTIME = 1


def boot_time_s() -> float:
    """Return the seconds since this machine has started, including its suspends."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class BootClock(trio.abc.Clock):
    """Makes `trio.current_time` count suspends. Every process that holds leases runs on it."""

    current_time = staticmethod(boot_time_s)

    def __init__(self) -> None:
        # A mount reads the clock four times for each request, so this saves a Python call.
        vars(self)["current_time"] = functools.partial(time.clock_gettime, time.CLOCK_BOOTTIME)

    def start_clock(self) -> None:
        """Do nothing: the clock is running."""

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the time until a deadline."""
        return deadline - boot_time_s()


async def watch_suspends(resumed: Callable[[], Awaitable[None]]) -> None:
    """Call `resumed` whenever the machine wakes up, until cancelled. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    timer = libc.timerfd_create(time.CLOCK_BOOTTIME, os.O_CLOEXEC | os.O_NONBLOCK)
    if timer < 0:
        raise OSError(ctypes.get_errno(), "cannot create a timer")
    try:
        # Counted from the boot, the timer fires when the pollers wake (`cfs.net.periodic`).
        times = (ctypes.c_long * 4)(0, CHECK_NS, 0, CHECK_NS)
        libc.timerfd_settime(timer, _TFD_TIMER_ABSTIME, times, None)
        slept_s = _slept_s()
        while True:
            await trio.lowlevel.wait_readable(timer)
            os.read(timer, 8)
            before_s, slept_s = slept_s, _slept_s()
            if slept_s - before_s > SUSPEND_S_MIN:
                await resumed()
    finally:
        os.close(timer)


def _slept_s() -> float:
    """Return how long the machine has been suspended. A pause between the readings is left out."""
    return max(boot_time_s() - time.monotonic() for _ in range(2))
