"""Runs a trio client on a background thread, on behalf of a blocking client.

The thread keeps running between calls, because a client must renew its leases and answer recalls.
A forked child has no such thread and must never use the parent's sockets or session. It therefore
leaves the inherited state untouched, and connects again at its first call.
"""

from __future__ import annotations

import errno
import math
import multiprocessing.util
import os
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

import trio

from cfs.fs.api.asynchronous import AsyncClient, connect_async
from cfs.net.system import WORKER_NAME

_T = TypeVar("_T")


class ClientThread:
    """A connected trio client and the thread that runs it."""

    def __init__(self, directory: Path) -> None:
        self._pid = os.getpid()
        self.open_files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        """The files whose buffers are flushed before the client closes."""
        self._defer, self._deferred = trio.open_memory_channel[Callable[[], Awaitable[object]]](
            math.inf
        )
        self._connected: Future[tuple[AsyncClient, trio.lowlevel.TrioToken]] = Future()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(
            target=self._run, args=(directory,), name="cfs-client", daemon=True
        )
        self._thread.start()
        self.client, self._token = self._connected.result()

    @property
    def is_inherited(self) -> bool:
        """Whether the client belongs to a process from which this process was forked."""
        return self._pid != os.getpid()

    def call(self, operation: Callable[[], Awaitable[_T]]) -> _T:
        """Run an operation on the client's thread and wait for its result."""
        try:
            return trio.from_thread.run(operation, trio_token=self._token)
        except (trio.RunFinishedError, trio.Cancelled):
            raise OSError(errno.ENOTCONN, "the CFS client is closed") from self._failure

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on one of the client's own threads, and so must not wait."""
        current = threading.current_thread()
        return current is self._thread or current.name == WORKER_NAME

    def defer(self, operation: Callable[[], Awaitable[object]]) -> None:
        """Queue an operation without waiting. Queued operations run in order, before `close`."""
        self._token.run_sync_soon(self._defer.send_nowait, operation)

    def close(self) -> None:
        """Close all open files, end the session and stop the thread."""
        with ExitStack() as steps:
            steps.callback(self._shut_down)
            for file in list(self.open_files):
                steps.callback(_close_file, file)

    def _shut_down(self) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._defer.close)
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def _run(self, directory: Path) -> None:
        try:
            trio.run(self._serve, directory)
        except BaseException as error:  # noqa: BLE001 - raised again on the caller's thread
            self._failure = error
            if not self._connected.done():
                self._connected.set_exception(error)

    async def _serve(self, directory: Path) -> None:
        async with connect_async(directory) as client:
            self._connected.set_result((client, trio.lowlevel.current_trio_token()))
            async for operation in self._deferred:
                try:
                    await operation()
                except OSError as error:
                    self._failure = error


class Connection:
    """Provides one `ClientThread` per process, and closes it when the process exits."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._finalize: Callable[[], object] = lambda: None
        self._closed = False
        _CONNECTIONS.add(self)

    def thread(self) -> ClientThread:
        """Return the client thread of this process, connecting first if there is none."""
        with self._lock:
            if self._closed:
                raise OSError(errno.ENOTCONN, "the CFS client is closed")
            if self._thread is None:
                self._thread = ClientThread(self.directory)
                # Unlike `atexit`, this also runs in workers, and never in another process.
                self._finalize = multiprocessing.util.Finalize(
                    None, self._thread.close, exitpriority=0
                )
            return self._thread

    def close(self) -> None:
        """Close the connection of this process. Later calls do nothing."""
        with self._lock:
            self._closed = True
        self._finalize()

    def abandon(self) -> None:
        """In a forked child, drop the inherited cluster connection without running finalizers."""
        _INHERITED.append(self._thread)
        self._lock = threading.Lock()
        self._thread = None


_CONNECTIONS: weakref.WeakSet[Connection] = weakref.WeakSet()
_INHERITED: list[ClientThread | None] = []


def _close_file(file: IO[Any]) -> None:
    with suppress(ValueError):  # the program has detached the underlying stream
        file.close()


def _after_fork() -> None:
    for connection in _CONNECTIONS:
        connection.abandon()


os.register_at_fork(after_in_child=_after_fork)
