"""The speed from which a job's remaining time is estimated."""

from unittest import mock

import trio
from trio.testing import MockClock

from cfs.fs.root.runtime.jobs import runner


def test_a_job_that_waits_has_no_speed_until_it_advances_again():
    async def main():
        running = runner._Running(mock.Mock(done=0, rate=0, node_rate=0), mock.Mock(), mock.Mock())

        async def speed_after(seconds, step):
            for _ in range(seconds):
                await trio.sleep(1)
                running.context.done += step
                running.measure()
            return running.speed

        assert await speed_after(3, 1000) == 1000
        assert 0 < await speed_after(int(runner.STALLED_S) - 1, 0) < 1000
        assert await speed_after(1, 0) == 0
        assert await speed_after(1, 500) == 500

    trio.run(main, clock=MockClock(autojump_threshold=0))
