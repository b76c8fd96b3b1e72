"""The way by which a daemon gives its live mount to another process: a socket in its directory.

The taker connects and says what it understands. The daemon stops reading requests, settles those
under way, and sends the state (`State`), with the descriptor of /dev/fuse.
The taker confirms; the daemon closes the socket, which is the taker's sign to begin, and ends.
Up to the confirmation either may fail, and the daemon goes on.

    message   u32 length, then msgpack; descriptors come with the length

Later formats keep this, the number in `Hello`, and `Reply` with what it refuses. A newer taker asks
an older daemon in the format that this one names.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from struct import Struct
from typing import Any, TypeVar

import msgspec
import structlog
import trio

from cfs.core.errors import CfsError, Refused
from cfs.core.formats import UNREADABLE, Format
from cfs.fs.client.handover import Handed
from cfs.fs.gateway.supervisor import name_successor
from cfs.fs.gateway.unstored import listen, reachable

_LOG = structlog.get_logger()

SOCKET = "mount.sock"
_FORMAT = Format("the state of a mount", "its daemon keeps the mount, which goes on")
FORMAT = _FORMAT.version
IDMAP_FEATURE = "idmap"
"""A daemon can serve requests that do not name their user (`Init.ALLOW_IDMAP`)."""
"""Of `State`; a taker of another format is refused, the mount goes on."""
STATE_BYTES_MAX = 1 << 30
ANSWER_S = 30.0
"""What the taker may take to confirm."""
PATIENCE_S = 90.0
"""What the daemon may take to settle and commit."""
_LENGTH = Struct("=I")
_PEER = Struct("=3i")
"""`struct ucred`: process, user, group."""
_T = TypeVar("_T")


class State(msgspec.Struct, frozen=True, array_like=True):
    """A mount between two daemons."""

    files: Handed
    agreed: int
    """Flags of INIT."""
    counts: dict[int, int]
    """How often the kernel was given an inode and has not forgotten it."""
    tainted: tuple[int, ...]
    """Inodes whose pages must go before the kernel is given attributes."""
    root: int = 1
    """Inode of the mount's root, whatever its path is by now."""
    unanswered: tuple[bytes, ...] | None = None
    """Requests that wait for locks, as the kernel wrote them; None: the kernel sends them again."""


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """What the taker says first."""

    format: int
    takes_requests: bool = False
    """It heeds `State.unanswered`; older daemons do not."""
    features: str = ""
    """Further abilities, separated by spaces."""


class Reply(msgspec.Struct, frozen=True, array_like=True):
    """What the daemon says: a state, or why there is none."""

    state: State | None = None
    refused: str = ""


class Taken(msgspec.Struct, frozen=True):
    """What a taker has got."""

    state: State
    device: int
    guard: int | None
    """A pipe that daemons of earlier versions hold: see `mountpoint`."""


class Door:
    """The daemon's side."""

    def __init__(self, directory: Path, leave: Callable[[Callable[[], None]], None]) -> None:
        self._directory = directory
        self._leave = leave
        """Ends this process at once, calling what it is given right before: its threads may wait
        for what the taker will answer."""
        self._taker: trio.socket.SocketType | None = None
        self._hello = Hello(FORMAT)

    async def run(
        self, pause: Callable[[], None],
        *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:  # fmt: skip
        """Call `pause` for a taker; `hand` is to follow. Until cancelled."""
        async with listen(self._directory, SOCKET, 1) as listening:
            task_status.started()
            while True:
                taker, _ = await listening.accept()
                try:
                    with trio.fail_after(ANSWER_S):
                        hello, _ = await _receive(taker, Hello)
                    if self._taker is not None or hello.format != FORMAT:
                        await _send(taker, Reply(refused=_refusal(hello)))
                        taker.close()
                        continue
                except (OSError, EOFError, trio.TooSlowError, *UNREADABLE) as error:
                    _LOG.warning("handover_malformed", error=str(error))
                    taker.close()
                    continue
                self._taker, self._hello = taker, hello
                pause()

    async def hand(self, prepare: Callable[[Hello], Awaitable[State]], *descriptors: int) -> None:
        """Give the mount to the taker and end; returns when it was not taken: go on then."""
        taker, self._taker = self._taker, None
        assert taker is not None
        with taker:
            try:
                state = await prepare(self._hello)
            except CfsError as error:
                _LOG.warning("handover_refused", error=str(error))
                with contextlib.suppress(OSError):
                    await _send(taker, Reply(refused=str(error)))
                return
            try:
                with trio.fail_after(ANSWER_S):
                    await _send(taker, Reply(state=state), *descriptors)
                    confirmed = await taker.recv(1)
            except (OSError, trio.TooSlowError) as error:
                _LOG.warning("handover_failed", error=str(error))
                return
            if confirmed:
                _LOG.info("mount_handed_over", files=len(state.files.files))
                with contextlib.suppress(FileNotFoundError):
                    (self._directory / SOCKET).unlink()
                peer = taker.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
                name_successor(_PEER.unpack(peer)[0])
                self._leave(taker.close)


async def take(directory: Path) -> Taken:
    """Take a mount from the daemon that serves it; that has ended on return.

    Raises Refused; Newer when the daemon's software is later and says what is not known here.
    """
    with trio.socket.socket(socket.AF_UNIX) as door:
        try:
            with reachable(directory, SOCKET) as short:
                await door.connect(short)
            await _send(door, Hello(FORMAT, takes_requests=True, features=IDMAP_FEATURE))
            with trio.fail_after(PATIENCE_S + ANSWER_S):
                try:
                    reply, descriptors = await _receive(door, Reply)
                except UNREADABLE as error:
                    raise _FORMAT.later(f"what is not known here ({error})") from error
            if reply.state is None:
                raise Refused(f"the daemon keeps the mount: {reply.refused}")
            await door.send(b"\1")
            with trio.fail_after(ANSWER_S):
                await door.recv(1)
        except (OSError, EOFError, trio.TooSlowError) as error:
            raise Refused(
                f"no daemon hands its mount over at {directory / SOCKET} ({error}); "
                "is it mounted, with the kernel binding?"
            ) from error
    return Taken(reply.state, descriptors[0], descriptors[1] if len(descriptors) > 1 else None)


def _refusal(hello: Hello) -> str:
    """Say why a taker gets nothing."""
    if hello.format == FORMAT:
        return "another process is taking it over"
    return (
        f"it hands over in format {FORMAT}, and the software that asks in format {hello.format}: "
        "unmount, mount again"
    )


async def _send(end: trio.socket.SocketType, said: Any, *descriptors: int) -> None:
    body = msgspec.msgpack.encode(said)
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
    await end.sendmsg([_LENGTH.pack(len(body))], rights if descriptors else [])
    view = memoryview(body)
    while view:
        view = view[await end.send(view) :]


async def _receive(end: trio.socket.SocketType, kind: type[_T]) -> tuple[_T, list[int]]:
    """Receive one message and its descriptors. Raises EOFError, MsgspecError."""
    found = array.array("i")
    head, rights, _, _ = await end.recvmsg(_LENGTH.size, socket.CMSG_SPACE(4 * found.itemsize))
    for level, sort, data in rights:
        if (level, sort) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            found.frombytes(data[: len(data) - len(data) % found.itemsize])
    for descriptor in found:
        os.set_inheritable(descriptor, False)
    if len(head) != _LENGTH.size:
        raise EOFError("the other end is gone")
    left = _LENGTH.unpack(head)[0]
    if left > STATE_BYTES_MAX:
        raise EOFError(f"a message of {left} bytes")
    body = bytearray()
    while len(body) < left:
        piece = await end.recv(min(1 << 20, left - len(body)))
        if not piece:
            raise EOFError("the other end is gone")
        body += piece
    return msgspec.msgpack.decode(body, type=kind), list(found)
