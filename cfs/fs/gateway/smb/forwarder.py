"""Forwards SMB connections to the one Samba that serves the shares.

It listens where Samba does not: on a standby gateway, and at the service addresses of a gateway
whose Samba is bound to one address. SMB is signed and encrypted from the client to Samba.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from cfs.core.api.smb import Server
from cfs.fs.gateway.service import listen_address
from cfs.fs.gateway.smb.samba import bind
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

CONNECTIONS_MAX = 4096
"""Further connections are closed at once. Each takes two descriptors."""
BUFFER_BYTES = 256 << 10
WAIT_S = 20.0
"""How long a new connection waits for a server, which covers a failover."""
ATTEMPT_S = 2.0
RETRY_S = 0.25
ERROR_S = 60.0
"""How long an unreachable server is reported after the last attempt."""
_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 4}
"""As in Samba's configuration, so that the locks of a vanished client are released as soon."""


@dataclass(eq=False)
class _Link:
    local: str
    server: Server | None = None
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Forwarder:
    """The listening sockets and forwarded connections of one gateway."""

    def __init__(self, nursery: trio.Nursery, port: int) -> None:
        self._nursery = nursery
        self._port = port
        self._server: Server | None = None
        self._listeners: dict[str, trio.socket.SocketType] = {}
        self._links: set[_Link] = set()
        self._error, self._failed_at = "", -math.inf

    @property
    def error(self) -> str:
        """Why connections could not be forwarded recently, or ""."""
        return self._error if trio.current_time() < self._failed_at + ERROR_S else ""

    def listen_at(self, hosts: Collection[str]) -> None:
        """Accept connections at exactly these addresses; "" is all. Raises SambaError."""
        for host in self._listeners.keys() - set(hosts):
            self._listeners.pop(host).close()
        for host in set(hosts) - self._listeners.keys():
            listener = self._listeners[host] = trio.socket.from_stdlib_socket(
                bind(host, self._port)
            )
            self._nursery.start_soon(self._accept, listener)

    def send_to(self, server: Server | None) -> None:
        """Choose the server, and close the connections to another: it may have lost power."""
        if server != self._server:
            self._server, self._error = server, ""
            for link in self._links:
                if link.server is not None:
                    link.scope.cancel()

    def abandon(self, address: str) -> None:
        """Close the connections to a service address that has moved away."""
        for link in self._links:
            if link.local == address:
                link.scope.cancel()

    async def _accept(self, listener: trio.socket.SocketType) -> None:
        with listener, suppress(trio.ClosedResourceError):
            while listener.fileno() >= 0:
                try:
                    client, _ = await listener.accept()
                except OSError:  # out of descriptors, or the client has already left
                    await trio.sleep(RETRY_S)
                    continue
                if len(self._links) >= CONNECTIONS_MAX:
                    client.close()
                    continue
                self._links.add(link := _Link(client.getsockname()[0].removeprefix("::ffff:")))
                self._nursery.start_soon(self._forward, client, link)

    async def _forward(self, client: trio.socket.SocketType, link: _Link) -> None:
        try:
            with client, link.scope, suppress(OSError):
                if (server := await self._connect(link)) is not None:
                    with server.socket:
                        await _join(trio.SocketStream(client), server)
        finally:
            self._links.remove(link)

    async def _connect(self, link: _Link) -> trio.SocketStream | None:
        first, failure = self._server, "no answer"
        with trio.move_on_after(WAIT_S):
            while True:
                if (server := self._server) is not None:
                    try:
                        with trio.move_on_after(ATTEMPT_S):
                            stream = await trio.open_tcp_stream(server.host, server.port)
                            if self._is_own(stream):
                                failure = "that address is also this gateway's"
                            elif server == self._server:
                                link.server, self._error = server, ""
                                return stream
                            stream.socket.close()
                            if server == self._server:
                                break
                    except OSError as error:
                        cause = error.__cause__ if isinstance(error.__cause__, OSError) else error
                        failure = os.strerror(cause.errno) if cause.errno else str(error)
                await trio.sleep(RETRY_S)
        if first is not None and first == self._server:
            self._failed_at = trio.current_time()
            self._error = (
                f"cannot forward SMB to gateway {first.gateway} at "
                f"{listen_address(first.host, first.port)}: {failure}"
            )
            LOG.warning("smb_not_forwarded", error=self._error)
        return None

    def _is_own(self, stream: trio.SocketStream) -> bool:
        host, port = stream.socket.getpeername()[:2]
        is_local = host == stream.socket.getsockname()[0]
        return port == self._port and (
            host in self._listeners or (is_local and "" in self._listeners)
        )


async def _join(client: trio.SocketStream, server: trio.SocketStream) -> None:
    """Copy in both directions until either side closes."""

    async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            while data := await source.receive_some(BUFFER_BYTES):
                await sink.send_all(data)
        tasks.cancel_scope.cancel()

    for stream in client, server:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
    async with open_tasks() as tasks:
        tasks.start_soon(copy, client, server)
        tasks.start_soon(copy, server, client)
