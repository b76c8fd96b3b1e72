"""How a host's messages reach the other metadata nodes: the `Sender` port, and it over the pool.

One turn's messages to a node leave as one one-way `raft.messages`. Nothing waits: when the link
is down or its queue is full the batch is dropped, which Raft tolerates by design (it asks again);
a node that does not answer costs a bounded connection queue and nothing else. Snapshot pieces are
calls with an answer, one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Protocol

from cfs.core.api.methods import RaftMessages, SnapshotChunk
from cfs.core.errors import CfsError
from cfs.core.raft import message as raft
from cfs.net import frame

SNAPSHOT_PIECE_S_MAX = 30.0
"""A receiver stages a piece in one LMDB transaction; the last one includes the switch."""
MESSAGE_BYTES_MAX = 4 << 20
"""A batch is split above it, so that one frame never holds up a heartbeat for long."""
FRAME_BYTES_MAX = frame.MESSAGE_BYTES_MAX - 4096
"""A batch and the outcomes told with it: what does not fit into a frame is never sent."""
OUTCOMES_MAX = 16
"""Outcomes that wait for a batch to a node; they go with the word that their entries are committed,
which is in the next one."""


class Sender(Protocol):
    """What a host needs of the network."""

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        """Send without waiting; may lose them. Encoded by `cfs.core.raft.message`, `applier`."""
        ...

    async def send_snapshot(self, node: int, chunk: SnapshotChunk, payload: bytes) -> None:
        """Deliver a piece. Raises Retryable, DeadlineExceeded, or what the receiver raised."""
        ...


class Link(Protocol):
    """The part of `cfs.net.pool.Pool` that is used here."""

    def post(self, node: int, method: str, request: Any, payload: bytes = b"") -> None:
        """Send one way. Raises Unavailable."""
        ...

    async def call(
        self, node: int, method: str, request: Any, payload: bytes = b"", *, timeout_s: float
    ) -> tuple[Any, Any]:
        """Call and give (reply, payload)."""
        ...


class Outbox:
    """What goes to each node at the end of a turn: one batch."""

    def __init__(self) -> None:
        self._messages: dict[int, list[bytes]] = {}
        self._outcomes: dict[int, list[bytes]] = {}

    def add(self, message: raft.AnyMessage) -> None:
        """Put a message into its receiver's batch."""
        self._messages.setdefault(message.receiver, []).append(raft.encode(message))

    def tell(self, nodes: Iterable[int], outcome: bytes) -> None:
        """Send an outcome along with the next batch to each node."""
        for node in nodes:
            waiting = self._outcomes.setdefault(node, [])
            waiting.append(outcome)
            if len(waiting) > OUTCOMES_MAX:
                del waiting[0]

    def let_go(self, sender: Sender) -> None:
        """Send all batches."""
        if self._messages:
            batches, self._messages = self._messages, {}
            for node, messages in batches.items():
                sender.send(node, messages, self._outcomes.pop(node, ()))


class PoolSender:
    """A `Sender` over a pool; `node` is the sender's own id, `disk_full` the state of its disk."""

    def __init__(
        self, *, node: int, pool: Link, disk_full: Callable[[], bool] = lambda: False
    ) -> None:
        self._disk_full = disk_full
        self._node = node
        self._pool = pool
        self.dropped = 0
        """Messages that found no link; for metrics."""

    def send(self, node: int, messages: list[bytes], outcomes: Sequence[bytes] = ()) -> None:
        """See `Sender.send`."""
        for batch in _split(messages):
            told: tuple[bytes, ...] = ()
            if outcomes and _size(batch) + _size(outcomes) <= FRAME_BYTES_MAX:
                told, outcomes = tuple(outcomes), ()
            request = RaftMessages(
                sender=self._node, messages=tuple(batch), outcomes=told, disk_full=self._disk_full()
            )
            try:
                self._pool.post(node, "raft.messages", request)
            except CfsError:
                self.dropped += len(batch)

    async def send_snapshot(self, node: int, chunk: SnapshotChunk, payload: bytes) -> None:
        """See `Sender.send_snapshot`."""
        await self._pool.call(node, "raft.snapshot", chunk, payload, timeout_s=SNAPSHOT_PIECE_S_MAX)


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
