"""Listens for gRPC connections on a Unix socket that only its owner can use.

A new server replaces the socket of an earlier one atomically, and the earlier one leaves its
successor's socket alone when it ends. Two versions of a driver can therefore overlap.
"""

from __future__ import annotations

import os
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from cfs.core.errors import Refused
from cfs.net.grpc.connection import Connection
from cfs.net.grpc.methods import Handlers
from cfs.net.log import LOG

CONNECTIONS_MAX = 256
"""The kubelet connects once for each call. Further connections wait in the kernel's backlog."""
BACKLOG = 1024
ACCEPT_RETRY_S = 0.1
PATH_BYTES_MAX = 107


async def serve(
    path: Path, handlers: Handlers, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve calls until cancelled. Raises Refused if the socket cannot be created."""
    free = trio.Semaphore(CONNECTIONS_MAX)

    async def connected(accepted: trio.socket.SocketType) -> None:
        try:
            await Connection(trio.SocketStream(accepted), handlers).run()
        except Exception:  # noqa: BLE001 - a bug ends one connection, not the driver
            LOG.exception("grpc_connection_broken")
        finally:
            free.release()

    with _listening(path) as listener:
        task_status.started()
        async with trio.open_nursery() as nursery:
            while True:
                await free.acquire()
                nursery.start_soon(connected, await _accept(listener))


async def _accept(listener: trio.socket.SocketType) -> trio.socket.SocketType:
    while True:
        try:
            return (await listener.accept())[0]
        except OSError as error:  # out of descriptors or memory
            LOG.warning("grpc_accept_failed", error=str(error))
            await trio.sleep(ACCEPT_RETRY_S)


@contextmanager
def _listening(path: Path) -> Iterator[trio.socket.SocketType]:
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            identity = _bind(listener, path)
        except OSError as error:
            raise Refused(f"cannot listen on {path}: {error.strerror or error}") from None
        try:
            with trio.socket.from_stdlib_socket(listener) as wrapped:
                yield wrapped
        finally:
            with suppress(OSError):
                if os.path.samestat(path.lstat(), identity):
                    path.unlink()


def _bind(listener: socket.socket, path: Path) -> os.stat_result:
    if len(bytes(path)) > PATH_BYTES_MAX:
        raise Refused(f"{path} is too long for a socket: use at most {PATH_BYTES_MAX} bytes")
    if os.path.lexists(path) and not stat.S_ISSOCK(path.lstat().st_mode):
        raise Refused(f"{path} exists and is not a socket: choose another path")
    path.parent.mkdir(parents=True, exist_ok=True)
    hidden = path.with_name(f".{os.urandom(3).hex()}")  # the kubelet ignores hidden sockets
    listener.bind(bytes(hidden))
    hidden.chmod(0o600)
    listener.listen(BACKLOG)
    identity = hidden.lstat()
    hidden.replace(path)
    return identity
