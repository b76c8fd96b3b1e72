"""A mount's connections for journal records, on which a node's native engine can answer.

Bursts use them, and from level 11 so do the records that Python sends. A link carries one record at
a time. Concurrent records go by RPC, and share a sync on the node.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

import msgspec
import outcome
import trio

from cfs.core import levels
from cfs.core.api.journal import JournalRecord, RecordKept
from cfs.core.errors import Unavailable
from cfs.core.formats import UNREADABLE
from cfs.net import hello
from cfs.net.certificates import member_uri
from cfs.net.log import LOG
from cfs.net.ports import ReplyCallback
from cfs.net.tasks import try_start

if TYPE_CHECKING:
    import cfs_engine

    from cfs.fs.client.client import Client

IDLE_S = 2.0
"""An unused link is closed within twice this time, before the node would ping it."""
RETRY_S = 2.0
"""The pause before a link that has failed is opened again."""
RECORDS_MIN = 2
"""A journal with no more records than this does not pay for a handshake."""
SEND_BYTES_MAX = 40 << 10
"""Python cannot wait for space in a link's socket, so it sends larger records by RPC."""

_decode_reply = msgspec.msgpack.Decoder(RecordKept).decode


class _Link:
    """The connection to one node; `native` is None while it cannot be used."""

    def __init__(self) -> None:
        self.native: cfs_engine.JournalLink | None = None
        self.on_reply: ReplyCallback | None = None
        self.is_used = True
        self.scope = trio.CancelScope()
        self.sent = trio.lowlevel.ParkingLot()

    def close(self) -> None:
        self.native = None
        self.scope.cancel()


class JournalLinks:
    """Opens links in the background when they are wanted, and closes idle ones."""

    def __init__(self, client: Client, trust: cfs_engine.Trust) -> None:
        self._client = client
        self._trust = trust
        self._links: dict[int, _Link] = {}

    def idle(self, nodes: Collection[int]) -> list[cfs_engine.JournalLink] | None:
        """Return the links to these nodes if all are open and await no reply."""
        links = [native for node in nodes if (native := self._use(node)) is not None]
        return links if len(links) == len(nodes) else None

    def close(self, nodes: Collection[int]) -> None:
        """Close links from `idle` that may still get a reply."""
        for node in nodes:
            self._links[node].close()

    def send(self, node: int, record: JournalRecord, on_reply: ReplyCallback) -> bool:
        """Send a record like `EagerCalls.start_call`, or return False if it must go by RPC."""
        client = self._client
        if client.router.level() < levels.NATIVE_JOURNALS or client.pacer.is_limited:
            return False
        if node not in self._links and record.number < RECORDS_MIN:
            return False
        message = msgspec.msgpack.encode(record)
        if len(message) > SEND_BYTES_MAX or (native := self._use(node)) is None:
            return False
        link = self._links[node]
        try:
            native.send(message)
        except OSError:
            link.close()
            return False
        link.on_reply = on_reply
        link.sent.unpark()
        return True

    def _use(self, node: int) -> cfs_engine.JournalLink | None:
        link = self._links.get(node)
        if link is None:
            link = self._links[node] = _Link()
            try_start(self._client.nursery, self._keep, node, link)
        if link.on_reply is not None:
            return None
        link.is_used = True
        return link.native

    async def _keep(self, node: int, link: _Link) -> None:
        pause_s = 0.0
        try:
            native = link.native = await self._dial(node)
            while link.is_used and link.native is not None:
                link.is_used = False
                with trio.move_on_after(IDLE_S) as link.scope:
                    await _deliver(link, native)
        except (OSError, *UNREADABLE) as error:
            LOG.debug("journal_link_failed", node=node, reason=str(error))
            pause_s = RETRY_S
        finally:
            link.close()
            if link.on_reply is not None:
                link.on_reply(outcome.Error(Unavailable(f"the link to node {node} has ended")))
        await trio.sleep(pause_s)
        del self._links[node]

    async def _dial(self, node_id: int) -> cfs_engine.JournalLink:
        import cfs_engine  # noqa: PLC0415 - optional

        cluster = self._client.router.cluster_map()
        node = cluster.node(node_id)
        if node is None:
            raise ConnectionError(f"node {node_id} has left the cluster")
        uri = member_uri(cluster.cluster_id, node.role, node.member_name)
        greeting = msgspec.msgpack.encode(hello.ours(level=cluster.level))
        alpn = cfs_engine.JOURNALS_ALPN if cluster.level >= levels.NATIVE_JOURNALS else None
        return await trio.to_thread.run_sync(
            cfs_engine.JournalLink, self._trust, node.host, node.port, uri, greeting, alpn
        )


async def _deliver(link: _Link, native: cfs_engine.JournalLink) -> None:
    """Pass on the replies to Python's records until cancelled. A burst reads its own."""
    while True:
        if link.on_reply is None:
            await link.sent.park()
            continue
        await trio.lowlevel.wait_readable(native)
        is_kept, message = native.receive()
        reply = (
            outcome.Value((_decode_reply(message), b""))
            if is_kept
            else outcome.Error(Unavailable("the node has refused the record"))
        )
        on_reply, link.on_reply = link.on_reply, None
        on_reply(reply)
