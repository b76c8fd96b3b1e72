"""Hands a live mount over to a new daemon through a Unix socket in the client directory.

The successor connects and announces its capabilities. The old daemon stops reading requests,
completes those in flight, and sends its `State` with the descriptor of /dev/fuse. The successor
confirms. The old daemon then closes the socket, which signals the successor to start, and exits. If
the handover fails on either side before the confirmation, the old daemon continues.

    message   u32 length, then msgpack; descriptors accompany the length

Later formats must keep this framing, the format number in `Hello`, and the refusal in `Reply`. A
newer successor addresses an older daemon in the format that the daemon names.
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
import trio

from cfs.core.errors import CfsError, Refused
from cfs.core.formats import UNREADABLE, Format
from cfs.fs.client.handover import ClientState
from cfs.fs.gateway.supervisor import name_successor
from cfs.fs.gateway.unstored import listen
from cfs.fs.gateway.unstored_query import reachable
from cfs.net.log import LOG

SOCKET = "mount.sock"
_FORMAT = Format("the state of a mount", "the current daemon continues to serve the mount")
FORMAT = _FORMAT.version
"""The format version of the state that a mount daemon passes to its successor.

A successor with another version is refused.
"""
IDMAP_FEATURE = "idmap"
"""The capability that a new mount daemon must announce to take over an idmapped mount.

Requests on such a mount may name no user.

See `Init.ALLOW_IDMAP`.
"""
STATE_BYTES_MAX = 1 << 30
MESSAGE_TIMEOUT_S = 30.0
"""Timeout for each message of a mount handover, including the successor's confirmation."""
DRAIN_TIMEOUT_S = 90.0
"""Timeout for the old daemon to complete its requests and commit its changes."""
_LENGTH = Struct("=I")
_PEER = Struct("=3i")
"""The layout of a Unix socket peer's credentials (`struct ucred`): pid, uid and gid."""
_T = TypeVar("_T")


class State(msgspec.Struct, frozen=True, array_like=True):
    """The state of a mount that one daemon hands over to the next."""

    files: ClientState
    agreed: int
    """The flags negotiated in FUSE INIT."""
    counts: dict[int, int]
    """The kernel's lookup count, by inode."""
    tainted: tuple[int, ...]
    """Inodes whose pages must be invalidated before their attributes are returned."""
    root: int = 1
    """The inode of the mount's root directory, which may have been renamed since."""
    unanswered: tuple[bytes, ...] | None = None
    """Suspended requests in wire format; None if the kernel must resend them."""
    interrupted: int = 0
    """The handle of the direct write that a killed daemon was reading, if any."""


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """The successor daemon's first message in a mount handover."""

    format: int
    takes_requests: bool = False
    """Whether the new mount daemon resumes blocked lock requests; older releases do not.

    They are passed in `State.unanswered`.
    """
    features: str = ""
    """The new mount daemon's additional capabilities, separated by spaces."""


class Reply(msgspec.Struct, frozen=True, array_like=True):
    """The old daemon's handover reply: the mount's state, or the reason for a refusal."""

    state: State | None = None
    refused: str = ""


class InheritedMount(msgspec.Struct, frozen=True):
    """The mount state and descriptors that a successor daemon has received."""

    state: State
    device: int
    guard: int | None
    """The pipe to the helper process that unmounts when an older release's mount daemon dies.

    See `mountpoint`.
    """


class HandoverSocket:
    """The listening socket through which a daemon hands its mount to a successor."""

    def __init__(self, directory: Path, leave: Callable[[Callable[[], None]], None]) -> None:
        self._directory = directory
        self._leave = leave
        """Callback that runs a final action and exits the old mount daemon after a handover.

        An orderly exit could hang: threads may be waiting for replies that the successor will send.
        """
        self._successor: trio.socket.SocketType | None = None
        self._hello = Hello(FORMAT)

    async def run(
        self,
        pause: Callable[[], None],
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept takeover requests from new mount daemons until cancelled.

        `pause` is called for each; `hand_over` must follow.
        """
        async with listen(self._directory, SOCKET, 1) as listening:
            task_status.started()
            while True:
                successor, _ = await listening.accept()
                try:
                    with trio.fail_after(MESSAGE_TIMEOUT_S):
                        hello, _ = await _receive(successor, Hello)
                    if self._successor is not None or hello.format != FORMAT:
                        await _send(successor, Reply(refused=_refusal(hello)))
                        successor.close()
                        continue
                except (OSError, EOFError, trio.TooSlowError, *UNREADABLE) as error:
                    LOG.warning("handover_malformed", error=str(error))
                    successor.close()
                    continue
                self._successor, self._hello = successor, hello
                pause()

    async def hand_over(
        self, prepare: Callable[[Hello], Awaitable[State]], *descriptors: int
    ) -> None:
        """Pass the mount to the new daemon and exit. Returns only if the handover failed."""
        successor, self._successor = self._successor, None
        assert successor is not None
        with successor:
            try:
                state = await prepare(self._hello)
            except CfsError as error:
                LOG.warning("handover_refused", error=str(error))
                with contextlib.suppress(OSError):
                    await _send(successor, Reply(refused=str(error)))
                return
            try:
                with trio.fail_after(MESSAGE_TIMEOUT_S):
                    await _send(successor, Reply(state=state), *descriptors)
                    confirmed = await successor.recv(1)
            except (OSError, trio.TooSlowError) as error:
                LOG.warning("handover_failed", error=str(error))
                return
            if confirmed:
                LOG.info("mount_handed_over", files=len(state.files.files))
                with contextlib.suppress(FileNotFoundError):
                    (self._directory / SOCKET).unlink()
                peer = successor.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size)
                name_successor(_PEER.unpack(peer)[0])
                self._leave(successor.close)


async def take(directory: Path) -> InheritedMount:
    """Take a mount over from its current daemon, which has exited on return.

    Raises Refused, or Newer if a later release sent a state that this one cannot decode.
    """
    with trio.socket.socket(socket.AF_UNIX) as connection:
        try:
            with reachable(directory, SOCKET) as short:
                await connection.connect(short)
            await _send(connection, Hello(FORMAT, takes_requests=True, features=IDMAP_FEATURE))
            with trio.fail_after(DRAIN_TIMEOUT_S + MESSAGE_TIMEOUT_S):
                try:
                    reply, descriptors = await _receive(connection, Reply)
                except UNREADABLE as error:
                    raise _FORMAT.later(f"unknown fields ({error})") from error
            if reply.state is None:
                raise Refused(f"the daemon keeps the mount: {reply.refused}")
            await connection.send(b"\1")
            with trio.fail_after(MESSAGE_TIMEOUT_S):
                await connection.recv(1)
        except (OSError, EOFError, trio.TooSlowError) as error:
            raise Refused(
                f"no daemon answered the handover request at {directory / SOCKET} "
                f"({error}); check that the file system is mounted with the kernel "
                "binding"
            ) from error
    return InheritedMount(
        reply.state, descriptors[0], descriptors[1] if len(descriptors) > 1 else None
    )


def _refusal(hello: Hello) -> str:
    """Return the reason why a new daemon's request to take over the mount is refused."""
    if hello.format == FORMAT:
        return "another process is taking it over"
    return (
        f"it uses handover format {FORMAT}, but the new daemon uses format "
        f"{hello.format}; unmount and mount again"
    )


async def _send(connection: trio.socket.SocketType, message: Any, *descriptors: int) -> None:
    body = msgspec.msgpack.encode(message)
    rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
    await connection.sendmsg([_LENGTH.pack(len(body))], rights if descriptors else [])
    view = memoryview(body)
    while view:
        view = view[await connection.send(view) :]


async def _receive(connection: trio.socket.SocketType, kind: type[_T]) -> tuple[_T, list[int]]:
    """Receive one message and its descriptors. Raises EOFError, MsgspecError."""
    descriptors = array.array("i")
    head, rights, _, _ = await connection.recvmsg(
        _LENGTH.size, socket.CMSG_SPACE(4 * descriptors.itemsize)
    )
    for level, sort, data in rights:
        if (level, sort) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            descriptors.frombytes(data[: len(data) - len(data) % descriptors.itemsize])
    for descriptor in descriptors:
        os.set_inheritable(descriptor, False)
    if len(head) != _LENGTH.size:
        raise EOFError("the peer closed the connection")
    left = _LENGTH.unpack(head)[0]
    if left > STATE_BYTES_MAX:
        raise EOFError(f"a message of {left} bytes exceeds the size limit")
    body = bytearray()
    while len(body) < left:
        piece = await connection.recv(min(1 << 20, left - len(body)))
        if not piece:
            raise EOFError("the peer closed the connection")
        body += piece
    return msgspec.msgpack.decode(body, type=kind), list(descriptors)
