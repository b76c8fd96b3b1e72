"""Tests the turns that processes in different shards take at the queue of acknowledged changes."""

from __future__ import annotations

import math
from collections import Counter

import pytest
import trio
import trio.testing

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import DeadlineExceeded
from cfs.core.ledger import Ledger
from cfs.fs.client.leases.queue import TURN_S, Queue
from cfs.fs.client.limits import Limits
from cfs.fs.client.programs import Programs
from cfs.fs.client.shards.lane import PendingOp
from cfs.fs.client.shards.lock_sets import LockSets
from cfs.net.pacer import Pacer

OPERATION_S = 0.001
OP = meta.Unlink(parent=1, name=b"f")


class Lane:
    """Acknowledges each operation after a round trip."""

    def __init__(self, nursery, round_trip_s=0.01):
        self._nursery, self._round_trip_s = nursery, round_trip_s
        self.lock_sets = LockSets()

    def enqueue(self, op, *, chained, lazy, on_reply, **_):
        assert lazy
        pending = PendingOp(op, chained=chained, on_reply=on_reply)
        self._nursery.start_soon(self._acknowledge, pending)
        return pending

    async def _acknowledge(self, pending):
        await trio.sleep(self._round_trip_s)
        pending.result = meta.OpResult()
        pending.settle()

    def hurry(self):
        pass


def run(scenario):
    async def main():
        async with trio.open_nursery() as nursery:
            programs = Programs(Ledger(), levels.newest, lambda *_: None)
            await scenario(Queue({}, Limits(), None, Pacer(), programs), nursery)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.mark.parametrize(("shards", "processes"), [(2, 1), (3, 4)])
def test_busy_processes_in_different_shards_take_turns(shards, processes):
    done, waits, queued = Counter(), [], []

    async def work(queue, lane):
        while True:
            began = trio.current_time()
            if not queue.admits(lane, ()):
                await queue.wait_for_space(lane, math.inf)
                assert queue.admits(lane, ())
            assert not queue.length or queued[-1] is lane
            queue.put(lane, OP, ())
            queued.append(lane)
            waits.append(trio.current_time() - began)
            done[lane] += 1
            await trio.sleep(OPERATION_S)

    async def scenario(queue, nursery):
        for lane in [Lane(nursery) for _ in range(shards)] * processes:
            nursery.start_soon(work, queue, lane)
        await trio.sleep(3)

    run(scenario)
    assert len(done) == shards
    assert min(done.values()) > 3 / OPERATION_S / shards / 2
    assert max(waits) < 2 * TURN_S * shards * processes


def test_every_caller_behind_a_silent_shard_times_out_at_its_own_deadline():
    async def scenario(queue, nursery):
        queue.put(Lane(nursery, math.inf), OP, ())
        nursery.start_soon(queue.wait_for_space, Lane(nursery), math.inf)
        await trio.sleep(1)
        with pytest.raises(DeadlineExceeded):
            await queue.wait_for_space(Lane(nursery), 2)
        assert trio.current_time() == 2

    run(scenario)
