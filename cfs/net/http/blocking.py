"""Runs the HTTP client on a thread of its own, for callers that block."""

from __future__ import annotations

import queue
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar, TypeVarTuple

import trio

from cfs.net.http.client import Client, Response

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class ClientThread:
    """The event loop of one client and its responses. Any thread may use it until `close`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._closed = trio.Event()
        started = queue.SimpleQueue[trio.lowlevel.TrioToken]()
        threading.Thread(
            target=trio.run, args=(self._serve, started), name="http client", daemon=True
        ).start()
        self._token = started.get()

    def call(self, method: Callable[[*_Args], Awaitable[_T]], *arguments: *_Args) -> _T:
        """Run a method of the client or of a response, and wait for its result."""
        return trio.from_thread.run(method, *arguments, trio_token=self._token)

    def release(self, response: Response) -> None:
        """Close a response without waiting, so that another event loop may call this."""
        self._soon(response.close)

    def close(self) -> None:
        """Close the client, and let the thread end."""
        self._soon(self._closed.set)

    def _soon(self, function: Callable[[], None]) -> None:
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(function)

    async def _serve(self, started: queue.SimpleQueue[trio.lowlevel.TrioToken]) -> None:
        started.put(trio.lowlevel.current_trio_token())
        await self._closed.wait()
        self._client.close()
