"""Passes the journal links of mounts to the native engine of a metadata node.

The engine answers the records that it has a grant for. It relays all other frames to the RPC
server, so roles, limits and errors are those of any connection.
"""

from __future__ import annotations

import errno
import socket
from collections import Counter
from typing import TYPE_CHECKING, Protocol

from cfs.core.api.methods import META_JOURNAL
from cfs.core.errors import CfsError
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.net.certificates import member_of, member_uri
from cfs.net.histogram import BOUNDS_S
from cfs.net.periodic import until_due
from cfs.net.relayed import RelayedConnection
from cfs.net.rpc import Peer, Server
from cfs.net.tasks import open_tasks
from cfs.net.tls import TlsTransport
from cfs.net.usage import Usage

if TYPE_CHECKING:
    import cfs_engine

LINKS_MAX = 128
"""Each link takes a thread and three descriptors. The RPC server accepts further ones itself."""
REPORT_S = 1.0


class LinkServer(Protocol):
    """Offers the records of some members to a `JournalStore` before the RPC server gets them."""

    stored_count: int
    """The number of records that the store has acknowledged."""

    def linked(self, peer: Peer) -> str | None:
        """Return the `Grant.member` of a peer, if its records can reach the store."""
        ...

    async def run(self, server: Server, writer: LogWriter) -> None:
        """Attach the store to the log writer, and serve links until cancelled."""
        ...


class NativeLinkServer:
    """Implements `LinkServer` with the engine."""

    def __init__(self, transport: TlsTransport, trust: cfs_engine.Trust, usage: Usage) -> None:
        import cfs_engine  # noqa: PLC0415 - optional

        self._transport = transport
        self._trust = trust
        self._usage = usage
        self._alpn = cfs_engine.JOURNALS_ALPN
        self._engine = cfs_engine.JournalStore(BOUNDS_S)
        self._members: Counter[str] = Counter()
        self.stored_count = 0

    def linked(self, peer: Peer) -> str | None:
        """Return the URI of a peer's member, if it has a link."""
        uri = member_uri(self._transport.subject.cluster_id, peer.role, peer.name, peer.named_scope)
        return uri if uri in self._members else None

    async def run(self, server: Server, writer: LogWriter) -> None:
        """Serve links, and collect the engine's statistics, until cancelled."""

        def adopt(sock: socket.socket) -> None:
            if len(links.child_tasks) >= LINKS_MAX or not writer.lends_tail:
                raise OSError(errno.EBUSY, "left to the RPC server")
            ours, theirs = socket.socketpair()
            with theirs:
                links.start_soon(self._serve, server, RelayedConnection(ours))
                self._engine.adopt(self._trust, sock.fileno(), theirs.fileno())

        writer.store = self._engine
        async with open_tasks() as links:
            self._transport.protocols[self._alpn] = adopt
            try:
                while True:
                    await until_due(REPORT_S)
                    self._collect(writer)
            finally:
                del self._transport.protocols[self._alpn]

    async def _serve(self, server: Server, connection: RelayedConnection) -> None:
        member: Counter[str] = Counter()
        try:
            member[await connection.identify(self._transport.subject.cluster_id)] = 1
            self._members += member
            await server.serve(connection)
        except CfsError:
            self._transport.counters.add("engine_refused")
        finally:
            self._members -= member
            connection.close()

    def _collect(self, writer: LogWriter) -> None:
        for uri, (counts, seconds, _) in self._engine.report().items():
            self._usage.add_served(META_JOURNAL.name, member_of(uri)[0], counts, seconds, 0)
            writer.writes.add(counts, seconds)
            self.stored_count += sum(counts)
