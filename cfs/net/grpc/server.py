"""Listens for gRPC connections on a Unix socket that only its owner can use.

Two versions of a driver can overlap, because servers share the socket's path (`shared_path`).
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from cfs.core.errors import Refused
from cfs.net.grpc.connection import Connection
from cfs.net.grpc.methods import Handlers
from cfs.net.grpc.shared_path import SharedPath
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks

CONNECTIONS_MAX = 256
"""The kubelet connects once for each call. Further connections wait in the kernel's backlog."""
ACCEPT_RETRY_S = 0.1
WATCH_S = 0.5
"""How often a server checks that its path leads to a live one."""
INSIST_S = 10.0
"""How long a server that needs a call leaves the path to another, which may need one too."""


async def serve(
    path: Path,
    handlers: Handlers,
    needs_call: Callable[[], bool] = lambda: False,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve calls until cancelled. Raises Refused if the socket cannot be created.

    While `needs_call`, the server takes the path back from a later one.
    """
    free, shared = trio.Semaphore(CONNECTIONS_MAX), SharedPath(path)

    async def connected(accepted: trio.socket.SocketType) -> None:
        try:
            await Connection(trio.SocketStream(accepted), handlers).run()
        except Exception:  # noqa: BLE001 - a bug ends one connection, not the driver
            LOG.exception("grpc_connection_broken")
        finally:
            free.release()

    with _listening(path, shared) as listener:
        task_status.started()
        async with open_tasks() as nursery:
            nursery.start_soon(_keep_served, path, shared, needs_call)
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


async def _keep_served(path: Path, shared: SharedPath, needs_call: Callable[[], bool]) -> None:
    held_at = trio.current_time()
    while True:
        await trio.sleep(WATCH_S)
        try:
            if shared.is_own():
                held_at = trio.current_time()
            elif not shared.is_served() or (
                needs_call() and trio.current_time() > held_at + INSIST_S
            ):
                shared.take()
                held_at = trio.current_time()
                LOG.info("grpc_socket_taken_back", path=str(path))
        except OSError as error:
            raise _cannot_listen(path, error) from None


@contextmanager
def _listening(path: Path, shared: SharedPath) -> Iterator[trio.socket.SocketType]:
    with socket.socket(socket.AF_UNIX) as listener:
        try:
            shared.listen(listener)
        except OSError as error:
            raise _cannot_listen(path, error) from None
        with trio.socket.from_stdlib_socket(listener) as wrapped:
            try:
                yield wrapped
            finally:
                with suppress(OSError):
                    shared.leave()


def _cannot_listen(path: Path, error: OSError) -> Refused:
    return Refused(f"cannot listen on {path}: {error.strerror or error}")
