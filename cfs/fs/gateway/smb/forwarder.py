"""Forwards SMB connections to the one Samba that serves the shares.

It listens where Samba does not: on a standby gateway, and at the service addresses of a gateway
whose Samba is bound to one address. SMB is signed and encrypted from the client to Samba.

It listens only while that Samba answers. Linux waits out refused connections, but fails its
programs' calls with EHOSTDOWN while an accepted connection has no answer.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from cfs.core.api.smb import Server
from cfs.fs.gateway.service import listen_address
from cfs.fs.gateway.smb.samba import bind
from cfs.net import listening
from cfs.net.log import LOG
from cfs.net.mandate import Mandate
from cfs.net.tasks import open_tasks

CONNECTIONS_MAX = 4096
"""Further connections are closed at once. Each takes two descriptors."""
BUFFER_BYTES = 256 << 10
ATTEMPT_S = 2.0
PROBE_S = 1.0
"""The interval between test connections to a server that answers."""
RETRY_S = 0.25
REPORT_S = 10.0
"""How long a new connection waits for a root leader to learn of it; longer than an election."""
UNREACHABLE_S = 20.0
"""How long a server is unreachable before that is an error; longer than a failover."""
_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 4}
"""As in Samba's configuration, so that the locks of a vanished client are released as soon."""


@dataclass(eq=False)
class _Link:
    local: str
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    source: tuple[str, int] | None = None
    """The address and port from which it reaches the server."""


class Forwarder:
    """The listening sockets and forwarded connections of one gateway."""

    def __init__(
        self, nursery: trio.Nursery, port: int, report: Callable[[], Awaitable[None]]
    ) -> None:
        """`report` returns when Samba can end the present `sources` without this process."""
        self._report = report
        self._nursery = nursery
        self._port = port
        self._server: Server | None = None
        self._hosts: set[str] = set()
        self._listeners: dict[str, trio.socket.SocketType] = {}
        self._links: set[_Link] = set()
        self._mandates: dict[str, Mandate] = {}
        self._reachable = False
        self._failure, self._failing_since = "", 0.0
        nursery.start_soon(self._watch)

    @property
    def error(self) -> str:
        """Why the server has been unreachable for a while, or ""."""
        lasting = self._hosts and trio.current_time() > self._failing_since + UNREACHABLE_S
        return self._failure if lasting else ""

    @property
    def sources(self) -> tuple[tuple[str, int], ...]:
        """The peers as which the server sees the forwarded clients."""
        return tuple(link.source for link in self._links if link.source)

    def listen_at(self, hosts: Collection[str]) -> None:
        """Accept connections at exactly these addresses; "" is all. Raises SambaError.

        Call it repeatedly: it listens only if the server answers.
        """
        self._hosts = set(hosts)
        wanted = self._hosts if self._reachable else set()
        self._close(self._listeners.keys() - wanted)
        for host in wanted - self._listeners.keys():
            listener = self._listeners[host] = trio.socket.from_stdlib_socket(
                bind(host, self._port)
            )
            self._nursery.start_soon(self._accept, listener)

    def send_to(self, server: Server | None) -> None:
        """Choose the server, and close the connections to another: it may have lost power."""
        if server != self._server:
            self._server, self._reachable, self._failure = server, False, ""
            self._close(set(self._listeners))
            for link in self._links:
                link.scope.cancel()

    async def probe(self) -> None:
        """Test the server now, and stop listening if it does not answer."""
        if self._hosts and (stream := await self._connect()) is not None:
            stream.socket.close()

    def resume(self, address: str, mandate: Mandate) -> None:
        """Forward the connections to a service address only while its lease lasts."""
        self._mandates[address] = mandate

    def abandon(self, address: str) -> None:
        """Close the connections to a service address that has moved away."""
        for link in self._links:
            if link.local == address:
                link.scope.cancel()

    def _close(self, hosts: set[str]) -> None:
        for host in hosts:
            self._listeners.pop(host).close()

    async def _watch(self) -> None:
        while True:
            await self.probe()
            await trio.sleep(PROBE_S if self._reachable else RETRY_S)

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
                if (server := await self._connect()) is not None:
                    with server.socket:
                        link.source = server.socket.getsockname()[:2]
                        mandate = self._mandates.get(link.local)
                        link.scope.deadline = trio.current_time() + REPORT_S
                        await self._report()
                        link.scope.deadline = math.inf
                        await _join(trio.SocketStream(client), server, mandate)
                    await self.probe()  # if Samba has died, the client must not get in again
        finally:
            self._links.remove(link)

    async def _connect(self) -> trio.SocketStream | None:
        """Connect to the current server, and record whether that succeeded."""
        if (server := self._server) is None:
            return None
        stream, failure = None, "no answer"
        try:
            with trio.move_on_after(ATTEMPT_S):
                stream = await trio.open_tcp_stream(server.host, server.port)
            if stream is not None:
                failure = "that address is also this gateway's" if self._is_own(stream) else ""
        except OSError as error:
            causes = getattr(error.__cause__, "exceptions", [error])  # one for each address
            failure = os.strerror(causes[0].errno) if causes[0].errno else str(error)
        if server == self._server:
            self._record(server, failure)
            if not failure:
                return stream
        if stream is not None:
            stream.socket.close()
        return None

    def _record(self, server: Server, failure: str) -> None:
        self._reachable = not failure
        if not failure:
            self._failure = ""
            return
        self._close(set(self._listeners))
        address = listen_address(server.host, server.port)
        if not self._failure:
            self._failing_since = trio.current_time()
            LOG.warning("smb_not_forwarded", gateway=server.gateway, error=failure)
        self._failure = f"cannot forward SMB to gateway {server.gateway} at {address}: {failure}"

    def _is_own(self, stream: trio.SocketStream) -> bool:
        host, port = stream.socket.getpeername()[:2]
        is_local = host == stream.socket.getsockname()[0]
        return port == self._port and (
            host in self._listeners or (is_local and "" in self._listeners)
        )


async def _join(
    client: trio.SocketStream, server: trio.SocketStream, mandate: Mandate | None
) -> None:
    """Copy in both directions until either side closes, or the lease ends.

    The client then repeats its requests elsewhere, so Samba must not get the waiting ones later.
    """

    async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            while data := await source.receive_some(BUFFER_BYTES):
                if mandate is not None and not mandate.is_valid:
                    break
                await sink.send_all(data)
        tasks.cancel_scope.cancel()

    server.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, listening.RESET_ON_CLOSE)
    for stream in client, server:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)
    async with open_tasks() as tasks:
        tasks.start_soon(copy, client, server)
        tasks.start_soon(copy, server, client)
