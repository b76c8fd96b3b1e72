"""An HTTP server with a connection limit and graceful shutdown.

At `CONNECTIONS_MAX`, a new connection displaces the one that has been idle longest, or else the one
whose client has been slow longest. If there is neither, it waits in the kernel's backlog.
"""

from __future__ import annotations

import errno
import itertools
import socket
import ssl
from collections.abc import Callable

import trio

from cfs.core.errors import Unavailable
from cfs.net import listening
from cfs.net.http.connection import Connection, ServiceSettings
from cfs.net.http.head import HEAD_BYTES_MAX, compose
from cfs.net.http.message import ErrorResponder, RequestHandler, plain_text_error
from cfs.net.http.stream import Gone, Stream, accept_tls
from cfs.net.log import LOG
from cfs.net.ports import Entropy
from cfs.net.resolver import Resolver
from cfs.net.system import SystemEntropy

CONNECTIONS_MAX = 1024
HANDSHAKE_S = 10.0
STOP_S = 10.0
ACCEPT_RETRY_S = 0.1
EVICT_POLL_S = 1.0
"""How often to check for a connection to close while at the HTTP connection limit."""
_KEEPALIVE = {socket.TCP_KEEPIDLE: 60, socket.TCP_KEEPINTVL: 15, socket.TCP_KEEPCNT: 20}
"""Tells a client that pauses from one whose machine has been gone for six minutes."""
_HELLO = b"\x16"
"""The first byte of a TLS handshake."""


class Service:
    """Serves HTTP on one address.

    `answer` handles every valid request, and `refuse` builds the server's own error responses.
    `tls` is called for each handshake, so a new certificate takes effect immediately.
    `pass_on` may give a new connection to another process, and returns whether it did.
    """

    def __init__(
        self,
        answer: RequestHandler,
        *,
        name: str,
        refuse: ErrorResponder = plain_text_error,
        tls: Callable[[], ssl.SSLContext] | None = None,
        log_level: str = "info",
        connections_max: int = CONNECTIONS_MAX,
        entropy: Entropy | None = None,
        pass_on: Callable[[socket.socket], bool] = lambda _connection: False,
    ) -> None:
        self.addresses: list[tuple[str, int]] = []
        """The addresses that the server listens on."""
        self._settings = ServiceSettings(
            answer=answer, refuse=refuse, name=name, log_level=log_level
        )
        self._tls = tls
        self._pass_on = pass_on
        self._connections_max = connections_max
        self._open: dict[Connection, str] = {}
        """The client address of each open connection."""
        self._count = 0
        """The number of open connections, including those still in the TLS handshake."""
        self._connection_closed = trio.Event()
        self._stopping = trio.CancelScope()
        self._numbers = itertools.count(1)
        self._run_id = (entropy or SystemEntropy()).random_bytes(4).hex().upper()

    async def run(
        self,
        host: str,
        port: int,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listen and serve until `stop` is called. Cancellation aborts requests in flight.

        Raises Unavailable if the address cannot be bound.
        """
        await self.serve(await _listen(host, port), task_status)

    async def serve(
        self,
        sockets: list[socket.socket],
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve on non-blocking listening sockets, like `run`, and close them afterwards."""
        self.addresses = [s.getsockname()[:2] for s in sockets if s.family != socket.AF_UNIX]
        try:
            task_status.started()
            async with trio.open_nursery() as nursery:
                with self._stopping:
                    async with trio.open_nursery() as accepting:
                        for sock in sockets:
                            accepting.start_soon(self._accept, sock, nursery)
                for sock in sockets:
                    sock.close()
        finally:
            for sock in sockets:
                sock.close()

    async def stop(self, timeout_s: float = STOP_S) -> None:
        """Stop accepting requests and wait, up to the timeout, for those in flight."""
        self._stopping.cancel()
        with trio.move_on_after(timeout_s):
            while self._count:
                for connection in list(self._open):
                    connection.end()
                await self._connection_closed.wait()

    def clients(self) -> tuple[str, ...]:
        """Return the addresses of the connected clients."""
        return tuple(sorted(set(self._open.values())))

    async def _accept(self, sock: socket.socket, nursery: trio.Nursery) -> None:
        while True:
            while self._count >= self._connections_max:
                await trio.lowlevel.wait_readable(sock)
                if self._count < self._connections_max:
                    break
                self._evict()
                with trio.move_on_after(EVICT_POLL_S):  # others may be idle by then
                    await self._connection_closed.wait()
            try:
                accepted, address = sock.accept()
            except BlockingIOError:
                await trio.lowlevel.wait_readable(sock)
            except OSError as error:
                if error.errno in {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}:
                    await trio.sleep(ACCEPT_RETRY_S)
            else:
                if self._pass_on(accepted):
                    accepted.close()
                else:
                    self._count += 1
                    nursery.start_soon(self._serve, accepted, str(address[0]))
            await trio.lowlevel.checkpoint()

    def _evict(self) -> None:
        idle = [connection for connection in self._open if connection.idle_since is not None]
        if idle:
            min(idle, key=lambda connection: connection.idle_since or 0.0).end()
        elif self._open:
            slowest = min((one.stream for one in self._open), key=lambda stream: stream.slow_from)
            if slowest.slow_from <= trio.current_time():
                slowest.give_up()

    async def _serve(self, sock: socket.socket, peer: str) -> None:
        stream = None
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
            secure = sock if self._tls is None else await self._handshake(sock, self._tls(), peer)
            if secure is None:
                return
            stream = Stream(secure)
            number = f"{self._run_id}{next(self._numbers):06X}"
            connection = Connection(stream, peer, number, self._settings)
            self._open[connection] = peer
            try:
                await connection.run()
            finally:
                del self._open[connection]
        except (OSError, Gone) as error:
            LOG.debug("http_connection_failed", peer=peer, error=str(error))
        except Exception:  # noqa: BLE001 - see below
            LOG.exception("http_connection_failed", peer=peer)  # one connection, not the service
        finally:
            sock.close() if stream is None else stream.close()
            self._count -= 1
            self._connection_closed.set()
            self._connection_closed = trio.Event()

    async def _handshake(
        self, sock: socket.socket, context: ssl.SSLContext, peer: str
    ) -> socket.socket | None:
        """Perform the TLS handshake; respond with status 400 to a plain HTTP client."""
        with trio.move_on_after(HANDSHAKE_S):
            await trio.lowlevel.wait_readable(sock)
            if sock.recv(1, socket.MSG_PEEK) in {_HELLO, b""}:
                return await accept_tls(sock, context)
            sock.recv(HEAD_BYTES_MAX)  # closing with unread data would lose the response
            body = b"this address speaks https\n"
            await Stream(sock).send(compose(400, {"connection": "close"}) + body)
        LOG.debug("http_connection_failed", peer=peer, error="no TLS")
        return None


async def _listen(host: str, port: int) -> list[socket.socket]:
    """Listen on every address of `host` (empty: all interfaces). Raises Unavailable."""
    try:
        if host:
            addresses = listening.usable(await Resolver().resolve(host, port))
        else:
            addresses = listening.addresses_of("", port)
        return listening.listen_at_all(addresses if port else addresses[:1])
    except OSError as error:
        message = f"cannot listen on {host or '*'}:{port}: {error.strerror or error}"
        raise Unavailable(message) from None
