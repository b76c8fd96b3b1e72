"""A host with several addresses is reached at the one that answers."""

import contextlib
import errno
import socket
from unittest import mock

import pytest
import trio
import trio.testing

from cfs.core.errors import Unavailable
from cfs.net import tls

HOST = "127.0.0.1"


def listening():
    sock = socket.create_server((HOST, 0))
    return sock, (socket.AF_INET, sock.getsockname())


def closed_address():
    """Return a loopback address with no listener."""
    sock, address = listening()
    sock.close()
    return address


def test_a_refusing_address_is_skipped():
    listener, good = listening()

    with listener, trio.run(tls._reach, [closed_address(), good]) as sock:
        assert sock.getpeername() == good[1]


def test_a_silent_address_does_not_block_the_next(monkeypatch):
    listener, good = listening()
    silent = (socket.AF_INET, (HOST, 1))
    connected = tls.connected

    async def connect(family, address, protocol, **limit):
        if address == silent[1]:
            await trio.sleep_forever()
        return await connected(family, address, protocol, **limit)

    monkeypatch.setattr(tls, "connected", connect)
    with listener, trio.run(tls._reach, [silent, good]) as sock:
        assert sock.getpeername() == good[1]


def test_the_first_failure_is_raised():
    with pytest.raises(ConnectionRefusedError):
        trio.run(tls._reach, [closed_address(), closed_address()])


@pytest.mark.parametrize("round_trip_s", [1.0, 2.5])
def test_a_link_with_a_long_round_trip_is_reached_from_the_second_attempt(
    round_trip_s, monkeypatch
):
    async def connect(_family, _address, _protocol, *, limit_s):
        if round_trip_s > limit_s:
            raise OSError(errno.ETIMEDOUT, "timed out")
        await trio.sleep(round_trip_s)
        return mock.Mock()

    async def main():
        transport = tls.TlsTransport(mock.MagicMock())
        transport.authenticate, reached = mock.AsyncMock(), []
        for attempt in range(4):
            with contextlib.suppress(Unavailable):
                await transport.connect(HOST, 1)
                reached.append(attempt)
        return reached

    monkeypatch.setattr(tls, "connected", connect)
    reached = trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert reached == ([0, 1, 2, 3] if round_trip_s < tls.REACH_LIMIT_S else [1, 2, 3])
