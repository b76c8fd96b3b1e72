"""Sends a host's Raft messages to other metadata nodes through the connection pool.

One turn's messages to a node leave as one one-way `raft.messages`. Nothing waits: when the link
is down or its queue is full the batch is dropped, which Raft tolerates by design (it asks again);
a node that does not answer costs a bounded connection queue and nothing else. Snapshot pieces are
calls with an answer, one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from cfs.core.api.methods import (
    RAFT_MESSAGES,
    RAFT_SNAPSHOT,
    Method,
    RaftMessages,
    ReplyT,
    RequestT,
    SnapshotChunk,
)
from cfs.core.errors import CfsError
from cfs.core.raft import message as raft
from cfs.net import frame

SNAPSHOT_PIECE_S_MAX = 30.0
"""The timeout for sending one piece of a Raft snapshot to a replica.

It covers one LMDB transaction, plus the install for the last piece.
"""
MESSAGE_BYTES_MAX = 4 << 20
"""The size at which a batch of Raft messages is split, so that it cannot delay heartbeats long."""
FRAME_BYTES_MAX = frame.MESSAGE_BYTES_MAX - 4096
"""The size limit for a batch of Raft messages plus piggybacked write sets.

Write sets (outcomes) that do not fit are dropped.
"""
OUTCOMES_MAX = 16
"""The maximum number of Raft entries' write sets that are queued for one follower node.

They travel with the commit notice in the next batch.
"""


class Sender(Protocol):
    """The interface through which a node's Raft replicas send messages and snapshots."""

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        """Send encoded Raft messages and write sets without waiting; they may be lost."""
        ...

    async def send_snapshot(self, node: int, chunk: SnapshotChunk, payload: bytes) -> None:
        """Send one piece of a Raft snapshot to a node.

        Raises Retryable, DeadlineExceeded or the receiver's error.
        """
        ...


class Link(Protocol):
    """The interface that sending Raft messages needs from the connection pool."""

    def post(
        self, node: int, method: Method[RequestT, Any], request: RequestT, payload: bytes = b""
    ) -> None:
        """Send a one-way message to a node. Raises Unavailable."""
        ...

    async def call(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: bytes = b"",
        *,
        timeout_s: float,
    ) -> tuple[ReplyT, Any]:
        """Send an RPC to a node and return its reply and payload."""
        ...


class Outbox:
    """Collects the outgoing Raft messages of one processing round into one batch per node."""

    def __init__(self) -> None:
        self._messages: dict[int, list[bytes]] = {}
        self._outcomes: dict[int, list[bytes]] = {}

    def add(self, message: raft.AnyMessage) -> None:
        """Add a Raft message to the outgoing batch for its destination node."""
        self._messages.setdefault(message.receiver, []).append(raft.encode(message))

    def add_outcome(self, nodes: Iterable[int], outcome: bytes) -> None:
        """Piggyback an applied entry's write set on the next Raft message batch to each node."""
        for node in nodes:
            waiting = self._outcomes.setdefault(node, [])
            waiting.append(outcome)
            if len(waiting) > OUTCOMES_MAX:
                del waiting[0]

    def flush(self, sender: Sender) -> None:
        """Send each node its pending batch of Raft messages."""
        if self._messages:
            batches, self._messages = self._messages, {}
            for node, messages in batches.items():
                sender.send(node, messages, self._outcomes.pop(node, ()))


class PoolSender:
    """Sends Raft messages and snapshots through the connection pool.

    `node` is the sender's own id, `disk_full` the state of its disk.
    """

    def __init__(
        self, *, node: int, pool: Link, disk_full: Callable[[], bool] = lambda: False
    ) -> None:
        self._disk_full = disk_full
        self._node = node
        self._pool = pool
        self.dropped = 0
        """The number of messages dropped because they could not be sent, for metrics."""

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        """Send encoded Raft messages and write sets without waiting; they may be lost."""
        for batch in _split(messages):
            attached: tuple[bytes, ...] = ()
            if outcomes and _size(batch) + _size(outcomes) <= FRAME_BYTES_MAX:
                attached, outcomes = tuple(outcomes), ()
            request = RaftMessages(
                sender=self._node,
                messages=tuple(batch),
                outcomes=attached,
                disk_full=self._disk_full(),
            )
            try:
                self._pool.post(node, RAFT_MESSAGES, request)
            except CfsError:
                self.dropped += len(batch)

    async def send_snapshot(self, node: int, chunk: SnapshotChunk, payload: bytes) -> None:
        """Send one piece of a Raft snapshot to a node and wait for its reply."""
        await self._pool.call(node, RAFT_SNAPSHOT, chunk, payload, timeout_s=SNAPSHOT_PIECE_S_MAX)


def _size(parts: Sequence[bytes]) -> int:
    return sum(map(len, parts))


def _split(messages: list[bytes]) -> list[list[bytes]]:
    if _size(messages) <= MESSAGE_BYTES_MAX:
        return [messages]
    batches: list[list[bytes]] = [[]]
    size = 0
    for message in messages:
        if batches[-1] and size + len(message) > MESSAGE_BYTES_MAX:
            batches.append([])
            size = 0
        batches[-1].append(message)
        size += len(message)
    return batches
