"""Collects FUSE request counts and latencies for a mount with metrics enabled.

The meter wraps the dispatch table, so a mount without metrics has no overhead.
"""

from __future__ import annotations

import errno
import time

from cfs.core.errors import CfsError
from cfs.fs.gateway.errnos import errno_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import UNANSWERED, Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply
from cfs.net.histogram import Histogram

_SIZE = 2
"""Index of the size field in READ and WRITE requests."""


class Meter:
    """Latency, error and byte counters of one mount."""

    def __init__(self) -> None:
        self.operations: dict[str, Histogram] = {}
        """Latency histograms, by lower-case FUSE opcode name."""
        self.errors: dict[str, int] = {}
        """Error counts, by errno name."""
        self.read_bytes = 0
        self.written_bytes = 0

    def wrap(self, table: dict[int, Handler]) -> dict[int, Handler]:
        """Return a dispatch table whose handlers record metrics."""
        return {
            opcode: handler if opcode in UNANSWERED else self._counted(opcode, handler)
            for opcode, handler in table.items()
        }

    def _counted(self, opcode: int, handler: Handler) -> Handler:
        latency = self.operations[Opcode(opcode).name.lower()] = Histogram()
        reads, writes = opcode == Opcode.READ, opcode == Opcode.WRITE
        now = time.perf_counter

        def count(began: float, reply: bytes, write_size: int) -> None:
            latency.observe(now() - began)
            if reads:
                self.read_bytes += len(reply)
            elif writes:
                self.written_bytes += write_size

        def counted(request: Request) -> HandlerResult:
            began = now()
            write_size = request.fields[_SIZE] if writes else 0
            try:
                reply = handler(request)
            except CfsError as error:
                self._count_error(latency, began, error)
                raise
            if isinstance(reply, bytes):
                count(began, reply, write_size)
                return reply
            return None if reply is None else wait(reply, began, write_size)

        async def wait(later: PendingReply, began: float, write_size: int) -> bytes:
            try:
                reply = await later
            except CfsError as error:
                self._count_error(latency, began, error)
                raise
            count(began, reply, write_size)
            return reply

        return counted

    def _count_error(self, latency: Histogram, began: float, error: CfsError) -> None:
        latency.observe(time.perf_counter() - began)
        name = errno.errorcode.get(errno_of(error), "EIO")
        if name != "ESTALE":  # the kernel retries, so programs never see this error
            self.errors[name] = self.errors.get(name, 0) + 1
