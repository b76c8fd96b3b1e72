"""A suspend counts on the clock of leases, and is noticed."""

import time

import trio

from cfs.net import boot_clock


def test_a_suspend_advances_the_clock_and_is_reported_once(monkeypatch):
    monkeypatch.setattr(boot_clock, "CHECK_NS", 10_000_000)
    real, slept, resumes = time.clock_gettime, [0], []
    monkeypatch.setattr(
        time, "clock_gettime", lambda c: real(c) + (slept[0] if c == time.CLOCK_BOOTTIME else 0)
    )

    async def main():
        noticed = trio.Event()

        async def resumed():
            resumes.append(trio.current_time())
            noticed.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(boot_clock.watch_suspends, resumed)
            await trio.sleep(0.05)
            before, slept[0] = trio.current_time(), 3600
            with trio.fail_after(30):
                await noticed.wait()
            await trio.sleep(0.05)
            nursery.cancel_scope.cancel()
        assert [at - before >= 3600 for at in resumes] == [True]

    trio.run(main, clock=boot_clock.BootClock())
