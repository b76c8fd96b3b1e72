"""The mutual TLS 1.3 transport between processes, over non-blocking `ssl.SSLSocket`s.

A peer is identified by its certificate (`cfs.net.certificates`), which must belong to this cluster.
Each handshake has its own task and a 5 s timeout. Above `HANDSHAKES_MAX` concurrent handshakes, the
oldest one from the host with the most is dropped, so hanging peers cannot block others.

A connection closes when the peer's certificate expires, measured from the handshake on the
monotonic clock, or when its CA is no longer trusted. A peer that has renewed reconnects. A running
client that has not yet renewed gets `DISTRUSTED_S` to do so on its existing connection.

Certificate dates are checked here, not by OpenSSL. A certificate that is not yet valid is accepted,
since its issuer's clock was ahead. `standing` decides what an expired certificate allows; by
default nothing (but see `cfs.fs.membership.member_transport`). A server refuses such a caller. A
client only sets `peer_expired`, and `cfs.net.pool` refuses the server once both clocks are known.

The sockets are driven directly because that is fastest: 2.1 GB/s one way at 0.5 s of CPU per GiB on
each side, against 1.4 to 1.8 GB/s at 0.55 to 0.65 s through memory BIOs, and 0.85 GB/s at 0.8 and
1.2 s with `trio.SSLStream` (1 MiB messages, two processes on loopback, one run each).
"""

from __future__ import annotations

import contextlib
import enum
import errno
import math
import os
import socket
import ssl
import struct
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import cast

import trio

from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.net import listening, smc
from cfs.net.certificates import Subject, is_signed_by, subject_of
from cfs.net.clocks import format_time
from cfs.net.counters import Counters
from cfs.net.frame import Kind, encode
from cfs.net.identity import Identity
from cfs.net.ports import Connection, WallClock
from cfs.net.resolver import Address, Resolver
from cfs.net.system import SystemClock
from cfs.net.tasks import open_tasks

REACH_LIMIT_S = 2.0
"""The timeout for establishing a TCP connection, in seconds.

The remote kernel accepts within this time however busy its processes are. Otherwise the link is
down, and a new attempt gets through sooner than the next SYN retransmission.
"""
REACH_AGAIN_LIMIT_S = 5.0
"""The same after a failure, because the link's round trip may be that long.

Linux retransmits a SYN after 1 and 3 s, so a link that returns is noticed just as soon.
"""
ATTEMPT_DELAY_S = 0.25
"""Delay between connection attempts to a host's addresses (RFC 8305)."""
HANDSHAKE_LIMIT_S = 5.0
HANDSHAKES_MAX = 256
_Attempt = Callable[[], Awaitable[socket.socket]]
RECORD_BYTES = 16_384
RECORDS_PER_TURN = 16
"""The number of TLS records received before yielding to other tasks: about 0.1 ms."""
PIECE_BYTES = 256 << 10
"""The bytes sent in one OpenSSL call before yielding to other tasks: about 0.1 ms."""
USER_TIMEOUT_MS = 20_000
"""TCP_USER_TIMEOUT: the kernel's backstop for the RPC keepalive."""
REFUSAL_LINGER_S = 1.0
"""How long the holder of an expired token may take to read why it is refused."""
DISTRUSTED_S = 30.0
"""The time that a connected client has to renew its certificate after its CA is retired.

It polls every 2 s but may be busy.
"""
_TCP_CLOSE_WAIT = b"\x08"
_TCP_ROUND_TRIP_US = struct.Struct("=68xI")
"""`tcpi_rtt` in `struct tcp_info`."""
_ENROL = "enrol"
_META = "meta"
_CLIENTS = frozenset({"client", "gateway", "reader"})

Adopt = Callable[[socket.socket], None]
"""Takes over an accepted socket by duplicating it, or raises OSError to leave it to RPC."""


class ExpiredAccess(enum.Enum):
    """The access that an expired certificate still grants."""

    REFUSED = enum.auto()
    RETURNING = enum.auto()
    """The access level at which a peer with an expired certificate may only renew it.

    See `cfs.net.serving`.
    """
    MEMBER = enum.auto()
    """The access level at which a peer keeps full access despite its expired certificate."""


def _ignore() -> None:
    pass


class TlsConnection:
    """One authenticated stream. One task may send while another receives."""

    def __init__(self, sock: ssl.SSLSocket, cluster_id: bytes, now_ms: int = 0) -> None:
        """Wrap a socket after its TLS handshake, checking that the peer is of this cluster.

        The handshake finished at wall time `now_ms`. Raises Refused.
        """
        certificate = sock.getpeercert(binary_form=True)
        if certificate is None:
            raise Refused("the peer presented no certificate")
        subject = subject_of(certificate)
        if subject.cluster_id != cluster_id:
            raise Refused(
                f"{subject.role} {subject.name} belongs to cluster {subject.cluster_id.hex()}"
            )
        self.peer_role = subject.role
        self.peer_name = subject.name
        self.peer_serial = subject.serial
        self.peer_scope = subject.scope
        self.peer_subject = subject
        self.peer_distrusted = False
        """Whether the CA of the peer's certificate was retired after the handshake."""
        self._certificate = certificate
        self._expiry_scope = trio.CancelScope()
        self.peer_expired = False
        """Whether the peer's certificate had already expired at the handshake."""
        self.now_ms = now_ms
        self._sock = sock
        self._closed = False
        self._turns = 0
        self._drained = True
        self.on_partial_record: Callable[[], None] = _ignore
        """Callback for each further part of a record, which takes two seconds at 64 kbit/s."""

    def remote_address(self) -> tuple[str, int]:
        """Return the peer's IP address and port. Raises OSError if the connection has ended."""
        return cast("tuple[str, int]", self._sock.getpeername()[:2])

    def served(self) -> trio.CancelScope:
        """Return a cancel scope that expires with the peer's certificate.

        A peer that was admitted with an expired certificate gets no deadline.
        """
        left_s = self.peer_subject.not_after_s - self.now_ms / 1000
        self._expiry_scope.deadline = trio.current_time() + left_s if left_s >= 0 else math.inf
        return self._expiry_scope

    def check_trust(self, authorities: Sequence[bytes]) -> bool:
        """Close the connection unless one of these CAs (PEM) signed the peer's certificate.

        Clients get a grace period. Returns False if the peer has just become distrusted.
        """
        if self.peer_distrusted or is_signed_by(self._certificate, authorities):
            return True
        self.peer_distrusted = True
        if self.peer_role in _CLIENTS:
            self._expiry_scope.deadline = min(
                self._expiry_scope.deadline, trio.current_time() + DISTRUSTED_S
            )
        else:
            self.close()
        return False

    def send_now(self, part: bytes | bytearray | memoryview) -> int:
        """Send as much as fits without blocking and return the count. Raises Unavailable.

        The remainder must be passed again in full, because OpenSSL may have started on it.
        """
        sent = 0
        total = len(part)
        write = self._sock.write
        try:
            if total <= PIECE_BYTES:
                return write(part)
            view = memoryview(part)
            while sent < total:
                sent += write(view[sent : sent + PIECE_BYTES])
        except ssl.SSLWantWriteError:
            return sent
        except (OSError, ValueError) as error:
            raise self._failure(error) from None
        return sent

    async def send(self, parts: list[bytes | bytearray | memoryview]) -> None:
        """Send all the given bytes. Raises Unavailable if the peer is gone."""
        write = self._sock.write
        # OpenSSL sends each record separately, which would cost a packet and a wakeup of the peer.
        corked = sum(map(len, parts)) > 2 * RECORD_BYTES
        try:
            if corked:
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
            for part in parts:
                view = memoryview(part)
                sent, total = 0, len(view)
                while sent < total:
                    try:
                        sent += write(view[sent : sent + PIECE_BYTES])
                    except ssl.SSLWantWriteError:
                        await trio.lowlevel.wait_writable(self._sock)
                    else:
                        if sent < total:
                            await trio.lowlevel.checkpoint()
            if corked:
                self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            raise self._failure(error) from None

    async def receive_into(self, buffer: memoryview) -> int:
        """Read at least one byte into a buffer; return 0 at the end of the stream.

        This is a trio checkpoint only when it waits, or now and then.
        """
        read = cast("Callable[[int, memoryview], int]", self._sock.read)
        size, filled = len(buffer), 0
        try:
            if self._drained:
                # A short record was the last one: the next is most likely still on its way.
                self._turns = 0
                await trio.lowlevel.wait_readable(self._sock)
            elif self._turns >= RECORDS_PER_TURN:
                self._turns = 0
                await trio.lowlevel.checkpoint()
            while True:
                try:
                    while filled < size and self._turns < RECORDS_PER_TURN:
                        count = read(size - filled, buffer[filled:])
                        filled += count
                        self._turns += 1
                        self._drained = count < RECORD_BYTES and filled < size
                        if self._drained:
                            break
                except ssl.SSLWantReadError:
                    if not filled:
                        await trio.lowlevel.wait_readable(self._sock)
                        self.on_partial_record()
                        continue
                    self._drained = True
                return filled
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            if filled:  # the next call fails again
                return filled
            raise self._failure(error) from None

    def close(self) -> None:
        """Close the connection immediately; pending RPCs raise Unavailable."""
        if not self._closed:
            self._closed, self.on_partial_record = True, _ignore
            trio.lowlevel.notify_closing(self._sock)
            smc.close(self._sock)

    def reset(self) -> None:
        """Close the connection without sending its queued data, and so that it is no `hung_up`."""
        with contextlib.suppress(OSError):
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, listening.RESET_ON_CLOSE)
        self.close()

    def hung_up(self) -> bool:
        """Return whether the peer's machine has closed the connection; a reset proves nothing.

        The kernel is asked, because `ssl` reports both as the end of the stream. A reset that
        answers data sent after the peer's FIN leaves EPIPE.
        """
        try:
            state = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)
            error = self._sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        except OSError:
            return False
        return state == _TCP_CLOSE_WAIT or error == errno.EPIPE

    def round_trip_s(self) -> float:
        """Return the kernel's smoothed round trip, which omits the time of the peer's process."""
        layout = _TCP_ROUND_TRIP_US
        try:
            info = self._sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, layout.size)
            return float(layout.unpack(info)[0]) / 1e6
        except (OSError, struct.error):
            return 0.0

    def _failure(self, error: Exception) -> CfsError:
        if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):
            return Refused(
                f"{self.peer_role} {self.peer_name} refused us: {error.reason}", reason="alert"
            )
        return Unavailable(f"connection to {self.peer_role} {self.peer_name}: {error}")


class TlsListener:
    """Accepts connections, performs their TLS handshakes and passes them to a handler."""

    def __init__(self, sock: socket.socket, transport: TlsTransport) -> None:
        self._sock = sock
        self._transport = transport
        self._handshakes: dict[trio.CancelScope, str] = {}
        """Handshakes in progress, oldest first, with their remote hosts."""

    @property
    def port(self) -> int:
        """The port number on which this listener accepts connections."""
        return cast("int", self._sock.getsockname()[1])

    async def serve(self, handler: Callable[[Connection], object]) -> None:
        """Accept connections and pass each to a handler, until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    try:
                        sock, address = self._sock.accept()
                    except BlockingIOError:
                        await trio.lowlevel.wait_readable(self._sock)
                    except OSError as error:
                        self._transport.counters.add("accept_failed")
                        if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                            await trio.sleep(0.1)  # until others close; the backlog waits
                    else:
                        nursery.start_soon(self._serve_connection, handler, sock, str(address[0]))
                        await trio.lowlevel.checkpoint()
        finally:
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()

    async def _serve_connection(
        self, handler: Callable[[Connection], object], sock: socket.socket, host: str
    ) -> None:
        connection = await self._accepted(sock, host)
        if connection is None:
            return
        try:
            with connection.served() as scope:
                await cast("Awaitable[None]", handler(connection))
            if scope.cancelled_caught:
                self._transport.counters.add("connection_outlived")
        finally:
            connection.close()

    def _handshake_to_drop(self) -> trio.CancelScope:
        """Choose a pending TLS handshake to drop: the oldest from the host that has the most."""
        counts = Counter(self._handshakes.values())
        return max(self._handshakes, key=lambda scope: counts[self._handshakes[scope]])

    async def _accepted(self, sock: socket.socket, host: str) -> TlsConnection | None:
        counters = self._transport.counters
        if len(self._handshakes) >= HANDSHAKES_MAX:
            self._handshake_to_drop().cancel()
            counters.add("handshake_crowded")
        connection = None
        scope = trio.CancelScope(deadline=trio.current_time() + HANDSHAKE_LIMIT_S)
        self._handshakes[scope] = host
        try:
            with scope:
                if not await _divert(sock, self._transport.protocols):
                    connection = await self._transport.authenticate(sock, server=True)
        except Refused:
            counters.add("handshake_refused")
        except Unavailable:
            counters.add("handshake_failed")
        finally:
            del self._handshakes[scope]
        if scope.cancelled_caught:
            counters.add("handshake_timeout")
        return connection


class TlsTransport:
    """A TLS transport whose identity can be replaced while it runs.

    `standing` decides the access of peers with an expired certificate.
    """

    def __init__(
        self,
        identity: Identity,
        counters: Counters | None = None,
        *,
        clock: WallClock | None = None,
        standing: Callable[[Subject], ExpiredAccess] = lambda _subject: ExpiredAccess.REFUSED,
        resolver: Resolver | None = None,
    ) -> None:
        self.resolver = resolver or Resolver()
        self.counters = counters or Counters()
        self.clock = clock or SystemClock()
        self.rdma = False
        """Whether new connections and listeners offer RDMA; see `cfs.net.smc`."""
        self.protocols: dict[bytes, Adopt] = {}
        """Servers that share the listener's port and perform their own handshakes, by ALPN name."""
        self.on_reload: list[Callable[[], None]] = []
        """Callbacks for each replacement of `identity`."""
        self._standing = standing
        self._opened_while_expired: weakref.WeakSet[TlsConnection] = weakref.WeakSet()
        self._open: weakref.WeakSet[TlsConnection] = weakref.WeakSet()
        self._authorities: tuple[bytes, ...] = ()
        self._unreached: set[tuple[str, int]] = set()
        """The addresses to which the last TCP connection failed, or was slow."""
        self.reload(identity)

    def reload(self, identity: Identity) -> None:
        """Use a renewed identity for all future handshakes.

        Closes connections opened with an expired identity, which have restricted access, and those
        of peers whose CA is no longer trusted.
        """
        authorities = identity.authorities
        if self._authorities and authorities != self._authorities:
            for connection in list(self._open):
                if not connection.check_trust(authorities):
                    self.counters.add("connection_distrusted")
        self._authorities = authorities
        for connection in list(self._opened_while_expired):
            connection.close()
        self._opened_while_expired.clear()
        self.subject = identity.subject
        self._cluster_id = identity.subject.cluster_id
        self._client = identity.context(server=False)
        self._server = identity.context(server=True)
        self.identity = identity
        for callback in self.on_reload:
            callback()

    def peer_names(self) -> dict[tuple[str, int], str]:
        """Return the peer's name on each open connection, by its IP address and port."""
        names = {}
        for connection in self._open:
            with contextlib.suppress(OSError):
                names[connection.remote_address()] = connection.peer_name
        return names

    @property
    def _protocol(self) -> int:
        return smc.IPPROTO_SMC if self.rdma else 0

    async def connect(self, host: str, port: int) -> TlsConnection:
        """Open a mutually authenticated TLS connection. Raises Unavailable or Refused."""
        limit_s = REACH_AGAIN_LIMIT_S if (host, port) in self._unreached else REACH_LIMIT_S
        self._unreached.add((host, port))  # first, because the caller's timeout may end the attempt
        began = trio.current_time()
        try:
            sock = await _reach(await self.resolver.resolve(host, port), self._protocol, limit_s)
        except OSError as error:
            reason = errno.errorcode.get(error.errno or 0) or error.strerror or error
            raise Unavailable(f"{host}:{port}: {reason}") from None
        if trio.current_time() < began + REACH_LIMIT_S / 2:
            self._unreached.discard((host, port))
        try:
            return await self.authenticate(sock, server=False)
        except Refused as error:
            raise Refused(f"{host}:{port}: {error}", **error.detail) from None
        except Unavailable as error:
            raise Unavailable(f"{host}:{port}: {error}") from None

    async def listen(self, host: str, port: int) -> TlsListener:
        """Bind a TLS listener to an address. Raises Unavailable if the port is in use."""
        try:
            address = listening.usable(await self.resolver.resolve(host, port))[0]
            sock = listening.listen(address, protocol=self._protocol, dual_stack=True)
        except OSError as error:
            raise Unavailable(f"cannot listen on {host}:{port}: {error.strerror}") from None
        return TlsListener(sock, self)

    async def authenticate(self, sock: socket.socket, *, server: bool) -> TlsConnection:
        """Perform the TLS handshake. On Refused or Unavailable the socket is closed."""
        secured: socket.socket = sock
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
            context = self._server if server else self._client
            wrapped = context.wrap_socket(sock, server_side=server, do_handshake_on_connect=False)
            secured = wrapped
            await handshake(wrapped)
            return await self._admitted(wrapped, server=server)
        except ssl.SSLCertVerificationError as error:
            smc.close(secured)
            raise Refused(f"the peer's certificate: {error.verify_message}") from None
        except ssl.SSLError as error:
            smc.close(secured)
            if "ALERT" in (error.reason or ""):
                raise Refused(f"the peer refused us: {error.reason}", reason="alert") from None
            raise Unavailable(f"the TLS handshake failed: {error.reason or error}") from None
        except OSError as error:
            smc.close(secured)
            raise Unavailable(f"the TLS handshake failed: {error.strerror or error}") from None
        except BaseException:
            smc.close(secured)
            raise

    async def _admitted(self, sock: ssl.SSLSocket, *, server: bool) -> TlsConnection:
        """Return a new TLS connection, or raise Refused if certificate expiry rules it out."""
        connection = TlsConnection(sock, self._cluster_id, self.clock.time_ns() // 1_000_000)
        refusal = self._check_expiry(connection, server=server)
        if refusal is None:
            self._open.add(connection)
            return connection
        if connection.peer_role == _ENROL:
            await _send_refusal(sock, refusal)
        raise refusal

    def _check_expiry(self, connection: TlsConnection, *, server: bool) -> Refused | None:
        """Check both certificates of a TLS connection for expiry; return any resulting refusal.

        It records which side's certificate has expired. Only a caller is refused.
        """
        now_s = connection.now_ms / 1000
        subject = connection.peer_subject
        # Metadata nodes accept each other's expired certificates.
        among_metas = self.subject.role == subject.role == _META
        if not server and self.subject.ended(now_s) and not among_metas:
            self._opened_while_expired.add(connection)
        standing = self._standing(subject) if subject.ended(now_s) else ExpiredAccess.MEMBER
        connection.peer_expired = standing != ExpiredAccess.MEMBER
        if not server or standing != ExpiredAccess.REFUSED:
            return None
        expiry, now = format_time(subject.not_after_s * 1000), format_time(connection.now_ms)
        if subject.role != _ENROL:
            return Refused(f"the certificate of {subject.role} {subject.name} expired {expiry}")
        return Refused(
            (
                f"this token has expired: it was valid until {expiry}, and the cluster's "
                f"clock says {now}; create a new one with cfs node token"
            ),
            reason="token",
            now_ms=connection.now_ms,
        )


async def handshake(sock: ssl.SSLSocket) -> None:
    """Perform the TLS handshake on a non-blocking socket. Raises OSError."""
    while True:
        try:
            sock.do_handshake()
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(sock)
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(sock)
        else:
            return


async def _divert(sock: socket.socket, protocols: dict[bytes, Adopt]) -> bool:
    """Pass on and close a socket whose ClientHello names one of `protocols`.

    The bytes are only searched, not parsed: either server authenticates the peer itself. A client
    whose hello arrives in pieces reaches the RPC server, which does not confirm its protocol.
    """
    if not protocols:
        return False
    with contextlib.ExitStack() as closing:
        closing.enter_context(sock)
        await trio.lowlevel.wait_readable(sock)
        with contextlib.suppress(OSError):  # the handshake reports it
            hello = sock.recv(RECORD_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            for name, adopt in protocols.items():
                if name in hello:
                    adopt(sock)
                    return True
        closing.pop_all()
    return False


async def _send_refusal(sock: ssl.SSLSocket, refusal: Refused) -> None:
    """Send a TLS peer the reason for its refusal, and wait for it to close the connection.

    Closing first could discard the refusal.
    """
    with contextlib.suppress(OSError), trio.move_on_after(REFUSAL_LINGER_S):
        sock.write(encode(Kind.ERROR, refusal.to_wire()))
        while True:
            try:
                if not sock.read(RECORD_BYTES):
                    return
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(sock)


async def _reach(
    addresses: list[Address], protocol: int = 0, limit_s: float = REACH_LIMIT_S
) -> socket.socket:
    """Connect to the address that answers first. Raises OSError."""
    attempts = [partial(connected, *one, protocol, limit_s=limit_s) for one in addresses]
    return await first_connected(attempts, ATTEMPT_DELAY_S)


async def first_connected(attempts: Sequence[_Attempt], delay_s: float) -> socket.socket:
    """Return the socket of the attempt that succeeds first. Raises OSError: the first failure.

    Each next one begins when the one before has failed, or has lasted for `delay_s`.
    """
    reached: list[socket.socket] = []
    failures: list[OSError] = []

    async def attempt(connect: _Attempt, failed: trio.Event) -> None:
        try:
            reached.append(await connect())
        except OSError as error:
            failures.append(error)
            failed.set()
        else:
            tasks.cancel_scope.cancel()

    try:
        async with open_tasks() as tasks:
            for connect in attempts:
                failed = trio.Event()
                tasks.start_soon(attempt, connect, failed)
                with trio.move_on_after(delay_s):
                    await failed.wait()
        if not reached:
            raise failures[0]
        return reached.pop(0)
    finally:
        for late in reached:
            late.close()


async def connected(
    family: int, address: tuple[str, int], protocol: int = 0, *, limit_s: float
) -> socket.socket:
    """Return a connected non-blocking socket. Raises OSError."""
    sock = socket.socket(family, socket.SOCK_STREAM, protocol)
    try:
        sock.setblocking(False)
        code = sock.connect_ex(address)
        if code == errno.EINPROGRESS:
            code = errno.ETIMEDOUT
            with trio.move_on_after(limit_s):
                await trio.lowlevel.wait_writable(sock)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code == errno.ETIMEDOUT and smc.is_negotiating(sock):
                with trio.move_on_after(HANDSHAKE_LIMIT_S):
                    await trio.lowlevel.wait_writable(sock)
                    code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except BaseException:
        smc.close(sock)
        raise
    if code:
        smc.close(sock)
        raise OSError(code, os.strerror(code))
    return sock
