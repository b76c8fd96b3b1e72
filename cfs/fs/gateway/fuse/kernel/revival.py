"""The daemon's side of surviving its own death: the link to the `keeper`, and the new start.

A revival is a handover without the old daemon's help. The state comes from the client's recovery
log instead of a message, and the new daemon does what the old one would have done last: it makes
the kernel forget all attributes and entries before it answers a lease recall.

The kernel marks the requests that it sends for a second time. Those that may have had an effect,
and would have another, fail with EIO. So does the fsync of an inode that has ever lost changes: the
dead daemon may have counted the loss as reported just before it could reply.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path

import msgspec
import trio

from cfs.core.errors import FsError, Refused, cause_of
from cfs.fs.client import recovery, recovery_log
from cfs.fs.client.contents import SYNCED
from cfs.fs.client.files import Files
from cfs.fs.client.recovery_log import Event, Record, RecoveryLog
from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway import supervisor
from cfs.fs.gateway.fuse.attachment import device_of
from cfs.fs.gateway.fuse.callers import with_root_node
from cfs.fs.gateway.fuse.kernel import keeper
from cfs.fs.gateway.fuse.kernel.entries import ENTRY_S, MARGIN_S
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE, WRITE_LOCKOWNER, Init
from cfs.fs.gateway.fuse.kernel.handover import InheritedMount, State
from cfs.fs.gateway.fuse.kernel.message import HEAD_BYTES, HEADER, Request
from cfs.fs.gateway.fuse.kernel.notify import Notifier
from cfs.fs.gateway.fuse.kernel.opcodes import SPAN, Opcode
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.replies import Handler, HandlerResult, done
from cfs.fs.gateway.fuse.known_inodes import UNKNOWN_COUNT
from cfs.net.log import LOG

CHECK_S = 1.0
"""Interval for checking whether the keeper is alive, and whether a checkpoint is due."""
RETRY_S = 60.0
"""The pause after a keeper could not be started, for example for lack of memory."""
STORE_S = 10.0
"""How long programs wait while a daemon with a defect stores their data."""
_RESENT = 1 << 63
_ONCE = (
    Opcode.SETATTR,
    Opcode.SYMLINK,
    Opcode.MKNOD,
    Opcode.MKDIR,
    Opcode.UNLINK,
    Opcode.RMDIR,
    Opcode.RENAME,
    Opcode.RENAME2,
    Opcode.LINK,
    Opcode.OPEN,
    Opcode.WRITE,
    Opcode.SETXATTR,
    Opcode.REMOVEXATTR,
    Opcode.CREATE,
    Opcode.IOCTL,
    Opcode.FALLOCATE,
    Opcode.COPY_FILE_RANGE,
    Opcode.COPY_FILE_RANGE_64,
)
"""The requests that may not be repeatable; see `_is_repeatable`."""
_SYNCS = (Opcode.FSYNC, Opcode.FSYNCDIR)


class KeeperLink:
    """A mount daemon's connection to its keeper; `arguments` start another such daemon."""

    def __init__(self, directory: Path, mountpoint: str, arguments: Sequence[str]) -> None:
        self._directory = str(directory)
        self._mountpoint = mountpoint
        self._arguments = arguments
        self._link: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._log = self._device = -1
        self._died_at = self._retry_at = 0.0
        self._paused = False
        self._number = ""
        """The mount's device number, by which the keeper finds it in the mount table."""
        self._hold: Callable[[], None] | None = None
        """While the keeper should hold the connection, a function that makes it do so."""
        self.is_revival = keeper.VARIABLE in os.environ
        """Whether a keeper has started this daemon in place of a dead one."""
        if self.is_revival:
            *descriptors, died_at = os.environ.pop(keeper.VARIABLE).split(",")
            link, self._device, self._log = map(int, descriptors)
            for descriptor in (link, self._device, self._log):
                os.set_inheritable(descriptor, False)
            self._link, self._died_at = socket.socket(fileno=link), float(died_at)

    def become_child(self) -> None:
        """In a systemd service, turn this process into the keeper, and return in its child.

        systemd stops a service when its main process dies, but learns of that only as the parent.
        """
        if self.is_revival or not keeper.in_service():
            return
        self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            if child := os.fork():
                theirs.set_inheritable(True)
                os.execv(sys.executable, self._command(theirs, child))  # noqa: S606 our own program

    async def require_keeper(self) -> None:
        """Raise Refused if the keeper goes away before this new daemon serves the mount."""
        while self.is_revival and self._hold is None and self._link is not None:
            if self._keeper_is_gone():
                raise Refused(f"the keeper of {self._mountpoint} has exited; mount it again")
            await trio.sleep(keeper.POLL_S)

    async def recover(self, log: RecoveryLog) -> InheritedMount:
        """Return the dead daemon's mount, once the kernel has dropped its attributes and entries.

        `log` continues the recovery log. Raises Newer if a later release wrote it.
        """
        state = replay(list(recovery_log.read(self._log)), os.pread(self._log, HEAD_BYTES, 0))
        drop = with_root_node(state.root, Notifier(Descriptor(self._device)).drop)
        cached = await trio.to_thread.run_sync(_drop_attributes, drop, [state.root, *state.counts])
        await trio.sleep(max(0.0, self._died_at + ENTRY_S + MARGIN_S - time.monotonic()))
        state = msgspec.structs.replace(state, counts=dict.fromkeys(cached, UNKNOWN_COUNT))
        self.start_log(log, state)
        return InheritedMount(state, self._device, None)

    def start_log(self, log: RecoveryLog, state: State) -> bool:
        """Start recording the client's state; return False if that is impossible here."""
        if keeper.in_service() and not self.is_revival:
            supervisor.name_successor(os.getpid())  # in place of its parent
        try:
            if self._log < 0:
                self._log = recovery_log.create()
            log.start(self._log, msgspec.msgpack.encode(state))
        except OSError as error:
            if self.is_revival:
                raise
            LOG.warning("mount_without_keeper", error=str(error))
            return False
        return True

    def hold(self, log: RecoveryLog, state: Callable[[], State], device: int) -> None:
        """Pass the connection to the keeper; call after `start_log`, once INIT is negotiated."""

        def hold() -> None:
            current = state()
            log.checkpoint(msgspec.msgpack.encode(current))
            can_resend = str(int(bool(current.agreed & Init.HAS_RESEND)))
            try:
                self._send_hold(device, (self._number, can_resend, *self._arguments))
            except OSError as error:
                LOG.warning("mount_without_keeper", error=str(error))
                self._close()
                has_died = isinstance(error, ConnectionError)
                self._retry_at = trio.current_time() + (0.0 if has_died else RETRY_S)

        self._number = self._number or device_of(self._mountpoint) or ""
        self._hold = hold
        hold()

    async def run(self, log: RecoveryLog, state: Callable[[], State]) -> None:
        """Replace a keeper that has died, and keep the recovery log short, until cancelled."""
        while True:
            await trio.sleep(CHECK_S)
            if self._hold is not None and not self._paused and self._needs_keeper():
                LOG.warning("keeper_replaced")
                self._close()
                self._hold()
            elif log.checkpoint_is_due:
                log.checkpoint(msgspec.msgpack.encode(state()))

    def inherit(self, log: RecoveryLog, taken: InheritedMount) -> None:
        """Pass a connection to the keeper as soon as a live daemon has handed it over."""
        if self.start_log(log, taken.state):
            self.hold(log, lambda: taken.state, taken.device)

    def pause(self) -> None:
        """Make the keeper let go, so that it starts no rival of the daemon that takes over."""
        self._paused = True
        self._send(keeper.PAUSE)

    def resume(self) -> None:
        """Return the connection to the keeper after a failed handover."""
        if self._paused and self._hold is not None:
            self._paused = False
            self._hold()

    def forbid_restart(self) -> None:
        """Make the keeper disconnect the mount if this daemon is killed."""
        self._hold = None
        self._send(keeper.ENDING)

    def end(self) -> None:
        """Dismiss the keeper: the mount ends with this daemon."""
        self._hold = None
        self._send(keeper.END)
        self._close()

    @property
    def would_restart(self) -> bool:
        """Whether the keeper starts another daemon if this one exits now."""
        return self._hold is not None and self._link is not None and not self._paused

    def _command(self, link: socket.socket, pid: int) -> list[str]:
        return keeper.command(link, pid, self._directory, self._mountpoint)

    def _send_hold(self, device: int, words: Sequence[str]) -> None:
        anchor = keeper.clone(device)
        try:
            if self._link is None:
                self._link, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                with theirs:
                    self._process = subprocess.Popen(  # noqa: S603 our own program
                        self._command(theirs, os.getpid()),
                        stdin=subprocess.DEVNULL,
                        pass_fds=(theirs.fileno(),),
                        start_new_session=True,
                    )
            message = b"\0".join((keeper.HOLD, *map(os.fsencode, words)))
            socket.send_fds(self._link, [message], (device, anchor, self._log))
        finally:
            os.close(anchor)

    def _send(self, message: bytes) -> None:
        if self._link is not None:
            with contextlib.suppress(OSError):  # the keeper is gone already
                self._link.send(message, socket.MSG_DONTWAIT)

    def _needs_keeper(self) -> bool:
        if self._link is None:
            return trio.current_time() >= self._retry_at
        return self._keeper_is_gone()

    def _keeper_is_gone(self) -> bool:
        try:
            return self._link is not None and not self._link.recv(1, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def _close(self) -> None:
        if self._link is not None:
            self._link.close()
        if self._process is not None:
            self._process.kill()  # even a stopped keeper must let go of the connection
            self._process.wait()
        self._link = self._process = None


@contextlib.asynccontextmanager
async def restarting(link: KeeperLink | None, files: Files | None = None) -> AsyncIterator[None]:
    """Answer an unexpected exception with a new daemon, instead of ending the mount.

    This process then exits as if it were killed, after storing what `files` still can. A CfsError
    passes, because it is a decision, such as the loss of an exclusive mount's claim.
    """
    try:
        yield
    except Exception as error:
        if link is None or not link.would_restart or cause_of(error) is not None:
            raise
        try:
            LOG.critical("mount_defect", exc_info=error)
            if files is not None:
                with trio.move_on_after(STORE_S, shield=True):
                    await files.sync()
        finally:
            os._exit(1)


async def run_restarting(link: KeeperLink, *, task_status: trio.TaskStatus[trio.Nursery]) -> None:
    """Provide a nursery for the client's tasks that is `restarting`, until cancelled."""
    async with restarting(link), trio.open_nursery() as nursery:
        task_status.started(nursery)
        await trio.sleep_forever()


def replay(records: Sequence[Record], last_request: bytes) -> State:
    """Return the state of a mount after the events of its recovery log."""
    state = msgspec.msgpack.decode(records[0].body, type=State)
    events = list(records[1:])
    opcode = HEADER.unpack_from(last_request)[1]
    handle, _, _, flags, *_ = SPAN.unpack_from(last_request, HEADER.size)
    if opcode in {Opcode.RELEASE, Opcode.RELEASEDIR}:
        # no program would notice if this request failed, and the handle's locks would stay
        events.append(Record(Event.CLOSED, handle, 0, 0, b""))
    files = recovery.replay(state.files, events)
    cached = (record.subject for record in events if record.event is Event.CACHED)
    in_use = {*(file.ino for file in files.files), *(ino for _, ino in files.directories)}
    return msgspec.structs.replace(
        state,
        files=files,
        counts=state.counts | dict.fromkeys(cached, UNKNOWN_COUNT),
        tainted=tuple(in_use),  # the pages of other files are dropped when they are opened
        unanswered=(),
        interrupted=handle if opcode == Opcode.WRITE and flags & WRITE_LOCKOWNER else 0,
    )


def _drop_attributes(drop: Callable[[int, bool], None], inos: Sequence[int]) -> list[int]:
    """Invalidate the attributes of inodes, and return those that the kernel has cached."""
    cached = []
    for ino in inos:
        with contextlib.suppress(FileNotFoundError):
            drop(ino, True)
            cached.append(ino)
    return cached


def at_most_once(table: dict[int, Handler], operations: Operations) -> dict[int, Handler]:
    """Wrap a dispatch table to fail the resent requests that cannot be repeated."""
    files = operations.replies.files
    lost = files.client.ledger.inodes

    def once(handler: Handler) -> Handler:
        def handle(request: Request) -> HandlerResult:
            if request.unique < _RESENT or _is_repeatable(request):
                return handler(request)
            if request.opcode in _SYNCS:
                return _fail(handler(request)) if request.node in lost else handler(request)
            if request.opcode == Opcode.WRITE:
                # It counts as the fsync that reports the file's loss, after which reads succeed.
                sync = done(files.fsync(request.fields[0])) if request.fields[5] & SYNCED else None
                return operations.finish_write(request, _fail(sync))
            return _fail()

        return handle

    return table | {opcode: once(table[opcode]) for opcode in (*_ONCE, *_SYNCS)}


async def _fail(attempt: HandlerResult = None) -> bytes:
    if attempt is not None and not isinstance(attempt, bytes):
        await attempt
    raise FsError(errno.EIO, "the daemon died while it served this request")


def _is_repeatable(request: Request) -> bool:
    """Return whether an OPEN changes nothing, or a WRITE puts the same bytes in the same place.

    The first attempt of a synchronous write may have been visible to other clients.
    """
    if request.opcode == Opcode.OPEN:
        return not request.fields[0] & os.O_TRUNC
    if request.opcode == Opcode.WRITE:
        flags, opened = request.fields[3], request.fields[5]
        return bool(flags & WRITE_CACHE) or not opened & (os.O_APPEND | SYNCED)
    return False
