"""A FUSE session that also lets the native engine serve bursts of small writes and fsyncs.

`cfs.fs.client.bursts` has the file's side. Here are the mount's conditions: no other request is in
progress, and the write needs neither privileges removed nor cached pages dropped.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import trio

from cfs.core.meta.files import SIZE_MAX
from cfs.fs.client.contents import SYNCED
from cfs.fs.gateway.fuse.kernel.message import HEADER, WRITE_OUT, Request
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult
from cfs.fs.gateway.fuse.kernel.shifts import SharedSession
from cfs.fs.gateway.privileges import may_have_privileges

if TYPE_CHECKING:
    import cfs_engine

BUSY_S = 0.0005
"""CPU time of other tasks after a burst from which the event loop counts as busy."""
BUSY_PAUSE_S = 0.1
"""The pause when the loop was busy after two bursts in a row. Once may be just its timers."""


class SyncingSession(SharedSession):
    """A `SharedSession` with bursts; call `allow_bursts` after `share`."""

    def allow_bursts(self, operations: Operations) -> None:
        """Offer the engine each FSYNC and synchronous WRITE of a file that is synced often."""
        self._invalidator = operations.replies.invalidator
        self._failed_writes = operations.replies.failed_writes
        self._finish_write = operations.finish_write
        self._bursts = self._files.bursts(self._native)
        self._was_busy = False
        self._offering: dict[int, Handler] = {
            Opcode.WRITE: self._write_or_burst,
            Opcode.FSYNC: self._fsync_or_burst,
        }
        self._in_python = {opcode: self._handlers[opcode] for opcode in self._offering}
        self._handlers.update(self._offering)

    def _write_or_burst(self, request: Request) -> HandlerResult:
        if request.fields[5] & SYNCED and self._burst(request):
            return None
        return self._in_python[request.opcode](request)

    def _fsync_or_burst(self, request: Request) -> HandlerResult:
        handle = self._files.handle(request.fields[0])
        if handle.writes and handle.file.dirty and self._burst(request):
            self._failed_writes.fsync_requested(request.node)
            return None
        return self._in_python[request.opcode](request)

    def _burst(self, request: Request) -> bool:
        """Start a burst with the request in the buffer; return False if Python must serve it."""
        fh = request.fields[0]
        if not self._bursts.is_due(self._files.handle(fh).file) or not self._may_burst(request):
            return False
        first = bytes(self._head[: HEADER.unpack_from(self._head)[0]]) + request.data
        may_cache = not self._reads.was_read(request.node, writer=request.pid)
        outcome = self._bursts.serve(self._device, fh, first, may_cache=may_cache)
        if outcome is None:
            return False
        if self._meter is not None:
            self._meter.add_burst(outcome.writes_s, outcome.fsyncs_s, outcome.written_bytes)
        if outcome.unanswered:
            self._take_back(outcome)
        self._after_request = self._yield
        return True

    def _may_burst(self, request: Request) -> bool:
        return (
            self._engine is not None
            and self._shift is None
            and not self._waiting
            and len(request.data) <= self._files.client.limits.inline_awaited
            and not may_have_privileges(self._files, request.node, ids=True)
            and not self._invalidator.padding_hides(request.node, SIZE_MAX)
        )

    def _take_back(self, outcome: cfs_engine.BurstOutcome) -> None:
        """Dispatch the request that ended a burst, without starting another burst."""
        self._handlers.update(self._in_python)
        if outcome.accepted:
            self._handlers[Opcode.WRITE] = lambda write: self._finish_write(
                write, self._sync_only(write)
            )
        try:
            self._restart(outcome.unanswered)
        finally:
            self._handlers.update(self._offering)

    async def _sync_only(self, request: Request) -> bytes:
        """Finish an O_SYNC write that is already in the file; with O_APPEND it cannot be redone."""
        fh, _, size = request.fields[:3]
        await self._files.fsync(fh)
        return WRITE_OUT.pack(size, 0)

    async def _yield(self) -> None:
        """Run the tasks that a burst delayed, and pause bursts if they have much to do.

        The process may also serve S3 or NFS, whose requests this session does not see.
        """
        self._after_request = None
        began = time.thread_time()
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()  # this task may have been the first of its pass
        busy = time.thread_time() - began >= BUSY_S
        if busy and self._was_busy:
            self._bursts.defer(BUSY_PAUSE_S)
        self._was_busy = busy
