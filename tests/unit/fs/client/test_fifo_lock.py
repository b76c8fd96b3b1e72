"""Tests the FIFO lock: ordering, release by another task, and cancellation."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from cfs.fs.client.buffers.fifo_lock import FifoLock


async def in_order() -> None:
    lock, seen = FifoLock(), []

    async def worker(number: int) -> None:
        async with lock:
            seen.append(number)
            await trio.sleep(0.001)
            assert seen[-1] == number

    lock.acquire_nowait()
    async with trio.open_nursery() as nursery:
        for number in range(5):
            nursery.start_soon(worker, number)
            await trio.testing.wait_all_tasks_blocked()
        assert lock.wanted
        lock.release()
    assert seen == list(range(5))
    assert not lock.taken


def test_tasks_acquire_in_fifo_order() -> None:
    trio.run(in_order)


async def giving_up() -> None:
    lock = FifoLock()
    lock.acquire_nowait()
    with pytest.raises(trio.WouldBlock):
        lock.acquire_nowait()
    with trio.move_on_after(0.001) as scope:
        async with lock:
            pass
    assert scope.cancelled_caught
    assert not lock.wanted
    lock.release()
    lock.acquire_nowait()
    assert lock.taken


def test_cancelled_waiter_does_not_block_others() -> None:
    trio.run(giving_up)
