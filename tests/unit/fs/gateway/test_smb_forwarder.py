"""Forwarded SMB connections end with their address's lease, and a successor learns of them."""

import contextlib
import math
import socket

import pytest
import trio

from cfs.core.api.smb import Server
from cfs.fs.gateway.smb.forwarder import Forwarder
from cfs.net import interfaces
from cfs.net.mandate import Mandate

HOST = "127.0.0.1"


@contextlib.asynccontextmanager
async def forwarded(mandate):
    """Yield a client's stream, and the stream on which the server gets its bytes."""
    mandate.extend(math.inf)
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    (samba,) = await trio.open_tcp_listeners(0, host=HOST)
    async with samba, trio.open_nursery() as tasks:
        forwarder = Forwarder(tasks, port, trio.lowlevel.checkpoint)
        forwarder.send_to(Server(gateway="other", host=HOST, port=samba.socket.getsockname()[1]))
        forwarder.resume(HOST, mandate)
        forwarder.listen_at([""])
        await forwarder.probe()
        forwarder.listen_at([""])
        with trio.fail_after(60):
            async with await trio.open_tcp_stream(HOST, port) as client:
                await client.send_all(b"first")
                while not await (server := await samba.accept()).receive_some():  # a probe
                    await server.aclose()
                async with server:
                    yield client, server
        tasks.cancel_scope.cancel()


def test_requests_are_forwarded_only_while_the_lease_lasts():
    async def main():
        async with forwarded(mandate := Mandate()) as (client, server):
            await client.send_all(b"second")
            assert await server.receive_some() == b"second"
            mandate.extend(trio.current_time())
            await client.send_all(b"late")
            with pytest.raises(trio.BrokenResourceError):
                await server.receive_some()

    trio.run(main)


def test_a_forwarded_connection_is_listed_under_its_ipv4_address():
    async def main():
        async with forwarded(Mandate()) as (client, _):
            ends = (*client.socket.getpeername(), *client.socket.getsockname())
            assert ends in interfaces.connections([HOST])

    trio.run(main)
