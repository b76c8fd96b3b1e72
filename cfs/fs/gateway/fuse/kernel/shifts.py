"""A FUSE session that shares /dev/fuse with the native engine.

Python offers the engine each READ of a large file, and a READ that fetches a whole small one. After
`SHIFT_READS` in a row it also gives the engine a shift: the engine reads the device until a request
arrives that it cannot serve. That request and every failed read come back in wire format, and are
dispatched like any other.

When `serve` returns, the engine holds no request, so a handover needs no native state.
"""

from __future__ import annotations

import os
from collections import deque
from typing import TYPE_CHECKING

import trio

from cfs.core.api.meta import Attr
from cfs.fs.client.handles import Handle
from cfs.fs.client.numbers import SNAPSHOT_BIT
from cfs.fs.data.native_reader import NativeReader
from cfs.fs.gateway.fuse.kernel.flags import READ_LOCKOWNER
from cfs.fs.gateway.fuse.kernel.message import HEADER, Request
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.relay import Relay
from cfs.fs.gateway.fuse.kernel.replies import HandlerResult, Replies
from cfs.net.histogram import BOUNDS_S
from cfs.net.tasks import open_tasks

if TYPE_CHECKING:
    import cfs_engine

FILE_BYTES_MIN = 1 << 20
"""Smaller files are lent only for one read of all their data; parts would not repay a table."""
SHIFT_READS = 4
"""Consecutive native reads after which the engine gets a shift, which costs two wakeups."""
FINISH_POLL_S = 0.005
INTERRUPTS_MAX = 256
"""Interrupts remembered for reads that may come back; the engine holds at most this many."""


class SharedSession(Relay):
    """A `Relay` whose healthy reads the engine answers; call `share` before `serve`."""

    def share(self, replies: Replies, native: NativeReader, meter: Meter | None) -> None:
        """Route READ requests to the engine, and its statistics to the prefetcher and meter."""
        self._files = replies.files
        self._inodes = replies.inodes
        self._reads = replies.page_writes.reads
        self._native = native
        self._prefetcher = replies.prefetcher
        self._meter = meter
        self._loans = self._files.lend_to(native.engine)
        self._engine: cfs_engine.Device | None = None
        """The engine's side of the device, while it accepts reads."""
        self._run_length = 0
        self._offered = False
        self._shift: trio.Event | None = None
        """An event that exists while the engine reads the device."""
        self._has_read_shift = False
        self._interrupted: deque[int] = deque(maxlen=INTERRUPTS_MAX)
        self._read_in_python = self._handlers[Opcode.READ]
        self._handlers[Opcode.READ] = self._read
        self._finishing = 0
        """The number of calls of `_finish_reads`, during which the engine gets no reads."""
        native.on_report.append(self._count)
        replies.page_writes.finish_native_reads = self._finish_reads

    async def serve(self, nursery: trio.Nursery) -> bool:
        """Serve as `Session.serve` does, then take back every request that the engine holds."""
        import cfs_engine  # noqa: PLC0415 - optional

        engine = self._engine = cfs_engine.Device(self._native.engine, self._device, BOUNDS_S)
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(self._follow, engine)
                paused = await super().serve(nursery)
                tasks.cancel_scope.cancel()
            self._engine = self._after_request = None
            engine.recall()
            while self._shift is not None or engine.in_flight():
                await trio.lowlevel.wait_readable(engine.fileno())
                self._dispatch(engine.events())
            self._dispatch(engine.events())
        finally:
            self._engine = None
            engine.close()
        return paused

    async def _finish_reads(self) -> None:
        """Wait until the engine has answered or returned the reads that it holds."""
        self._finishing += 1
        try:
            while self._engine is not None and self._engine.in_flight():
                self._engine.recall()
                await trio.sleep(FINISH_POLL_S)
            await trio.sleep(FINISH_POLL_S)  # `_follow` dispatches the returned ones
        finally:
            self._finishing -= 1

    def _has_unread(self) -> bool:
        return self._shift is not None or super()._has_unread()  # the engine may hold one

    def _read(self, request: Request) -> HandlerResult:
        is_taken = not self._finishing and self._offer(request)
        self._reads.note_loan(request.node)
        if not is_taken:
            return self._read_in_python(request)
        _, offset, size, flags, *_ = request.fields
        if not flags & READ_LOCKOWNER:
            self._reads.note(request.node, offset, size, request.pid)
        self._offered = True
        self._after_request = self._offer_shift
        return None

    def _offer(self, request: Request) -> bool:
        """Lend the extents of the READ in the buffer; return whether the engine took it."""
        fh, offset, size = request.fields[:3]
        handle = self._files.handle(fh)
        file = handle.file
        if file.ino >= SNAPSHOT_BIT or self._engine is None:
            return False
        cached = file.inode.attr
        if cached is None:
            return False
        if cached.size < FILE_BYTES_MIN:
            return not offset and cached.size <= size and self._offer_whole(request, handle)
        attr = self._loans.renew(file)
        # Python prefetches the next files at a first read, and tracks the padding of a short one.
        if attr is None or file.loan is None or not offset or offset + size > attr.size:
            return False
        taken = False
        if not file.is_dirty(offset, size):
            file.loan.cover(offset, offset + size)
            taken = self._hand_over(handle, attr)
        # without cached extents, the engine takes over once Python has fetched them
        file.loan.reads_ahead = taken or file.cached_tiles(offset, offset + size) is None
        return taken

    def _offer_whole(self, request: Request, handle: Handle) -> bool:
        """Offer a READ of a whole small file, unless it is direct: only Python would cache that."""
        _, _, size, flags, *_ = request.fields
        attr = None if flags & READ_LOCKOWNER else self._loans.lend_whole(handle.file)
        if attr is None or not self._hand_over(handle, attr, end=attr.size):
            return False
        if attr.size < size:
            self._inodes.padded(request.node, attr.size, request.pid)
        return True

    def _hand_over(self, handle: Handle, attr: Attr, end: int | None = None) -> bool:
        """Pass the READ in the buffer to the engine; return whether it took it."""
        assert self._engine is not None
        self._native.share_keys()
        taken = self._engine.offer(bytes(self._head), end)
        if taken and not handle.flags & os.O_NOATIME:
            self._files.client.access_times.note(handle.file.inode, attr, handle.file.mtime_ns)
        return taken

    async def _offer_shift(self) -> None:
        """Count consecutive native reads; after enough, wait while the engine has a shift."""
        self._run_length = self._run_length + 1 if self._offered else 0
        self._offered = False
        if not self._run_length:
            self._after_request = None
        elif self._run_length >= SHIFT_READS and self._engine is not None:
            self._run_length = 0
            self._shift = trio.Event()
            self._reads.shifts += 1
            self._has_read_shift = True
            self._engine.begin_shift()
            await self._shift.wait()

    async def _follow(self, engine: cfs_engine.Device) -> None:
        while True:
            await trio.lowlevel.wait_readable(engine.fileno())
            self._dispatch(engine.events())

    def _dispatch(self, events: cfs_engine.DeviceEvents) -> None:
        self._reads.shifts += self._has_read_shift  # before a write that has ended the shift
        for ino in events.failed:
            self._loans.failed(ino)
        for message in events.requests:
            self._restart(message)
            unique = HEADER.unpack_from(message)[2]
            if unique in self._waiting and unique in self._interrupted:
                self._nursery.start_soon(self._cancel_if_killed, self._waiting[unique][0])
        for ino, offset in events.wanted:
            self._loans.extend(ino, offset)
        if events.shift_ended and self._shift is not None:
            self._shift.set()
            self._shift, self._has_read_shift = None, False

    def _interrupt(self, request: Request) -> HandlerResult:
        if request.fields[0] not in self._waiting:
            self._interrupted.append(request.fields[0])
        return super()._interrupt(request)

    def _count(self, report: cfs_engine.ReadReport) -> None:
        if self._meter is not None:
            self._meter.add_reads(*report.served)
        for sample in report.samples:
            self._prefetcher.fetched(*sample)
