"""Reports a client's uncommitted changes to local commands through a Unix socket.

`cfs umount` can query the daemon while it flushes or waits for an unreachable cluster, and can make
it discard the changes. The socket is in the client directory and bypasses the mount, which may be
detached or hung. `unstored_query` has the protocol.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import trio

from cfs.core.errors import CfsError
from cfs.fs.gateway.unstored_query import (
    GIVE_UP,
    REPLY_TIMEOUT_S,
    REPORT_AT_ONCE,
    SAVE,
    SAVE_TIMEOUT_S,
    SOCKET,
    TAKE_PAGES,
    Unstored,
    reachable,
)
from cfs.fs.gateway.upload_meter import SentBytes
from cfs.net.log import LOG

if TYPE_CHECKING:
    from cfs.fs.client.client import Client


FILES_MAX = 1000
"""Maximum number of dirty files listed by path in a report."""
NAMES_MAX = 200_000
"""Maximum number of cached directory entries searched for the paths of dirty files."""
PROBE_S = 3.0
"""Timeout for checking whether the cluster is reachable."""
PAGES_S = 10.0
"""How long the kernel may take to pass on its dirty pages; less than `REPLY_TIMEOUT_S`."""


def unstored(client: Client, root: int, failure: CfsError | None = None) -> Unstored:
    """Summarise a client's uncommitted changes.

    Paths are relative to `root`. `failure` is the error from a connectivity probe that was just
    made.
    """
    files = [file for file in client.ownership.files if file.unclean]
    sizes = [f.dirty.size + (f.flushing.size if f.flushing is not None else 0) for f in files]
    named = [file.ino for file in files[:FILES_MAX]]
    paths = _paths(client, root, set(named))
    salvage = client.ownership.salvage
    return Unstored(
        size=sum(sizes),
        files=tuple(paths.get(ino, b"inode %d" % ino) for ino in named),
        count=len(files),
        changes=sum(
            inode.pending is not None and (inode.file is None or not inode.file.unclean)
            for inode in client.inodes.values()
        ),
        cause="" if failure is None else str(failure),
        refused=failure is not None and failure.is_turned_away,
        io_errors=client.io_errors,
        cached=0 if salvage.pages is None else len(salvage.pages.maybe_dirty()),
        save_failure=salvage.failure,
    )


def _paths(client: Client, root: int, wanted: set[int]) -> dict[int, bytes]:
    """Find the paths of inodes by searching the cached directory entries."""
    paths: dict[int, bytes] = {}
    waiting, seen = deque([(root, b"")]), 0
    while waiting and len(paths) < len(wanted) and seen < NAMES_MAX:
        directory, above = waiting.popleft()
        node = client.inodes.get(directory)
        for name in node.entries.values() if node is not None else ():
            seen += 1
            if name.ino in wanted:
                paths[name.ino] = above + name.name
            elif name.ino and stat.S_ISDIR(name.kind):
                waiting.append((name.ino, above + name.name + b"/"))
    return paths


class UnstoredServer:
    """The mount daemon's socket server for reports on uncommitted changes."""

    def __init__(
        self,
        directory: Path,
        client: Client,
        root: int,
        *,
        probe: Callable[[], Awaitable[None]],
        give_up: Callable[[], None],
    ) -> None:
        self._directory = directory
        self._client = client
        self._root = root
        self._probe = probe
        """Callback that raises CfsError if the cluster is unreachable."""
        self._give_up = give_up
        self._sent = SentBytes()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve reports on uncommitted changes until cancelled."""
        async with listen(self._directory, SOCKET, 4) as listening:
            task_status.started()
            while True:
                connection, _ = await listening.accept()
                with connection, trio.move_on_after(REPLY_TIMEOUT_S) as scope:
                    try:
                        await self._answer(connection, scope)
                    except OSError as error:
                        LOG.info("unstored_not_told", error=str(error))

    async def _answer(self, connection: trio.socket.SocketType, scope: trio.CancelScope) -> None:
        command, salvage = await connection.recv(1), self._client.ownership.salvage
        lacks_pages, failure = False, None
        if command in {TAKE_PAGES, SAVE} and salvage.pages is not None:
            with trio.move_on_after(PAGES_S) as taking:
                await salvage.pages.surrender()
            lacks_pages = taking.cancelled_caught
        if command == SAVE:
            scope.deadline += SAVE_TIMEOUT_S
            await salvage.save_all()
        elif command not in {REPORT_AT_ONCE, TAKE_PAGES}:
            failure = await self._failure()
        report = unstored(self._client, self._root, failure)
        report = msgspec.structs.replace(report, lacks_pages=lacks_pages)
        if report:
            report = msgspec.structs.replace(report, sent_bytes=self._sent.read())
        view = memoryview(msgspec.msgpack.encode(report))
        while view:
            view = view[await connection.send(view) :]
        if command == GIVE_UP:
            LOG.error(
                "storing_given_up",
                bytes=report.size,
                files=report.count,
                changes=report.changes,
                names=[os.fsdecode(name) for name in report.files[:10]],
            )
            self._give_up()

    async def _failure(self) -> CfsError | None:
        try:
            await self._probe()
        except CfsError as error:
            return error
        return None


@contextlib.asynccontextmanager
async def listen(directory: Path, name: str, backlog: int) -> AsyncIterator[trio.socket.SocketType]:
    """Listen on a new Unix socket in a directory, accessible only to its owner."""
    path = directory / name
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    with trio.socket.socket(socket.AF_UNIX) as listening:
        with reachable(directory, name) as short:
            await listening.bind(short)
        path.chmod(0o600)
        listening.listen(backlog)
        yield listening
