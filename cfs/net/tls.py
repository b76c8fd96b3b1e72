"""TLS 1.3, mutual: the transport between processes, over non-blocking `ssl.SSLSocket`s.

The peer is whoever its certificate says (`cfs.net.certificates`), of our cluster, or the connection
does not come about. A handshake has 5 s and a task of its own; at most `HANDSHAKES_MAX` run at
once, and beyond that the oldest is dropped of the host that has most, so that peers that hang cost
nothing.

A connection ends with the certificate that the peer showed: at its date, counted from the handshake
by the monotonic clock, and when its authority is trusted no more. Who has renewed connects again. A
client that has not, though it runs, has `DISTRUSTED_S` for it on the connection that it has.

Dates of certificates are judged here, not by OpenSSL. One that is not valid yet is as good as any:
its issuer's clock was ahead. What one is worth that has ended, `standing` says: nothing, unless the
transport was made otherwise (`cfs.fs.membership.member_transport`). A server refuses such a
caller; who connects takes note only (`peer_lapsed`), and `cfs.net.pool` refuses the server once
both clocks are known.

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
import weakref
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import cast

import trio

from cfs.core.errors import CfsError, Refused, Unavailable
from cfs.net.certificates import Subject, is_signed_by, subject_of
from cfs.net.clocks import moment
from cfs.net.counters import Counters
from cfs.net.frame import Kind, encode
from cfs.net.identity import Identity
from cfs.net.ports import Connection, WallClock
from cfs.net.system import SystemClock
from cfs.net.tasks import open_tasks

REACH_LIMIT_S = 2.0
"""The other machine's kernel takes a connection in this time, however busy its processes are: else
the link is cut, and a new attempt is sooner heard than the next repetition of this one."""
APART_S = 0.25
"""Between attempts at several addresses of one host, as RFC 8305 has it."""
HANDSHAKE_LIMIT_S = 5.0
HANDSHAKES_MAX = 256
BACKLOG = 512
RECORD_BYTES = 16_384
RECORDS_PER_TURN = 16
"""Let other tasks run after so many records received: about 0.1 ms."""
PIECE_BYTES = 256 << 10
"""Let other tasks run after so many bytes sent: about 0.1 ms; a piece is one call of OpenSSL."""
USER_TIMEOUT_MS = 20_000
"""Unacknowledged bytes end a connection: the kernel's belt to the ping's braces."""
FAREWELL_S = 1.0
"""How long the holder of an expired token may take to read why it is refused."""
DISTRUSTED_S = 30.0
"""Clients look every 2 s whether the authority has changed; their machines may be busy."""
_ENROL = "enrol"
_META = "meta"
_CLIENTS = frozenset({"client", "gateway", "reader"})


class Standing(enum.Enum):
    """What a certificate is worth that has ended."""

    REFUSED = enum.auto()
    RETURNING = enum.auto()
    """Its holder may ask for a new one, and nothing else (`cfs.net.serving`)."""
    MEMBER = enum.auto()
    """As much as before."""


class TlsConnection:
    """One authenticated stream. One task may send while another receives."""

    def __init__(self, sock: ssl.SSLSocket, cluster_id: bytes, now_ms: int = 0) -> None:
        """Take a socket whose handshake is done, at a wall time. Raises Refused."""
        certificate = sock.getpeercert(binary_form=True)
        if certificate is None:
            raise Refused("the peer showed no certificate")
        subject = subject_of(certificate)
        if subject.cluster_id != cluster_id:
            raise Refused(
                f"{subject.role} {subject.name} belongs to cluster {subject.cluster_id.hex()}"
            )
        self.peer_role = subject.role
        self.peer_name = subject.name
        self.peer_serial = subject.serial
        self.peer_subject = subject
        self.peer_distrusted = False
        """The authority that signed the peer's certificate has been retired since."""
        self._certificate = certificate
        self._until = trio.CancelScope()
        self.peer_lapsed = False
        """The peer's certificate had ended when this connection was made."""
        self.now_ms = now_ms
        self._sock = sock
        self._closed = False
        self._turns = 0
        self._drained = True

    def served(self) -> trio.CancelScope:
        """Give the scope to serve this connection in: it ends with the peer's certificate.

        One that had ended at the handshake, and was let in all the same, counts for ever.
        """
        left_s = self.peer_subject.not_after_s - self.now_ms / 1000
        self._until.deadline = trio.current_time() + left_s if left_s >= 0 else math.inf
        return self._until

    def judge(self, authorities: Sequence[bytes]) -> bool:
        """End the connection, or soon, unless one of these (PEM) signed the peer's certificate."""
        if self.peer_distrusted or is_signed_by(self._certificate, authorities):
            return True
        self.peer_distrusted = True
        if self.peer_role in _CLIENTS:
            self._until.deadline = min(self._until.deadline, trio.current_time() + DISTRUSTED_S)
        else:
            self.close()
        return False

    def send_now(self, part: bytes | bytearray | memoryview) -> int:
        """Send what the socket takes at once; give how many bytes. Raises Unavailable.

        What was not taken must be offered again, not shortened: OpenSSL may have begun it.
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
        """See `Connection.send`."""
        write = self._sock.write
        try:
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
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            raise self._failure(error) from None

    async def receive_into(self, buffer: memoryview) -> int:
        """See `Connection.receive_into`. A checkpoint only when it waits, or now and then."""
        if self._turns >= RECORDS_PER_TURN:
            self._turns = 0
            await trio.lowlevel.checkpoint()
        read = cast("Callable[[int, memoryview], int]", self._sock.read)
        size, have = len(buffer), 0
        try:
            if self._drained and not self._sock.pending():
                # A short record was the last one: the next is most likely still on its way.
                await trio.lowlevel.wait_readable(self._sock)
            while True:
                try:
                    while have < size and self._turns < RECORDS_PER_TURN:
                        count = read(size - have, buffer[have:])
                        have += count
                        self._turns += 1
                        self._drained = count < RECORD_BYTES and have < size
                        if self._drained:
                            break
                except ssl.SSLWantReadError:
                    if not have:
                        await trio.lowlevel.wait_readable(self._sock)
                        continue
                    self._drained = True
                return have
        except (OSError, ValueError, trio.ClosedResourceError) as error:
            if have:  # the next call fails again
                return have
            raise self._failure(error) from None

    def close(self) -> None:
        """See `Connection.close`."""
        if not self._closed:
            self._closed = True
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()

    def _failure(self, error: Exception) -> CfsError:
        if isinstance(error, ssl.SSLError) and "ALERT" in (error.reason or ""):
            return Refused(f"{self.peer_role} {self.peer_name} refused us: {error.reason}",
                           reason="alert")  # fmt: skip
        return Unavailable(f"connection to {self.peer_role} {self.peer_name}: {error}")


class TlsListener:
    """Accepts, shakes hands, hands over."""

    def __init__(self, sock: socket.socket, transport: TlsTransport) -> None:
        self._sock = sock
        self._transport = transport
        self._handshakes: dict[trio.CancelScope, str] = {}
        """Under way, the oldest first, and from which host."""

    @property
    def port(self) -> int:
        """The port bound."""
        return cast("int", self._sock.getsockname()[1])

    async def serve(self, handler: Callable[[Connection], object]) -> None:
        """See `Listener.serve`."""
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
                        nursery.start_soon(self._one, handler, sock, str(address[0]))
                        await trio.lowlevel.checkpoint()
        finally:
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()

    async def _one(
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

    def _crowded_out(self) -> trio.CancelScope:
        """Choose a handshake to drop: the oldest of the host that has most under way."""
        counts = Counter(self._handshakes.values())
        return max(self._handshakes, key=lambda scope: counts[self._handshakes[scope]])

    async def _accepted(self, sock: socket.socket, host: str) -> TlsConnection | None:
        counters = self._transport.counters
        if len(self._handshakes) >= HANDSHAKES_MAX:
            self._crowded_out().cancel()
            counters.add("handshake_crowded")
        connection = None
        scope = trio.CancelScope(deadline=trio.current_time() + HANDSHAKE_LIMIT_S)
        self._handshakes[scope] = host
        try:
            with scope:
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
    """Connects and listens as one identity, which may be replaced while it runs.

    `standing` judges peers whose certificate has ended.
    """

    def __init__(
        self,
        identity: Identity,
        counters: Counters | None = None,
        *,
        clock: WallClock | None = None,
        standing: Callable[[Subject], Standing] = lambda _subject: Standing.REFUSED,
    ) -> None:
        self.counters = counters or Counters()
        self.clock = clock or SystemClock()
        self._standing = standing
        self._as_lapsed: weakref.WeakSet[TlsConnection] = weakref.WeakSet()
        self._open: weakref.WeakSet[TlsConnection] = weakref.WeakSet()
        self._authorities: tuple[bytes, ...] = ()
        self.reload(identity)

    def reload(self, identity: Identity) -> None:
        """Use a renewed identity for every handshake from now on.

        Connections made with one that had ended are closed: on them only little is allowed. So are
        those of peers whose authority is trusted no more.
        """
        authorities = identity.authorities
        if self._authorities and authorities != self._authorities:
            for connection in list(self._open):
                if not connection.judge(authorities):
                    self.counters.add("connection_distrusted")
        self._authorities = authorities
        for connection in list(self._as_lapsed):
            connection.close()
        self._as_lapsed.clear()
        self.subject = identity.subject
        self._cluster_id = identity.subject.cluster_id
        self._client = identity.context(server=False)
        self._server = identity.context(server=True)
        self.identity = identity

    async def connect(self, host: str, port: int) -> TlsConnection:
        """See `Transport.connect`."""
        try:
            sock = await _reach(await _resolve(host, port))
        except OSError as error:
            said = errno.errorcode.get(error.errno or 0) or error.strerror or error
            raise Unavailable(f"{host}:{port}: {said}") from None
        try:
            return await self.authenticate(sock, server=False)
        except Refused as error:
            raise Refused(f"{host}:{port}: {error}", **error.detail) from None
        except Unavailable as error:
            raise Unavailable(f"{host}:{port}: {error}") from None

    async def listen(self, host: str, port: int) -> TlsListener:
        """See `Transport.listen`."""
        try:
            family, address = (await _resolve(host, port))[0]
            sock = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:
            raise Unavailable(f"cannot listen on {host}:{port}: {error.strerror}") from None
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setblocking(False)
            sock.bind(address)
            sock.listen(BACKLOG)
        except OSError as error:
            sock.close()
            raise Unavailable(f"cannot listen on {host}:{port}: {error.strerror}") from None
        return TlsListener(sock, self)

    async def authenticate(self, sock: socket.socket, *, server: bool) -> TlsConnection:
        """Shake hands on a connected socket. Raises Refused, Unavailable; then it is closed."""
        secured: socket.socket = sock
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
            context = self._server if server else self._client
            wrapped = context.wrap_socket(sock, server_side=server, do_handshake_on_connect=False)
            secured = wrapped
            await shake_hands(wrapped)
            return await self._admitted(wrapped, server=server)
        except ssl.SSLCertVerificationError as error:
            secured.close()
            raise Refused(f"the peer's certificate: {error.verify_message}") from None
        except ssl.SSLError as error:
            secured.close()
            if "ALERT" in (error.reason or ""):
                raise Refused(f"the peer refused us: {error.reason}", reason="alert") from None
            raise Unavailable(f"the TLS handshake failed: {error.reason or error}") from None
        except OSError as error:
            secured.close()
            raise Unavailable(f"the TLS handshake failed: {error.strerror or error}") from None
        except BaseException:
            secured.close()
            raise

    async def _admitted(self, sock: ssl.SSLSocket, *, server: bool) -> TlsConnection:
        """Make the connection, unless its peer is not let in: then raise Refused."""
        connection = TlsConnection(sock, self._cluster_id, self.clock.time_ns() // 1_000_000)
        refusal = self._judge_dates(connection, server=server)
        if refusal is None:
            self._open.add(connection)
            return connection
        if connection.peer_role == _ENROL:
            await _tell(sock, refusal)
        raise refusal

    def _judge_dates(self, connection: TlsConnection, *, server: bool) -> Refused | None:
        """Note whose certificate has ended; say why a caller is not let in."""
        now_s = connection.now_ms / 1000
        subject = connection.peer_subject
        among_metas = self.subject.role == subject.role == _META  # they do not mind
        if not server and self.subject.ended(now_s) and not among_metas:
            self._as_lapsed.add(connection)
        standing = self._standing(subject) if subject.ended(now_s) else Standing.MEMBER
        connection.peer_lapsed = standing != Standing.MEMBER
        if not server or standing != Standing.REFUSED:
            return None
        ended, now = moment(subject.not_after_s * 1000), moment(connection.now_ms)
        if subject.role != _ENROL:
            return Refused(f"the certificate of {subject.role} {subject.name} ended {ended}")
        return Refused(
            f"this token has expired: it was good until {ended}, and the cluster's clock says "
            f"{now}; make a new one with cfs node token",
            reason="token",
            now_ms=connection.now_ms,
        )


async def shake_hands(sock: ssl.SSLSocket) -> None:
    """Carry out the handshake of a socket that does not block. Raises OSError."""
    while True:
        try:
            sock.do_handshake()
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(sock)
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(sock)
        else:
            return


async def _tell(sock: ssl.SSLSocket, refusal: Refused) -> None:
    """Say why, and wait until it was read: closing at once could throw it away."""
    with contextlib.suppress(OSError), trio.move_on_after(FAREWELL_S):
        sock.write(encode(Kind.ERROR, refusal.to_wire()))
        while True:
            try:
                if not sock.read(RECORD_BYTES):
                    return
            except ssl.SSLWantReadError:
                await trio.lowlevel.wait_readable(sock)


_Address = tuple[int, tuple[str, int]]
"""Family, and what a socket of it connects to."""


async def _resolve(host: str, port: int) -> list[_Address]:
    """Give every address, the system's choice first; names are looked up in a thread."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            socket.inet_pton(family, host)
        except OSError:
            continue
        return [(family, (host, port))]
    found = await trio.socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(family, cast("tuple[str, int]", address)) for family, *_, address in found]


async def _reach(addresses: list[_Address]) -> socket.socket:
    """Connect to the address that answers first. Raises OSError: why the first one failed.

    Each next one is tried when the one before has failed, or not answered for `APART_S`.
    """
    reached: list[socket.socket] = []
    failures: list[OSError] = []

    async def attempt(address: _Address, over: trio.Event) -> None:
        try:
            reached.append(await _connected(*address))
        except OSError as error:
            failures.append(error)
            over.set()
        else:
            tasks.cancel_scope.cancel()

    try:
        async with open_tasks() as tasks:
            for address in addresses:
                over = trio.Event()
                tasks.start_soon(attempt, address, over)
                with trio.move_on_after(APART_S):
                    await over.wait()
        if not reached:
            raise failures[0]
        return reached.pop(0)
    finally:
        for late in reached:
            late.close()


async def _connected(family: int, address: tuple[str, int]) -> socket.socket:
    """Give a connected socket, not blocking. Raises OSError."""
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        code = sock.connect_ex(address)
        if code == errno.EINPROGRESS:
            code = errno.ETIMEDOUT
            with trio.move_on_after(REACH_LIMIT_S):
                await trio.lowlevel.wait_writable(sock)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    except BaseException:
        sock.close()
        raise
    if code:
        sock.close()
        raise OSError(code, os.strerror(code))
    return sock
