"""A call to the other site times out only when no data has arrived for a while."""

import pytest
import trio
import trio.testing
from networld import World, getxattr, memory_make, running, statfs

from cfs.core.api.methods import META_GETXATTR
from cfs.core.errors import DeadlineExceeded
from cfs.net.idle_timeout import IDLE_S_MIN, IdleTimeoutCalls


@pytest.mark.parametrize(("payload_bytes", "busy_s"), [(0, 0), (100, 10), (100_000, 10)])
def test_a_call_waits_while_other_replies_bring_data(payload_bytes, busy_s):
    async def main():
        async with running(memory_make(), World()) as (_, pool), trio.open_nursery() as nursery:

            async def other_calls():
                for _ in range(10):
                    await trio.sleep(1)
                    await pool.call(1, "meta.statfs", statfs(), bytes(payload_bytes), timeout_s=1)

            nursery.start_soon(other_calls)
            with pytest.raises(DeadlineExceeded):
                await IdleTimeoutCalls(pool).call(1, META_GETXATTR, getxattr(1), timeout_s=1)
            assert trio.current_time() == pytest.approx(busy_s + IDLE_S_MIN, abs=0.1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
