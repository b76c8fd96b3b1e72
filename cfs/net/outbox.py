"""The bounded send queue of a connection and the task that drains it.

Frames are sent in the order they were pushed. If the queue is empty, the caller writes directly to
the socket without waking a task. Frames pushed while `corked`, or behind queued data, are coalesced
into one send. A part is never shortened between attempts, because TLS has already prepared its
record.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

import trio

from cfs.core.errors import Unavailable
from cfs.net.frame import Buffer

if TYPE_CHECKING:
    from cfs.net.ports import Connection

QUEUE_BYTES_MAX = 16 << 20
"""The size of a connection's send queue above which RPCs wait and one-way messages fail.

It equals one maximum payload.
"""
DIRECT_BYTES_MAX = 128 << 10
"""The largest RPC frame that is sent directly instead of by the background writer task.

The limit ensures that no caller blocks the event loop.
"""
GATHER_BYTES = 64 << 10
"""The size up to which a connection's small outgoing buffers are coalesced.

That is a few TLS records, with one system call each.
"""
JOIN_BYTES_MAX = 16 << 10
"""Outgoing buffers above this size are not coalesced, as copying would cost more than a send."""

PIECE_BYTES = 256 << 10
"""Large outgoing buffers are sent in pieces of this size, so that slow links show progress.

This allows for links of 128 KiB/s.
"""
PROGRESS_BYTES = 64 << 10
"""The smallest completed send that counts as evidence that the RPC peer is still reading."""

SendNow = Callable[[Buffer], int]


class Outbox:
    """An RPC connection's send queue and the task that writes it to the socket.

    `failed` is called once if sending fails.

    `last_progress` is the trio time of the last queued send of at least `PROGRESS_BYTES`.
    """

    def __init__(self, connection: Connection, failed: Callable[[Unavailable], None]) -> None:
        self._connection = connection
        self._failed = failed
        self._send_now: SendNow | None = getattr(connection, "send_now", None)
        self._parts: deque[Buffer] = deque()
        self._sending = False
        self._closed = False
        self._writer: trio.lowlevel.Task | None = None
        self._space_waiters = trio.lowlevel.ParkingLot()
        self.bytes_queued = 0
        self.corked = False
        self.last_progress = -math.inf

    @property
    def full(self) -> bool:
        """Whether the connection's send queue has reached its size limit."""
        return self.bytes_queued >= QUEUE_BYTES_MAX

    def push(self, head: Buffer, payload: Buffer = b"", *, gather: bool = False) -> None:
        """Send one RPC frame, or queue it for sending.

        `gather` means that more is likely to follow within this turn of the event loop.
        """
        if self._closed:
            return
        size = len(head) + len(payload)
        parts = self._parts
        direct = not (parts or self._sending or self.corked or gather)
        parts.append(head)
        if payload:
            parts.append(payload)
        self.bytes_queued += size
        if direct and size <= DIRECT_BYTES_MAX and self._send_now is not None:
            self.flush()
        elif not self.corked:
            self._wake()

    def uncork(self) -> None:
        """Stop holding back RPC frames for batching, and send those that are queued."""
        self.corked = False
        if self._parts and not self._sending:
            if self.bytes_queued <= DIRECT_BYTES_MAX and self._send_now is not None:
                self.flush()
            else:
                self._wake()

    def flush(self) -> None:
        """Send as many queued RPC frames as possible without blocking.

        The rest is left to the writer task.
        """
        assert self._send_now is not None
        parts = self._parts
        try:
            while parts:
                part = self._pop_coalesced()
                sent = self._send_now(part)
                self._release(sent)
                if sent < len(part):
                    parts.appendleft(memoryview(part)[sent:] if sent else part)
                    self._wake()
                    return
        except Unavailable as error:
            self.close()
            self._failed(error)

    async def wait_for_space(self) -> None:
        """Wait until the connection's send queue is below its size limit, or closed."""
        while self.full and not self._closed:
            await self._space_waiters.park()

    async def run(self) -> None:
        """Write queued RPC frames to the connection until it closes."""
        parts = self._parts
        try:
            while not self._closed:
                self._sending = True
                while parts:
                    part = self._pop_coalesced()
                    if len(part) <= PIECE_BYTES:
                        await self._send(part)
                        continue
                    view = memoryview(part)
                    for at in range(0, len(view), PIECE_BYTES):
                        await self._send(view[at : at + PIECE_BYTES])
                self._sending = False
                self._writer = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._abort)
        except Unavailable as error:
            self.close()
            self._failed(error)

    async def _send(self, part: Buffer) -> None:
        """Write one buffer to the connection; RPC frames added meanwhile queue behind it."""
        size = len(part)
        await self._connection.send([part])
        self._release(size)
        if size >= PROGRESS_BYTES:
            self.last_progress = trio.current_time()

    def close(self) -> None:
        """Close the connection's send queue and discard its contents."""
        self._closed = True
        self._parts.clear()
        self.bytes_queued = 0
        self._space_waiters.unpark_all()
        self._wake()

    def _pop_coalesced(self) -> Buffer:
        """Take the next buffer from the send queue, joined with the small ones that follow it."""
        parts = self._parts
        first = parts.popleft()
        if not parts or len(first) > JOIN_BYTES_MAX or len(parts[0]) > JOIN_BYTES_MAX:
            return first
        size = len(first)
        joined = [first]
        while parts and len(parts[0]) <= JOIN_BYTES_MAX and size < GATHER_BYTES:
            joined.append(part := parts.popleft())
            size += len(part)
        return b"".join(joined)

    def _release(self, count: int) -> None:
        before = self.bytes_queued
        self.bytes_queued = max(0, before - count)
        if before >= QUEUE_BYTES_MAX > self.bytes_queued:
            self._space_waiters.unpark_all()

    def _wake(self) -> None:
        if self._writer is not None:
            task, self._writer = self._writer, None
            trio.lowlevel.reschedule(task)

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._writer = None
        return trio.lowlevel.Abort.SUCCEEDED
