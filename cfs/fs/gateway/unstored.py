"""What a client has not stored yet, told to commands on its machine: a socket in its directory.

Whoever unmounts can ask while the daemon stores, or waits for a cluster that does not answer, and
can have it give up. That does not go through the mount: it may be gone, or hang.

    command   one byte: `?` tell; `!` tell, then end without storing
    daemon    `Unstored` in msgpack, then the end of the stream
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog
import trio

from cfs.core.errors import CfsError
from cfs.core.formats import UNREADABLE

if TYPE_CHECKING:
    from cfs.fs.client.client import Client

_LOG = structlog.get_logger()

SOCKET = "unstored.sock"
TELL, GIVE_UP = b"?", b"!"
FILES_MAX = 1000
"""That are named."""
NAMES_MAX = 200_000
"""That are looked through for them."""
PROBE_S = 3.0
"""How long the cluster may take to show that it answers."""
ANSWER_S = 15.0
"""How long a command waits for the daemon, which may have much else to do."""


class Unstored(msgspec.Struct, frozen=True, kw_only=True):
    """What would be lost if the client ended now."""

    size: int = 0
    """Bytes of files."""
    files: tuple[bytes, ...] = ()
    """Their paths from the root of the mount, as far as they are known."""
    count: int = 0
    """Of files."""
    changes: int = 0
    """Files and directories with other changes that the cluster has not confirmed."""
    cause: str = ""
    """Why the cluster cannot be reached; empty: it answers."""
    refused: bool = False
    """It does not let this client in any more."""

    def __bool__(self) -> bool:
        return bool(self.count or self.changes)


def unstored(client: Client, root: int, failure: CfsError | None = None) -> Unstored:
    """Look at what a client holds; `root`: where paths begin; `failure`: of a call just made."""
    files = [file for file in client.ownership.files if file.unclean]
    sizes = [f.dirty.size + (f.flushing.size if f.flushing is not None else 0) for f in files]
    named = [file.ino for file in files[:FILES_MAX]]
    paths = _paths(client, root, set(named))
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
    )


def _paths(client: Client, root: int, wanted: set[int]) -> dict[int, bytes]:
    """Find the paths of inodes in what is cached of directories."""
    found: dict[int, bytes] = {}
    waiting, seen = deque([(root, b"")]), 0
    while waiting and len(found) < len(wanted) and seen < NAMES_MAX:
        directory, above = waiting.popleft()
        node = client.inodes.get(directory)
        for name in node.entries.values() if node is not None else ():
            seen += 1
            if name.ino in wanted:
                found[name.ino] = above + name.name
            elif name.ino and stat.S_ISDIR(name.kind):
                waiting.append((name.ino, above + name.name + b"/"))
    return found


class Desk:
    """The daemon's side."""

    def __init__(
        self, directory: Path, client: Client, root: int, *,
        probe: Callable[[], Awaitable[None]], give_up: Callable[[], None],
    ) -> None:  # fmt: skip
        self._directory = directory
        self._client = client
        self._root = root
        self._probe = probe
        """Raises why the cluster cannot be reached."""
        self._give_up = give_up

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Answer commands until cancelled."""
        async with listen(self._directory, SOCKET, 4) as listening:
            task_status.started()
            while True:
                asking, _ = await listening.accept()
                with asking, trio.move_on_after(ANSWER_S):
                    try:
                        await self._answer(asking)
                    except OSError as error:
                        _LOG.info("unstored_not_told", error=str(error))

    async def _answer(self, asking: trio.socket.SocketType) -> None:
        order = await asking.recv(1)
        said = unstored(self._client, self._root, await self._failure())
        view = memoryview(msgspec.msgpack.encode(said))
        while view:
            view = view[await asking.send(view) :]
        if order == GIVE_UP:
            _LOG.error(
                "storing_given_up", bytes=said.size, files=said.count, changes=said.changes,
                names=[os.fsdecode(name) for name in said.files[:10]],
            )  # fmt: skip
            self._give_up()

    async def _failure(self) -> CfsError | None:
        try:
            await self._probe()
        except CfsError as error:
            return error
        return None


def ask(directory: Path, order: bytes = TELL) -> Unstored | None:
    """Ask the daemon of a client's directory; None when it gives no answer."""
    try:
        with socket.socket(socket.AF_UNIX) as asking:
            asking.settimeout(ANSWER_S)
            with reachable(directory, SOCKET) as short:
                asking.connect(short)
            asking.sendall(order)
            said = b"".join(iter(lambda: asking.recv(1 << 16), b""))
        return msgspec.msgpack.decode(said, type=Unstored)
    except (OSError, *UNREADABLE):
        return None


@contextlib.asynccontextmanager
async def listen(directory: Path, name: str, backlog: int) -> AsyncIterator[trio.socket.SocketType]:
    """Listen at a new socket in a directory, for its owner alone."""
    path = directory / name
    with contextlib.suppress(FileNotFoundError):
        path.unlink()
    with trio.socket.socket(socket.AF_UNIX) as listening:
        with reachable(directory, name) as short:
            await listening.bind(short)
        path.chmod(0o600)
        listening.listen(backlog)
        yield listening


@contextlib.contextmanager
def reachable(directory: Path, name: str) -> Iterator[str]:
    """Give a short path to a socket: an address holds 107 bytes."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{name}"
    finally:
        os.close(descriptor)
