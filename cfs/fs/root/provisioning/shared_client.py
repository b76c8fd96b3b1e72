"""One file system client for all provisioning requests, which is open while they arrive.

A client for each request would cost a session in every shard. This one ends with the leader's
term, and takes the requests that use it along, so a former leader changes nothing more.
"""

from __future__ import annotations

import errno
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from cfs.core.errors import CfsError, FsError, SessionExpired, Unavailable
from cfs.fs.client.files import Files
from cfs.fs.root.namespace.volumes import OpenClient
from cfs.net.workers import Worker

IDLE_S = 30.0
OPEN_S = 10.0
POLL_S = 1.0
_BROKEN = frozenset({errno.EIO, errno.ESTALE, errno.ETIMEDOUT})


class SharedClient:
    """Opens the client on demand, and closes it when it is idle or has failed."""

    def __init__(self, open_client: OpenClient) -> None:
        self.worker = Worker("provisioning")
        self._open_client = open_client
        self._files: Files | None = None
        self._wanted, self._opened = trio.Event(), trio.Event()
        self._serving = trio.CancelScope()
        self._users: set[trio.CancelScope] = set()
        self._used_at = -math.inf

    @asynccontextmanager
    async def use(self) -> AsyncIterator[Files]:
        """Lend the client. Raises Unavailable if it cannot be opened, or ends meanwhile."""
        with trio.move_on_after(OPEN_S) as scope:
            self._users.add(scope)
            try:
                self._wanted.set()
                await self._opened.wait()
                if self._files is None:  # it ended before this task woke
                    raise Unavailable("the root leader has just closed its client")
                scope.deadline = math.inf
                yield self._files
            except (FsError, SessionExpired) as error:
                if error.errno not in _BROKEN:
                    raise
                self._serving.cancel()
                raise Unavailable(f"the root leader's client has failed: {error}") from error
            finally:
                self._users.discard(scope)
                self._used_at = trio.current_time()
        if scope.cancelled_caught:
            raise Unavailable("the root leader cannot reach the file system now; see cfs status")

    async def run(self) -> None:
        """Keep the client open while it is in use, until cancelled."""
        while True:
            with trio.move_on_after(IDLE_S):
                await self._wanted.wait()
            if not self._wanted.is_set():
                self.worker.last_error = ""  # it no longer affects any request
            await self._wanted.wait()
            try:
                await self._serve()
            except CfsError as error:
                self.worker.last_error = str(error)
                await trio.sleep(POLL_S)

    async def _serve(self) -> None:
        self.worker.state = "serving"
        try:
            async with self._open_client() as self._files:
                self.worker.last_error = ""
                self._opened.set()
                with trio.CancelScope() as self._serving:
                    while self._users or trio.current_time() < self._used_at + IDLE_S:  # noqa: ASYNC110
                        await trio.sleep(POLL_S)
        finally:
            self.worker.state, self._files = "idle", None
            self._wanted, self._opened = trio.Event(), trio.Event()
            for user in self._users:
                user.cancel()
