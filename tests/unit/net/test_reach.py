"""A host with several addresses is reached at the one that answers."""

import socket

import pytest
import trio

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
