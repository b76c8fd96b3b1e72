"""Calls time out for lack of progress, and only a close shows that a process is gone."""

import socket
from contextlib import nullcontext

import pytest
import trio
import trio.testing
from networld import World, getxattr, memory_make, running, statfs, tls_make, until

from cfs.core.errors import DeadlineExceeded, Unavailable
from cfs.net import memory, receiver
from cfs.net.congestion import MEMORY_S, SLOW_ROUND_TRIP_S, TIMEOUT_S_MIN

BYTES_PER_S = 125_000


def on_virtual_time(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@pytest.fixture
def link(monkeypatch):
    """Slow all connections down, behind a buffer that hides their progress from the sender."""
    receive_into = memory.MemoryConnection.receive_into
    state = {"bytes": 0, "fails_at": float("inf"), "piece": 16_384, "rate": BYTES_PER_S}

    async def slowly(self, buffer):
        count = await receive_into(self, buffer[: state["piece"]])
        await trio.sleep(count / state["rate"])
        if trio.current_time() >= state["fails_at"]:
            await trio.sleep_forever()
        state["bytes"] += count
        return count

    monkeypatch.setattr(memory, "PIPE_BYTES", 1 << 30)
    monkeypatch.setattr(memory.MemoryConnection, "receive_into", slowly)
    return state


@pytest.mark.parametrize(("count", "size"), [(3, 2 << 20), (200, 20_000)])
def test_slow_transfers_end_and_send_each_byte_once(link, count, size):
    async def main():
        async with running(memory_make(), World()) as (_, pool), trio.open_nursery() as calls:

            async def echo():
                _, payload = await pool.call(1, "meta.statfs", statfs(), bytes(size), timeout_s=1)
                assert len(payload) == size

            for _ in range(count):
                calls.start_soon(echo)

    on_virtual_time(main)
    assert link["bytes"] == pytest.approx(2 * count * size, rel=0.01)


@pytest.mark.parametrize("size", [20_000, 100_000])
def test_a_frame_of_any_size_may_outlast_the_keepalive(link, size):
    link.update(piece=1400, rate=4000)

    async def main():
        async with running(memory_make(), World()) as (_, pool):
            _, payload = await pool.call(1, "meta.statfs", statfs(), bytes(size), timeout_s=4)
            assert len(payload) == size

    on_virtual_time(main)


def test_an_incomplete_tls_record_counts_as_progress(monkeypatch):
    monkeypatch.setattr(receiver, "NOTE_S", 0)

    async def main():
        async with running(tls_make(), World()) as (server, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=30)
            (peer,) = server.peers
            sock = pool.peer(1)._connection._sock
            socket.socket.send(sock, b"\x17\3\3\x40\0")  # the header of a record of 16 KiB
            began = trio.current_time()
            await until(lambda: socket.socket.send(sock, b"x") and peer.trickled_at > began)
            assert peer._receiver.last_heard > began

    trio.run(main)


def test_a_transfer_that_stops_fails_and_the_link_is_fast_again_later(link):
    link["fails_at"] = 8

    async def main():
        async with running(memory_make(), World()) as (_, pool):
            with pytest.raises((DeadlineExceeded, Unavailable)):
                await pool.call(1, "meta.statfs", statfs(), bytes(4 << 20), timeout_s=1)
            assert trio.current_time() == pytest.approx(8 + TIMEOUT_S_MIN, abs=1)
            assert pool.congestion.is_slow(trio.current_time())
            assert not pool.congestion.is_slow(8 + MEMORY_S)

    on_virtual_time(main)


@pytest.mark.parametrize("is_queued", [True, False], ids=["in a queue", "at a busy server"])
def test_only_a_long_round_trip_of_the_link_extends_the_timeouts(link, is_queued):
    async def main():
        async with running(memory_make(), World()) as (_, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=1)
            pool.peer(1)._connection.round_trip_s = lambda: 1.2 if is_queued else 0.04
            link["rate"] = 20
            with nullcontext() if is_queued else pytest.raises(DeadlineExceeded):
                await pool.call(1, "meta.statfs", statfs(), timeout_s=1.5)
            assert pool.congestion.is_slow(trio.current_time()) == is_queued

    on_virtual_time(main)


def test_a_connection_knows_its_round_trip():
    async def main():
        async with running(tls_make(), World()) as (_, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=30)
            connection = pool.peer(1)._connection
            assert 0 < connection.round_trip_s() < SLOW_ROUND_TRIP_S
            connection.close()
            assert not connection.round_trip_s()

    trio.run(main)


def test_the_data_of_later_calls_does_not_excuse_one_that_hangs():
    async def main():
        async with running(memory_make(), World()) as (server, pool), trio.open_nursery() as calls:

            async def others():
                for _ in range(50):
                    await pool.call(1, "meta.statfs", statfs(), bytes(100_000), timeout_s=1)
                    await trio.sleep(0.1)

            await pool.call(1, "meta.statfs", statfs(), timeout_s=1)
            for peer in server.peers:  # like a handler that waits for a disk
                peer._serving.expire = lambda _now, serving=peer._serving: (
                    serving._deadlines.clear()
                )
            calls.start_soon(others)
            with pytest.raises(DeadlineExceeded):
                await pool.call(1, "meta.getxattr", getxattr(1), timeout_s=1)
            assert trio.current_time() == pytest.approx(1, abs=0.2)
            assert not pool.congestion.is_slow(trio.current_time())

    on_virtual_time(main)


@pytest.mark.parametrize("make", [memory_make, tls_make])
@pytest.mark.parametrize("how", ["close", "reset"])
def test_only_a_close_counts_as_a_hang_up(make, how):
    async def main():
        async with running(make(), World()) as (server, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=30)
            (peer,) = server.peers
            getattr(pool.peer(1)._connection, how)()
            await until(peer.closed.is_set)
            assert (peer.hung_up_at <= trio.current_time()) == (how == "close")

    trio.run(main)


def test_a_close_is_recognised_after_data_was_sent_to_the_dead_process():
    async def main():
        async with running(tls_make(), World()) as (server, pool):
            await pool.call(1, "meta.statfs", statfs(), timeout_s=30)
            (peer,) = server.peers
            pool.peer(1).close()
            socket.socket.send(peer._connection._sock, b"late")  # the kernel answers with a reset
            await until(peer.closed.is_set)
            assert peer.hung_up_at <= trio.current_time()

    trio.run(main)
