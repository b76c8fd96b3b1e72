"""Collects FUSE request counts and latencies for a mount with metrics enabled.

The meter wraps the dispatch table, so a mount without metrics has no overhead.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence

from cfs.core.errors import CfsError
from cfs.fs.gateway.errnos import errno_of
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import UNANSWERED, Opcode
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, PendingReply
from cfs.fs.gateway.metering import RequestMeter, now
from cfs.net.histogram import Histogram

_SIZE = 2
"""Index of the size field in READ and WRITE requests."""


class Meter(RequestMeter[str]):
    """Meters a mount by lower-case FUSE opcode name and errno name."""

    def wrap(self, table: dict[int, Handler]) -> dict[int, Handler]:
        """Return a dispatch table whose handlers record metrics."""
        return {
            opcode: handler if opcode in UNANSWERED else self._counted(opcode, handler)
            for opcode, handler in table.items()
        }

    def add_reads(self, counts: Sequence[int], seconds: float, size: int) -> None:
        """Count reads that the native engine answered; `counts` is their latency histogram."""
        self.operations.setdefault("read", Histogram()).add(counts, seconds)
        self.read_bytes += size

    def add_writes(self, counts: Sequence[int], seconds: float, size: int) -> None:
        """Count large writes that the native engine answered, as `add_reads` does."""
        self.operations.setdefault("write", Histogram()).add(counts, seconds)
        self.written_bytes += size

    def add_burst(self, writes_s: Sequence[float], fsyncs_s: Sequence[float], size: int) -> None:
        """Count writes and fsyncs that the native engine answered, given their latencies."""
        for operation, latencies in ("write", writes_s), ("fsync", fsyncs_s):
            histogram = self.operations.setdefault(operation, Histogram())
            for seconds in latencies:
                histogram.observe(seconds)
        self.written_bytes += size

    def _counted(self, opcode: int, handler: Handler) -> Handler:
        operation = Opcode(opcode).name.lower()
        reads, writes = opcode == Opcode.READ, opcode == Opcode.WRITE

        def count(began: float, reply: bytes, write_size: int) -> None:
            self.record(operation, began)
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
                self._count_error(operation, began, error)
                raise
            if isinstance(reply, bytes):
                count(began, reply, write_size)
                return reply
            return None if reply is None else wait(reply, began, write_size)

        async def wait(later: PendingReply, began: float, write_size: int) -> bytes:
            try:
                reply = await later
            except CfsError as error:
                self._count_error(operation, began, error)
                raise
            count(began, reply, write_size)
            return reply

        return counted

    def _count_error(self, operation: str, began: float, error: CfsError) -> None:
        name = errno.errorcode.get(errno_of(error), "EIO")
        # The kernel retries after ESTALE, so programs never see that error.
        self.record(operation, began, None if name == "ESTALE" else name)
