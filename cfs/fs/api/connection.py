"""Runs a trio client on a background thread, on behalf of a blocking client.

The thread keeps running between calls, because a client must renew its leases and answer recalls.
A forked child has no such thread and must never use the parent's sockets or session. It therefore
leaves the inherited state untouched, and connects again at its first call.
"""

from __future__ import annotations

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
from cfs.fs.api.calls import Call, not_connected
from cfs.fs.api.streams import close_all
from cfs.net.boot_clock import BootClock
from cfs.net.system import WORKER_NAME
from cfs.net.tasks import open_tasks

_T = TypeVar("_T")


class ClientThread:
    """A connected trio client and the thread that runs it."""

    def __init__(self, directory: Path) -> None:
        self._pid = os.getpid()
        self.open_files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        """The files whose buffers are flushed before the client closes."""
        self._defer, self._deferred = trio.open_memory_channel[Call[Any]](math.inf)
        self._calls: trio.Nursery
        self._latest = threading.local()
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
        return self.run(self.new_call(operation))

    def new_call(self, operation: Callable[[], Awaitable[_T]]) -> Call[_T]:
        """Return a call that follows this thread's last one, which may still be running."""
        return Call(operation, after=getattr(self._latest, "call", None))

    def run(self, call: Call[_T]) -> _T:
        """Start a call unless it has begun, and wait for its result.

        A call that a signal has interrupted goes on, and ends before the client closes.
        """
        if not call.is_done:
            self._latest.call = call
            try:
                self._token.run_sync_soon(self._start, call)
            except trio.RunFinishedError:
                raise not_connected() from self._failure
        result = call.result()
        if getattr(self._latest, "call", None) is call:
            self._latest.call = None
        return result

    def _start(self, call: Call[Any]) -> None:
        try:
            self._calls.start_soon(call.run)
        except RuntimeError:  # the nursery is closed
            call.refuse()

    @property
    def is_current(self) -> bool:
        """Whether the caller runs on one of the client's own threads, and so must not wait."""
        current = threading.current_thread()
        return current is self._thread or current.name == WORKER_NAME

    def defer(self, call: Call[Any]) -> None:
        """Queue a call without waiting. Queued calls run in order, before `close`."""
        self._token.run_sync_soon(self._defer.send_nowait, call)

    def close(self, *, at_exit: bool = False) -> None:
        """Close all open files, end the session and stop the thread; this can be repeated."""
        with ExitStack() as steps:
            steps.callback(self._shut_down)
            close_all(self.open_files, with_wrappers=at_exit)

    def _shut_down(self) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._defer.close)
        self._thread.join()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    def _run(self, directory: Path) -> None:
        try:
            trio.run(self._serve, directory, clock=BootClock())
        except BaseException as error:  # noqa: BLE001 - raised again on the caller's thread
            self._failure = error
            if not self._connected.done():
                self._connected.set_exception(error)

    async def _serve(self, directory: Path) -> None:
        async with connect_async(directory) as client, open_tasks() as self._calls:
            self._connected.set_result((client, trio.lowlevel.current_trio_token()))
            async for call in self._deferred:
                await call.run()
                self._failure = call.error or self._failure


class Connection:
    """Provides one `ClientThread` per process, and closes it when the process exits."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._lock = threading.Lock()
        self._thread: ClientThread | None = None
        self._finalize: multiprocessing.util.Finalize[None] | None = None
        self._closed = False
        _CONNECTIONS.add(self)

    def thread(self) -> ClientThread:
        """Return the client thread of this process, connecting first if there is none."""
        with self._lock:
            if self._closed:
                raise not_connected()
            if self._thread is None:
                self._thread = ClientThread(self.directory)
                # Unlike `atexit`, this also runs in workers, and never in another process.
                self._finalize = multiprocessing.util.Finalize(
                    None, self._thread.close, kwargs={"at_exit": True}, exitpriority=0
                )
            return self._thread

    def close(self) -> None:
        """Close the connection of this process. If a signal interrupts this, exit finishes it."""
        with self._lock:
            self._closed = True
        if self._thread is not None and self._finalize is not None:
            self._thread.close()
            self._finalize.cancel()

    def abandon(self) -> None:
        """In a forked child, drop the inherited cluster connection without running finalizers."""
        _INHERITED.append(self._thread)
        self._lock = threading.Lock()
        self._thread = None


_CONNECTIONS: weakref.WeakSet[Connection] = weakref.WeakSet()
_INHERITED: list[ClientThread | None] = []


def _after_fork() -> None:
    for connection in _CONNECTIONS:
        connection.abandon()


os.register_at_fork(after_in_child=_after_fork)
