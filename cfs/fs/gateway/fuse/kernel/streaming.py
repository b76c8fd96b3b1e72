"""A FUSE session that also lets the native engine receive runs of large writes.

`cfs.fs.client.intake` has the file's side. Here are the mount's conditions: Python has just
accepted such a write, no other request is in progress, and the writes need neither privileges
removed nor cached pages dropped. Any other request ends the intake before it is dispatched.
"""

from __future__ import annotations

import os

import trio

from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.contents import SYNCED
from cfs.fs.client.handles import Handle
from cfs.fs.client.intake import Grant
from cfs.fs.client.receive_buffer import ZERO_COPY_BYTES_MIN
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE
from cfs.fs.gateway.fuse.kernel.message import WRITE_BYTES_MAX, Request
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.replies import HandlerResult
from cfs.fs.gateway.fuse.kernel.syncing import SyncingSession
from cfs.fs.gateway.privileges import may_have_privileges

RUN_BYTES_MIN, RUN_BYTES_MAX = 2 << 20, 32 << 20
"""The consecutive bytes that start an intake. They double after one that did not pay."""


class StreamingSession(SyncingSession):
    """A `SyncingSession` with intakes; call `allow_writes` after `share`."""

    _taking: Handle | None = None
    """The handle of the latest intake, until another request is dispatched."""

    def allow_writes(self, operations: Operations) -> None:
        """Let the engine serve both small fsyncs and large writes."""
        self.allow_bursts(operations)
        self._inodes = operations.replies.inodes
        self._intakes = self._files.intakes()
        self._fh = self._end = self._run_bytes = 0
        """The handle, end offset and length of the current run of writes."""
        self._due_bytes = RUN_BYTES_MIN
        self._model = b""
        """The head of the run's last write that Python has answered."""
        self._is_direct = False

    def _write_or_burst(self, request: Request) -> HandlerResult:
        reply = super()._write_or_burst(request)
        fh, offset, size, flags, _, how, _ = request.fields
        if flags & WRITE_CACHE or how & (os.O_APPEND | SYNCED):
            return reply
        self._run_bytes = size + (self._run_bytes if (fh, offset) == (self._fh, self._end) else 0)
        self._fh, self._end = fh, offset + size
        # Small writes continue a run, because the kernel splits an unaligned one at a page.
        is_due = size >= ZERO_COPY_BYTES_MIN and self._run_bytes >= self._due_bytes
        if is_due and isinstance(reply, bytes):
            self._model, self._is_direct = bytes(self._head), bool(how & os.O_DIRECT)
            self._after_request = self._stream
        return reply

    def _restart(self, request: bytes) -> None:
        self._end_intake()
        super()._restart(request)

    def _end_intake(self) -> None:
        handle, self._taking = self._taking, None
        if handle is not None:
            handle.file.end_intake()

    async def _stream(self) -> None:
        """Run one intake after another, for as long as the run of writes continues."""
        self._after_request = None
        if self._head != self._model:
            return
        handle, began = self._files.handle(self._fh), self._end
        self._taking = handle
        try:
            while self._may_take(handle) and (grant := self._intakes.grant(handle, self._end)):
                await self._take_writes(handle, grant).wait()
                handle.file.end_intake()
                if self._end - began >= WRITE_BYTES_MAX:
                    self._due_bytes = RUN_BYTES_MIN
                else:
                    self._run_bytes, self._due_bytes = 0, min(2 * self._due_bytes, RUN_BYTES_MAX)
                if grant.stop - self._end >= WRITE_BYTES_MAX:
                    return
        finally:
            self._end_intake()

    def _may_take(self, handle: Handle) -> bool:
        ino = handle.file.ino
        return (
            self._taking is handle
            and self._engine is not None
            and self._shift is None
            and not self._waiting
            and not handle.flags & os.O_APPEND
            and not may_have_privileges(self._files, ino, ids=True)
            and not (self._is_direct and self._invalidator.padding_hides(ino, SIZE_MAX))
            and (self._is_direct or not self._reads.was_read(ino))
        )

    def _take_writes(self, handle: Handle, grant: Grant) -> trio.Event:
        """Start an intake, and return the event of the end of its shift."""
        assert self._engine is not None
        intake = self._engine.take_writes(self._model, grant, self._head, self._receive_buffer.rest)

        def finish() -> None:
            (counts, seconds, size), last_s = intake.finish()
            if not size:
                return
            self._intakes.apply(handle, grant.start, size, last_s)
            self._end += size
            if not self._is_direct:
                self._inodes.filled(handle.file.ino, self._end)
            if self._meter is not None:
                self._meter.add_writes(counts, seconds, size)

        handle.file.intake = finish
        self._shift = trio.Event()
        return self._shift
