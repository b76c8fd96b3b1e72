"""One FUSE connection: INIT, the read loop, blocked requests and interrupts.

Requests are read without blocking. Headers go into one buffer and the rest into a `ReceiveBuffer`,
where it can stay, so the data of a large WRITE is never copied. A reply that a handler returns
directly is written at once; a coroutine becomes a task. When no request is readable or blocked, the
loop polls a few times and waits briefly before it sleeps in epoll, because a busy caller's next
request arrives sooner than a sleep would end. It yields to other tasks after each burst.

Any signal to the caller (INTERRUPT) ends a lock wait with EINTR. Other requests continue, as on a
local file system, unless the caller is killed or exiting (`signals`). After a grace period, the
caller is then released, so that no process hangs unkillably on an unreachable cluster. A failing
request never ends the loop.
"""

from __future__ import annotations

import errno
import functools
import mmap
import os
import select
from collections.abc import Awaitable, Callable
from struct import Struct

import trio

from cfs.core.errors import CfsError, Malformed
from cfs.fs.client.receive_buffer import ReceiveBuffer
from cfs.fs.gateway.errnos import LOGGED_ERRNOS, errno_of
from cfs.fs.gateway.fuse import unread_requests
from cfs.fs.gateway.fuse.kernel import message, notify
from cfs.fs.gateway.fuse.kernel.flags import READ_LOCKOWNER, WRITE_CACHE, Init
from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES, WRITE_BYTES_MAX, Request, decode
from cfs.fs.gateway.fuse.kernel.opcodes import UNANSWERED, Opcode
from cfs.fs.gateway.fuse.kernel.replies import DONE, Handler, HandlerResult, PendingReply
from cfs.fs.gateway.fuse.kernel.signals import is_ending, is_killed, process_of
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

MAJOR, MINOR_MIN, MINOR = 7, 31, 45
PAGES_MAX = WRITE_BYTES_MAX // mmap.PAGESIZE
"""Limits reads to the size of writes, and makes the kernel split long writes between pages."""
BACKGROUND = 64
"""Maximum number of readahead and asynchronous requests that the kernel has in flight."""
POLLS = 20
"""How often /dev/fuse is busy-polled for a request before sleeping; each poll takes about 1 µs.

Polling cuts the CPU time of a stat from 27 to 23 µs, and of a 4 KiB write from 25 to 12 µs.
"""
WAIT_S = 0.0002
"""How long the loop then blocks on /dev/fuse alone, so that a caller on the same core can run."""
WAIT_REQUESTS = 4
"""Such a wait counts as this many requests of a burst."""
BURST = 48
"""Number of FUSE requests served before yielding to other tasks.

Each 32 KiB counts as one more request.
"""
JOINED_BYTES_MAX = 1 << 14
"""Replies up to this size are copied after their header, which is cheaper than writev."""
REQUESTS_MAX = 4096
"""Maximum number of blocked requests, one per caller; the rest queue in the kernel."""
INTERRUPT_S = 2.0
"""Interval for checking whether the callers of blocked requests are ending."""

WANTED = (
    Init.ASYNC_READ
    | Init.ATOMIC_O_TRUNC
    | Init.EXPORT_SUPPORT
    | Init.BIG_WRITES
    | Init.AUTO_INVAL_DATA
    | Init.DO_READDIRPLUS
    | Init.READDIRPLUS_AUTO
    | Init.ASYNC_DIO
    | Init.PARALLEL_DIROPS
    | Init.ABORT_ERROR
    | Init.MAX_PAGES
    | Init.CACHE_SYMLINKS
    | Init.DONT_MASK
    | Init.POSIX_ACL
    | Init.HANDLE_KILLPRIV_V2
    | Init.INIT_EXT
    | Init.HAS_EXPIRE_ONLY
    | Init.HAS_RESEND
    | Init.DIRECT_IO_ALLOW_MMAP
)
"""The FUSE capabilities to enable if the kernel offers them.

AUTO_INVAL_DATA makes the kernel refresh attributes, which expire with the lease, before it reads
cached pages. DONT_MASK lets a default ACL override the umask. WRITEBACK_CACHE is for exclusive
mounts only: see docs/design/mount.md.
"""
LOCKS = Init.POSIX_LOCKS | Init.FLOCK_LOCKS
IDMAP = Init.ALLOW_IDMAP | Init.SETXATTR_EXT
"""Capabilities for idmapped mounts, enabled only together.

Either one prevents older releases from taking the mount over.
"""

_FD_SETSIZE = 1024
_INIT_OUT = Struct("=IIIIHHIIHHIIH22x")
_DISCONNECTED = frozenset({errno.ENODEV, errno.ECONNABORTED, errno.EBADF})
_READ_AGAIN = frozenset({errno.ENOENT, errno.EINTR})
_TRANSFERS = frozenset({Opcode.READ, Opcode.WRITE})


def negotiate(fields: tuple[int, ...], more: memoryview, wanted: int) -> tuple[bytes, int]:
    """Return the reply to FUSE INIT and the negotiated flags.

    Raises Malformed if the kernel's protocol version is unsupported.
    """
    major, minor, readahead, flags = fields
    if major > MAJOR:
        return _INIT_OUT.pack(MAJOR, MINOR, *[0] * 11), 0  # the kernel repeats INIT
    if major < MAJOR or minor < MINOR_MIN:
        raise Malformed(f"the kernel speaks FUSE {major}.{minor}; mount with Linux 5.2 or later")
    if flags & Init.INIT_EXT and len(more) >= 4:
        flags |= int.from_bytes(more[:4], "little") << 32
    agreed = flags & wanted
    if not agreed & Init.ALLOW_IDMAP:
        agreed &= ~int(IDMAP)
    reply = _INIT_OUT.pack(
        MAJOR,
        min(minor, MINOR),
        readahead,
        agreed & 0xFFFFFFFF,
        BACKGROUND,
        BACKGROUND * 3 // 4,
        WRITE_BYTES_MAX,
        1,
        PAGES_MAX,
        0,
        agreed >> 32,
        0,
        0,
    )
    return reply, agreed


class Session:
    """Reads, dispatches and answers the requests of one FUSE connection."""

    def __init__(
        self,
        device: int,
        handlers: dict[int, Handler],
        receive_buffer: ReceiveBuffer,
        *,
        wanted: int,
        agreed: Callable[[int], None] = lambda _: None,
        on_io_error: Callable[[], None] = lambda: None,
    ) -> None:
        self._device = device
        self._agreed = agreed
        self._on_io_error = on_io_error
        self._receive_buffer = receive_buffer
        self._wanted = wanted
        self._handlers: dict[int, Handler] = {
            **handlers,
            Opcode.INIT: self._init,
            Opcode.INTERRUPT: self._interrupt,
            Opcode.NOTIFY_REPLY: self._notify_reply,
            Opcode.DESTROY: self._destroy,
        }
        self._retrieved: dict[int, dict[int, bytes]] = {}
        self._head = memoryview(bytearray(HEAD_BYTES))
        self._waiting: dict[int, tuple[Request, trio.CancelScope]] = {}
        self._slot_freed = trio.Event()
        self._reading = trio.CancelScope()
        self._dropping = False
        self._after_request: Callable[[], Awaitable[None]] | None = None
        """While set, this runs between requests; see `shifts`."""
        self._nursery: trio.Nursery
        self.release_write_backs: Callable[[Callable[[int], bool]], None] = lambda _is_ending: None
        """Callback that ends the write-backs for which an ending process may be waiting."""

    async def serve(self, nursery: trio.Nursery) -> bool:
        """Serve FUSE requests; return False when unmounted, or True when paused.

        Blocked requests continue in `nursery`.
        """
        self._nursery = nursery
        with trio.CancelScope() as self._reading:
            async with open_tasks() as tasks:
                tasks.start_soon(self._watch_callers)
                await self._serve()
                tasks.cancel_scope.cancel()
        return self._reading.cancelled_caught

    def read_heads_into(self, head: memoryview) -> None:
        """Receive the first `HEAD_BYTES` of each request in this buffer; call before `serve`."""
        self._head = head

    def pause(self) -> None:
        """Read no more FUSE requests until `serve` is called again."""
        self._reading.cancel()

    async def catch_up(self) -> None:
        """Wait until the requests that the kernel has queued so far have been dispatched."""
        await unread_requests.wait(self._has_unread)

    def _has_unread(self) -> bool:
        return unread_requests.are_queued(self._device)

    async def cached_pages(self, ino: int, start: int, stop: int) -> dict[int, bytes]:
        """Return the kernel's pages of a file in a range, by offset, without waiting for a lock.

        A page that is not cached is empty. The replies queue behind all unread requests.
        """
        pages = self._retrieved[ino] = {}
        offsets = range(start, stop, mmap.PAGESIZE)
        try:
            for offset in offsets:
                self._write(notify.retrieve(ino, offset, mmap.PAGESIZE))
            while len(pages) < len(offsets) and self._has_unread():  # noqa: ASYNC110 no event
                await trio.sleep(unread_requests.POLL_S)
        finally:
            self._retrieved.pop(ino, None)
        return pages

    async def _serve(self) -> None:
        device, head, receive_buffer = self._device, self._head, self._receive_buffer
        polls = served = 0
        while True:
            try:
                count = os.readv(device, (head, receive_buffer.free_area))
            except BlockingIOError:
                polls += 1
                if polls < POLLS and not self._waiting:
                    continue
                polls, served = 0, await self._wait_for_request(served)
                continue
            except OSError as error:
                if error.errno in _DISCONNECTED:
                    return
                if error.errno not in _READ_AGAIN:
                    raise
                continue
            polls = 0
            if not count:
                return
            self._take(count)
            if self._after_request is not None:
                await self._after_request()
            served += 1 + (count >> 15)
            if served >= BURST:
                served = 0
                await self._end_burst()

    async def _wait_for_request(self, served: int) -> int:
        """Wait until the device is readable; return the length of the burst, or 0 for a new one."""
        may_block = 1 < served < BURST and not self._waiting and self._device < _FD_SETSIZE
        if may_block and select.select((self._device,), (), (), WAIT_S)[0]:
            return served + WAIT_REQUESTS
        await trio.lowlevel.wait_readable(self._device)
        return 0

    async def _end_burst(self) -> None:
        """Yield to other tasks, and wait while too many requests are blocked."""
        await trio.lowlevel.checkpoint()
        while len(self._waiting) >= REQUESTS_MAX:
            self._slot_freed = trio.Event()
            await self._slot_freed.wait()

    def _take(self, count: int) -> None:
        """Dispatch the FUSE request in the buffer: reply at once or start a task."""
        tail = self._receive_buffer.free_area[: count - HEAD_BYTES] if count > HEAD_BYTES else None
        try:
            request = decode(self._head, count, tail)
        except Malformed as error:
            LOG.warning("fuse_malformed", error=str(error))
            if unique := error.detail.get("unique"):
                self._write(message.error_reply(unique, errno.EINVAL))
            return
        opcode = request.opcode
        handler = self._handlers.get(opcode)
        if handler is None:
            self._write(message.error_reply(request.unique, errno.ENOSYS))
            return
        try:
            reply = handler(request)
        except Exception as error:
            self._reply_error(opcode, request.unique, error)
            if opcode == Opcode.INIT:
                raise
            return  # only a failed INIT ends the mount
        if isinstance(reply, bytes):
            self._reply(request.unique, reply)
        elif reply is not None:
            if (
                opcode in _TRANSFERS and request.fields[3] & READ_LOCKOWNER
            ):  # both flags of direct I/O
                process_of(request.pid)
            self._waiting[request.unique] = (request, trio.CancelScope())
            self._nursery.start_soon(self._wait, opcode, request.unique, reply)

    async def _wait(self, opcode: int, unique: int, work: PendingReply) -> None:
        """Wait for a FUSE handler that could not finish at once, and send its reply."""
        scope = self._waiting[unique][1]
        try:
            with scope:
                self._reply(unique, await work)
                return
            if not self._dropping:
                self._write(message.error_reply(unique, errno.EINTR))
        except Exception as error:  # noqa: BLE001 nothing a request does ends the mount
            self._reply_error(opcode, unique, error)
        finally:
            del self._waiting[unique]
            if len(self._waiting) < REQUESTS_MAX:
                self._slot_freed.set()

    # --- replies

    def _reply(self, unique: int, body: bytes) -> None:
        if len(body) <= JOINED_BYTES_MAX:
            self._write(message.success_reply(unique, body))
        else:
            self._write(message.reply_header(unique, len(body)), body)

    def _reply_error(self, opcode: int, unique: int, error: Exception) -> None:
        if isinstance(error, CfsError):
            number = errno_of(error)
            if number in LOGGED_ERRNOS:
                LOG.warning("fuse_error", operation=_name(opcode), error=str(error))
        else:
            number = errno.EIO
            LOG.error("fuse_defect", operation=_name(opcode), exc_info=error)
        if opcode not in UNANSWERED:
            if number in LOGGED_ERRNOS:
                self._on_io_error()
            self._write(message.error_reply(unique, number))

    def _write(self, *parts: bytes) -> None:
        try:
            if len(parts) == 1:
                os.write(self._device, parts[0])
            else:
                os.writev(self._device, parts)
        except OSError as error:
            # the caller or the mount is gone; the read loop detects the latter
            if error.errno not in _DISCONNECTED and error.errno not in _READ_AGAIN:
                LOG.warning("fuse_answer_refused", error=str(error), size=sum(map(len, parts)))

    # --- connection-level requests

    def _init(self, request: Request) -> HandlerResult:
        """Handle FUSE INIT, writing the reply directly so that a rejection is fatal."""
        body, agreed = negotiate(request.fields, request.data, self._wanted)
        self._agreed(agreed)
        os.write(self._device, message.success_reply(request.unique, body))
        LOG.info("fuse_init", kernel=f"{request.fields[0]}.{request.fields[1]}")
        return None

    def _interrupt(self, request: Request) -> HandlerResult:
        waiting = self._waiting.get(request.fields[0])
        if waiting is not None:
            interrupted, scope = waiting
            if interrupted.opcode == Opcode.SETLKW:
                scope.cancel()
            self._nursery.start_soon(self._cancel_if_killed, interrupted)
        return None

    async def _cancel_if_killed(self, request: Request) -> None:
        """Cancel a FUSE request once its caller is being killed; the kernel signals only once.

        Work that must not be cancelled may wait for the cluster, and goes on without its caller.
        """
        while True:
            await trio.sleep(INTERRUPT_S)
            waiting = self._waiting.get(request.unique)
            if waiting is None or waiting[0] is not request:
                return
            if not is_killed(request.pid):
                continue
            is_kept = waiting[1].cancel_called or request.opcode == Opcode.FLUSH  # it unlocks
            if is_kept and request.pid and not self._dropping:
                self._write(message.error_reply(request.unique, errno.EINTR))
                return
            waiting[1].cancel()

    async def _watch_callers(self) -> None:
        """Release the ending processes for whose requests the kernel sends no INTERRUPT.

        Their reads and writes are cancelled. Any other request goes on without its caller, unless
        an INTERRUPT cancels it.
        """
        while True:
            earlier = set(self._waiting)
            await trio.sleep(INTERRUPT_S)
            has_ending_process = functools.cache(is_ending)
            self.release_write_backs(has_ending_process)
            for unique in sorted(earlier & self._waiting.keys()):
                request, scope = self._waiting[unique]
                if (
                    not request.pid
                    or _is_write_back(request)
                    or not has_ending_process(request.pid)
                ):
                    continue
                if request.opcode in _TRANSFERS and not scope.cancel_called:
                    scope.cancel()
                else:
                    self._write(message.error_reply(unique, errno.EINTR))

    def _notify_reply(self, request: Request) -> HandlerResult:
        if (pages := self._retrieved.get(request.node)) is not None:
            pages[request.fields[0]] = bytes(request.data)
        return None

    @staticmethod
    def _destroy(request: Request) -> HandlerResult:
        del request
        return DONE


def _is_write_back(request: Request) -> bool:
    return request.opcode == Opcode.WRITE and bool(request.fields[3] & WRITE_CACHE)


def _name(opcode: int) -> str:
    try:
        return Opcode(opcode).name
    except ValueError:
        return str(opcode)
