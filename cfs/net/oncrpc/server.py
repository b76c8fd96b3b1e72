"""Serves RPC programs on TCP and UDP. Bad input costs the sender its connection and nothing else.

A call runs to its end even if its connection closes, so that the retransmission finds its reply in
the duplicate request cache. Only `abandon` cancels calls.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress

import trio

from cfs.net import listening
from cfs.net.log import LOG
from cfs.net.mandate import Mandate, under
from cfs.net.oncrpc.dispatch import Dispatcher, Reply, Unanswered
from cfs.net.oncrpc.message import Call, Origin, decode_call
from cfs.net.oncrpc.records import RecordStream
from cfs.net.oncrpc.xdr import XdrError

CONNECTIONS_MAX = 4096
CLIENT_CONNECTIONS_MAX = 128
"""The maximum number of RPC connections from one client IP address.

Linux opens up to 16 per server address.
"""
STRANGERS_MAX = 64
"""The maximum total number of RPC connections from IP addresses that have no access."""
CALLS_MAX = 512
"""The limit on concurrent RPC calls over TCP; each may hold a message of the maximum size."""
CLIENT_CALLS_MAX = 128
CONNECTION_CALLS_MAX = 32
STRANGER_CALLS_MAX = 32
"""The separate limit on calls from addresses without access, which may never read their replies."""
DATAGRAM_CALLS_MAX = 256
DATAGRAM_BYTES_MAX = 8192
IDLE_S = 360.0
"""How long a connection may go without a complete call. Clients close theirs after 300 s."""
STRANGER_IDLE_S = 10.0
PAUSE_S = 0.1
_Ancillary = list[tuple[int, int, bytes]]


class _Connection:
    def __init__(self, sock: socket.socket, origin: Origin, limit: int) -> None:
        self.socket = sock
        self.origin = origin
        self.stream = RecordStream(sock, limit)
        self.calls = trio.Semaphore(CONNECTION_CALLS_MAX)
        self.receiving = trio.CancelScope()

    def close(self) -> None:
        self.receiving.cancel()
        _close(self.socket)


class Server:
    """The listeners and connections of one RPC server; its tasks run in `nursery`."""

    def __init__(
        self,
        nursery: trio.Nursery,
        dispatcher: Dispatcher,
        *,
        message_bytes_max: int,
        is_known: Callable[[str], bool],
    ) -> None:
        """Create an ONC RPC server that is not listening yet.

        `is_known` tells whether a client address has any access.
        """
        self.clients: Counter[str] = Counter()
        """The number of open connections, by client address."""
        self.malformed = 0
        self._nursery = nursery
        self._dispatcher = dispatcher
        self._limit = message_bytes_max
        self._is_known = is_known
        self._listeners: dict[str, list[tuple[socket.socket, trio.CancelScope]]] = {}
        self._connections: set[_Connection] = set()
        self._strangers: set[_Connection] = set()
        self._running: dict[trio.CancelScope, Origin] = {}
        self._mandates: dict[str, Mandate] = {}
        """The mandates for answering at the local addresses that can move away."""
        self._calls = trio.Semaphore(CALLS_MAX)
        self._stranger_calls = trio.Semaphore(STRANGER_CALLS_MAX)
        self._client_calls: dict[str, trio.Semaphore] = {}
        self._datagram_calls = 0

    def listen(self, host: str, port: int) -> None:
        """Listen on TCP and UDP at an IP address, or at all if it is empty. Raises OSError."""
        kinds = socket.SOCK_STREAM, socket.SOCK_DGRAM
        for sock in listening.listen_at_all(listening.addresses_of(host, port), kinds):
            scope = trio.CancelScope()
            self._listeners.setdefault(host, []).append((sock, scope))
            self._nursery.start_soon(self._listen, sock, scope)

    def stop_listening(self, host: str) -> None:
        """Close the listeners at one IP address."""
        for sock, scope in self._listeners.pop(host, ()):
            scope.cancel()
            _close(sock)

    def abandon(self, local: str) -> None:
        """Reset the connections to a local address and cancel its calls."""
        for scope, origin in self._running.items():
            if origin.local == local:
                scope.cancel()
        for connection in self._connections:
            if connection.origin.local == local and connection.socket.fileno() >= 0:
                connection.close()

    def resume(self, local: str, mandate: Mandate) -> None:
        """Run the calls to a local IP address that can move away under a mandate.

        After its end, calls that still wait in a socket buffer are dropped.
        """
        self._mandates[local] = mandate

    async def _listen(self, sock: socket.socket, scope: trio.CancelScope) -> None:
        take = self._accept if sock.type == socket.SOCK_STREAM else self._receive_datagram
        with scope, suppress(trio.ClosedResourceError), sock:
            while not scope.cancel_called:
                await trio.lowlevel.wait_readable(sock)
                try:
                    take(sock)
                except (BlockingIOError, ConnectionError):
                    continue
                except OSError as error:  # such as a lack of file descriptors
                    LOG.warning("rpc_accept_failed", error=str(error))
                    await trio.sleep(PAUSE_S)

    async def _answer(self, call: Call | bytes) -> Reply | None:
        if isinstance(call, bytes):
            return (call,)
        if (mandate := self._mandates.get(call.origin.local)) and not mandate.is_valid:
            return None
        with trio.CancelScope() as scope, suppress(Unanswered), under(mandate):
            self._running[scope] = call.origin
            try:
                known = self._is_known(call.origin.address)
                return await self._dispatcher.answer(call, cache=known)
            finally:
                del self._running[scope]
        return None

    # --- TCP

    def _accept(self, listener: socket.socket) -> None:
        sock, (address, port, *_) = listener.accept()
        known = self._is_known(address)
        if (
            len(self._connections) >= CONNECTIONS_MAX
            or self.clients[address] >= CLIENT_CONNECTIONS_MAX
            or (not known and len(self._strangers) >= STRANGERS_MAX)
        ):
            sock.close()
            return
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Leave no TIME_WAIT state, even if this process is killed. NFS clients reuse their source
        # port, so when the address returns here, that state would swallow their next call instead
        # of resetting the connection that they had with another gateway.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, listening.RESET_ON_CLOSE)
        origin = Origin(address, port, sock.getsockname()[0], tcp=True)
        if (mandate := self._mandates.get(origin.local)) and mandate.is_revoked:
            sock.close()  # it came after `abandon`, and would swallow calls in the same way
            return
        connection = _Connection(sock, origin, self._limit)
        self._connections.add(connection)
        if not known:
            self._strangers.add(connection)
        self.clients[address] += 1
        self._nursery.start_soon(self._serve, connection, IDLE_S if known else STRANGER_IDLE_S)

    async def _serve(self, connection: _Connection, idle_s: float) -> None:
        address = connection.origin.address
        of_client = self._client_calls.setdefault(address, trio.Semaphore(CLIENT_CALLS_MAX))
        try:
            with connection.receiving as scope:
                while not scope.cancel_called:
                    scope.deadline = trio.current_time() + idle_s
                    call = decode_call(await connection.stream.receive(), connection.origin)
                    of_all = self._calls if self._is_known(address) else self._stranger_calls
                    slots = await _acquire(connection.calls, of_client, of_all)
                    self._nursery.start_soon(self._reply, connection, call, slots)
                    del call  # an idle connection must not retain a large message
        except XdrError as error:
            self.malformed += 1
            LOG.debug("rpc_connection_closed", client=address, error=str(error))
        except (EOFError, OSError, trio.ClosedResourceError):
            pass
        finally:
            connection.close()
            self._connections.remove(connection)
            self._strangers.discard(connection)
            self.clients[address] -= 1
            if not self.clients[address]:
                del self.clients[address], self._client_calls[address]

    async def _reply(self, connection: _Connection, call: Call | bytes, slots: ExitStack) -> None:
        with slots, suppress(OSError, trio.ClosedResourceError, trio.TooSlowError):
            if (reply := await self._answer(call)) is not None:
                await connection.stream.send(reply)
                return
        connection.close()  # the client reconnects and retransmits

    # --- UDP

    def _receive_datagram(self, sock: socket.socket) -> None:
        data, ancillary, _, sender = sock.recvmsg(DATAGRAM_BYTES_MAX, socket.CMSG_SPACE(20))
        if self._datagram_calls >= DATAGRAM_CALLS_MAX:
            return
        level, kind, info = ancillary[0]
        if sock.family == socket.AF_INET:
            info = bytes(4) + info[4:]  # the routing table chooses the interface of the reply
        local = socket.inet_ntop(sock.family, info[4:8] if len(info) == 12 else info[:16])
        try:
            call = decode_call(data, Origin(sender[0], sender[1], local, tcp=False))
        except XdrError:
            self.malformed += 1
            return
        self._datagram_calls += 1
        self._nursery.start_soon(self._reply_datagram, sock, call, sender, [(level, kind, info)])

    async def _reply_datagram(
        self, sock: socket.socket, call: Call | bytes, to: tuple[str, int], source: _Ancillary
    ) -> None:
        """Reply from the address that was called, since clients ignore any other."""
        try:
            if (reply := await self._answer(call)) is not None:
                with suppress(OSError):  # the client retransmits
                    sock.sendmsg(reply, source, 0, to)
        finally:
            self._datagram_calls -= 1


async def _acquire(*semaphores: trio.Semaphore) -> ExitStack:
    """Acquire all semaphores in order; closing the result releases them."""
    with ExitStack() as stack:
        for semaphore in semaphores:
            if semaphore.value:
                semaphore.acquire_nowait()
            else:
                await semaphore.acquire()
            stack.callback(semaphore.release)
        return stack.pop_all()


def _close(sock: socket.socket) -> None:
    if sock.fileno() >= 0:
        trio.lowlevel.notify_closing(sock)
        sock.close()
