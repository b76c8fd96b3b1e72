"""Tests that the default clock of these tests counts only the time in which nothing works."""

import hashlib
import threading
import time

import pytest
import trio

from tests import idle_clock


def compute():
    end = time.monotonic() + 10 * idle_clock.STEP_S
    while time.monotonic() < end:
        hashlib.sha256(bytes(1 << 20))


@pytest.mark.parametrize("in_thread", [False, True])
def test_work_never_loses_against_a_timer(in_thread):
    async def main():
        with trio.fail_after(5 * idle_clock.STEP_S):
            await trio.to_thread.run_sync(compute) if in_thread else compute()
            await trio.lowlevel.checkpoint()

    trio.run(main)


@pytest.mark.parametrize("waits", ["task", "thread", "polling task", "polling thread"])
def test_a_timer_ends_every_kind_of_wait(waits, monkeypatch):
    ended = threading.Event()

    def poll():
        while not ended.is_set():
            compute()

    async def main():
        with pytest.raises(trio.TooSlowError), trio.fail_after(2 * idle_clock.STEP_S):  # noqa: PT012
            while waits == "polling task":
                await trio.lowlevel.checkpoint()
            if waits == "task":
                await trio.sleep_forever()
            work = ended.wait if waits == "thread" else poll
            await trio.to_thread.run_sync(work, abandon_on_cancel=True)
        ended.set()

    if waits == "polling thread":
        monkeypatch.setattr(idle_clock, "HANG_S", 0.0)
    trio.run(main)
