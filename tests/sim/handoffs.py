"""One client publishes files by renaming them, and the others read each one at once.

That is the pattern in which readers flush a delegation. A reader must find every published file,
unless the publisher dies or loses leases. Even then, the names that survive must be a prefix that
includes all that were read, each with its data.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
from collections.abc import Callable
from typing import Any

import trio

from cfs.core.errors import CfsError, FsError
from cfs.core.ids import ROOT_INO
from tests.sim.explanations import Explanations

FILES_MAX = 48
TIMEOUT_S = 0.5
"""How long the publisher and the readers wait for each other."""


class Spool:
    """The directory of one publishing process."""

    def __init__(self, name: bytes, ino: int) -> None:
        self.name, self.ino = name, ino
        self.contents: list[bytes] = []
        self.published = self.seen = 0
        self.modes: dict[int, int] = {}
        """The mode that a reader has given to some files, by inode."""
        self.missed: list[str] = []
        self.is_intact = False
        """Whether the publisher has ended without a loss."""


class Handoffs:
    """The handoffs of one simulation."""

    def __init__(self, explanations: Explanations, trace: Any, seed: str) -> None:
        self._explanations, self._counts = explanations, trace.counts
        self._rng = random.Random(f"{seed}/handoff steps")
        self._spools: list[Spool] = []
        self._violations: list[str] = []
        self._published, self._read = trio.Event(), trio.Event()

    async def run(self, files: Any, number: int, goes_on: Callable[[], bool]) -> None:
        """Publish on the first client, and read on each other one."""
        try:
            await (self._follow if number else self._publish)(files, goes_on)
        except CfsError as error:
            self._explanations.check_error(error, "handoff")

    async def _publish(self, files: Any, goes_on: Callable[[], bool]) -> None:
        rng = self._rng
        name = b"spool%d" % rng.getrandbits(32)
        spool = Spool(name, (await files.mkdir(ROOT_INO, name, 0o755)).ino)
        await files.sync()
        self._spools.append(spool)
        while goes_on() and spool.published < FILES_MAX and not self._explanations.has_expired():
            spool.contents.append(rng.randbytes(70_000 if rng.random() < 0.05 else 300))
            ino = await publish(files, spool.ino, b"%d" % spool.published, spool.contents[-1])
            spool.published += 1
            self._published.set()
            self._published, self._read = trio.Event(), trio.Event()
            if rng.random() < 0.15:  # while the flush gives the file's lease up
                await trio.sleep(0.005 * rng.random())
                await files.setattr(ino, mtime_ns=1)
            with trio.move_on_after(TIMEOUT_S):
                await self._read.wait()
            if (mode := spool.modes.get(ino)) and (await files.getattr(ino)).mode != mode:
                self._violations.append(f"the publisher has stale attributes of inode {ino}")
            await trio.sleep(0.1 * rng.random())
        await files.sync()
        spool.is_intact = not self._explanations.has_expired()

    async def _follow(self, files: Any, goes_on: Callable[[], bool]) -> None:
        while goes_on():
            with trio.move_on_after(TIMEOUT_S) as scope:
                await self._published.wait()
            if not scope.cancelled_caught and self._spools[-1].published:
                read = self._read
                await self._take(files, self._spools[-1])
                read.set()

    async def _take(self, files: Any, spool: Spool) -> None:
        count = spool.published
        by_name = self._rng.random() < 0.3
        attr = await (files.lookup(ROOT_INO, spool.name) if by_name else files.getattr(spool.ino))
        if (size := attr.size) < count:
            spool.missed.append(f"a reader saw {size} of {count} published entries")
        offered = files.client.cache.named_file(spool.ino, b"%d" % (count - 1))
        self._counts["files that came with a flush"] += offered is not None
        if not (ino := await self._compare(files, spool, count - 1)):
            spool.missed.append(f"a reader missed published file {count - 1}")
            return
        spool.seen = max(spool.seen, count)
        if self._rng.random() < 0.15:
            mode = (await files.setattr(ino, mode=0o600)).mode
            await files.sync()
            spool.modes[ino] = mode

    async def _compare(self, files: Any, spool: Spool, number: int) -> int:
        """Check a file's data and return its inode, or 0 if it does not exist."""
        try:
            ino: int = (await files.lookup(spool.ino, b"%d" % number)).ino
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return 0
        fh = await files.open(ino, os.O_RDONLY)
        try:
            if await files.read(fh, 0, 1 << 20) != spool.contents[number]:
                self._violations.append(f"published file {number} lacks its data")
        finally:
            await files.release(fh)
        return ino

    async def violations(self, files: Any) -> list[str]:
        """Read all files with a new client, and describe what was wrong then or before."""
        for spool in self._spools:
            found = [n for n in range(len(spool.contents)) if await self._compare(files, spool, n)]
            due = spool.published if spool.is_intact else spool.seen
            if found != list(range(max(due, len(found)))):
                self._violations.append(f"the published files {found} are no prefix of {due}")
            self._violations += spool.missed if spool.is_intact else ()
        return self._violations


async def publish(files: Any, directory: int, name: bytes, data: bytes) -> int:
    """Write a file under another name and rename it; return its inode."""
    fh, attr = await files.create_file(directory, name + b".part", 0o644, os.O_WRONLY)
    try:
        await files.write(fh, 0, data)
        await files.flush(fh)
    finally:
        await files.release(fh)
    with contextlib.suppress(FsError):
        await files.lookup(directory, name)  # as the kernel does
    await files.rename(directory, name + b".part", directory, name)
    return attr.ino
