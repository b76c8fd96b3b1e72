"""The files that a drill writes, times and verifies.

They are kept in `/.cfs-drill`. Creating that directory is also the lock that keeps two drills from
failing different nodes at once. Verification uses a new client, so no cache can hide a loss.
"""

from __future__ import annotations

import errno
import itertools
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio
from blake3 import blake3

from cfs.core.errors import CfsError, FsError, Refused
from cfs.fs.api.asynchronous import connect_async
from cfs.fs.client.files import Files
from cfs.fs.readiness.drill import Announce

NAME = ".cfs-drill"
FILE_BYTES = 128 << 10
"""The size of each test file that a disaster drill writes.

Too large to be stored inline, so every write needs both metadata and storage nodes.
"""
PAUSE_S = 0.1
"""The pause between a disaster drill's writes, which limits the load to 1.25 MiB/s."""
CLEANUP_S = 120.0


@dataclass(frozen=True, slots=True)
class Write:
    """A file whose fsync returned at the trio time `at`."""

    path: str
    digest: bytes
    at: float


class Probe:
    """Writes files of random data, and remembers those that were acknowledged."""

    def __init__(self) -> None:
        self.writes: list[Write] = []
        self._numbers = itertools.count()

    async def write(self, files: Files) -> None:
        """Create one more file and make it durable. Raises CfsError."""
        path, data = f"/{NAME}/{next(self._numbers)}", os.urandom(FILE_BYTES)
        await files.write_file(path, data, mode=0o600, sync=True)
        self.writes.append(Write(path, blake3(data).digest(), trio.current_time()))

    async def find_lost(self, directory: Path) -> list[Write]:
        """Return the writes that a new client with the identity in `directory` cannot read."""
        async with connect_async(directory) as client:
            return [write for write in self.writes if not await is_intact(client.files, write)]


async def is_intact(files: Files, write: Write) -> bool:
    """Return whether a file can be read and has the content that was written."""
    try:
        return blake3(await files.read_file(write.path)).digest() == write.digest
    except CfsError:
        return False


@asynccontextmanager
async def open_probe(directory: Path, announce: Announce) -> AsyncIterator[Probe]:
    """Create the drill's directory, and remove it at the end. Raises Refused if it exists."""
    created = False
    try:
        with trio.CancelScope(shield=True):
            async with connect_async(directory) as client:
                await _create(client.files)
                created = True
        yield Probe()
    finally:
        if created:
            try:
                with trio.fail_after(CLEANUP_S, shield=True):
                    await _remove(directory)
            except (CfsError, OSError, trio.TooSlowError):
                announce(f"/{NAME} could not be removed: remove it on a mount")


async def _create(files: Files) -> None:
    try:
        await files.mkdir(files.client.root, NAME.encode(), 0o700)
    except FsError as error:
        if error.errno != errno.EEXIST:
            raise
        raise Refused(
            f"/{NAME} exists, so another drill is running or was killed: wait for it, or remove "
            "that directory on a mount"
        ) from None


async def _remove(directory: Path) -> None:
    async with connect_async(directory) as client:
        parent = await client.files.walk(f"/{NAME}", follow=False)
        for entry in await client.files.list_directory(f"/{NAME}"):
            if entry.name.isdigit():
                await client.files.unlink(parent.ino, entry.name)
        await client.files.rmdir(client.files.client.root, NAME.encode())
