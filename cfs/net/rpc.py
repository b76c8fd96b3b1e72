"""The server side of RPC: takes a listener's connections and runs a `Peer` on each.

`Peer`, `Context` and `Handler` are re-exported: this is the module roles import.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import trio

from cfs.core import levels
from cfs.core.errors import CfsError, Unavailable
from cfs.net.accounts import BOUNDS, Accounts
from cfs.net.counters import Counters
from cfs.net.frame import Buffer, Received
from cfs.net.handlers import Context, Handler, Service
from cfs.net.meter import Meter
from cfs.net.peer import Peer
from cfs.net.ports import Connection, Listener

__all__ = [
    "Buffer",
    "Context",
    "Counters",
    "Handler",
    "OutdatedPeers",
    "Peer",
    "Received",
    "Server",
]


class OutdatedPeers(dict[tuple[str, str], str]):
    """The software versions of callers that are too old for the cluster, by role and name."""

    MAX = 1024
    """How many peers refused for running too old a release are remembered.

    The oldest are evicted.

    The limit is above any cluster's node count.
    """

    def note(self, peer: Peer) -> None:
        """Record whether a peer is currently refused because its software is too old."""
        self.pop((peer.role, peer.name), None)
        if peer.is_old:
            self[peer.role, peer.name] = peer.software
        if len(self) > self.MAX:
            del self[next(iter(self))]


class Server:
    """An RPC server that answers requests on every connection that its listener accepts."""

    def __init__(
        self,
        *,
        listener: Listener,
        handlers: Mapping[str, Handler],
        epoch: Callable[[], int],
        on_epoch: Callable[[int], None],
        refused: Callable[[int], bool],
        level: Callable[[], int] = lambda: levels.OLDEST,
        counters: Counters | None = None,
        connections_max: int = BOUNDS.connections,
        outgrown: OutdatedPeers | None = None,
        meter: Meter | None = None,
        on_connect: Callable[[Peer], None] | None = None,
        on_disconnect: Callable[[Peer], None] | None = None,
    ) -> None:
        self.counters = counters or Counters()
        self.peers: set[Peer] = set()
        self.on_denied: Callable[[Peer], None] = lambda _peer: None
        """Called when a connection has ended because of the peer's role or certificate."""
        self.outgrown = OutdatedPeers() if outgrown is None else outgrown
        self._listener = listener
        self._accounts = Accounts(connections_max)
        self._refused = refused
        self._service = Service(
            handlers=handlers,
            epoch=epoch,
            on_epoch=on_epoch,
            refused=refused,
            level=level,
            meter=meter,
        )
        self._on_connect = on_connect
        self._on_disconnect = on_disconnect

    @property
    def port(self) -> int:
        """The port number on which the RPC server accepts connections."""
        return self._listener.port

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve RPC requests until cancelled, then close every connection."""
        task_status.started()
        try:
            await self._listener.serve(self.serve)
        finally:
            for peer in list(self.peers):
                peer.close("the server is shutting down")

    def close_refused(self) -> None:
        """Disconnect revoked and outdated peers; call after a cluster map change."""
        for peer in list(self.peers):
            if self._refused(peer.serial):
                peer.close_revoked()
            elif peer.is_old:
                self.outgrown.note(peer)
                peer.close_outdated()

    async def serve(self, connection: Connection) -> None:
        """Answer the requests of one accepted connection until it ends."""
        try:
            account = self._accounts.enter(connection.peer_role, connection.peer_name)
        except Unavailable as error:
            Peer(connection, self._service, self.counters).refuse(error)
            return
        peer = Peer(connection, self._service, self.counters, account)
        account.peers.append(peer)
        try:
            await self._serve_peer(peer)
        finally:
            account.peers.remove(peer)
            account.connections -= 1
        if peer.denied:
            self.on_denied(peer)

    async def _serve_peer(self, peer: Peer) -> None:
        if self._refused(peer.serial):
            peer.close_revoked()
            return
        try:
            await peer.greet()
        except CfsError:
            if peer.software:
                self.outgrown.note(peer)
            return  # already counted by `Peer`; nothing to release
        self.outgrown.note(peer)
        self.peers.add(peer)
        try:
            if self._on_connect is not None:
                self._on_connect(peer)
            await peer.run()
        finally:
            self.peers.discard(peer)
            if self._on_disconnect is not None:
                self._on_disconnect(peer)
