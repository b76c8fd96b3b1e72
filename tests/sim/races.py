"""A simulated workload that uses files as they are unlinked, and checks other files survive.

A kernel looks a name up and uses the inode later, so a client is asked to open, truncate and change
inodes that have just lost their last name or are being reclaimed. Such a call may find the inode
gone. But a file that was opened stays usable, and no bystander is lost, unless the client's session
expired.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import stat
from collections.abc import Awaitable, Callable
from typing import Any

import trio

from cfs.core.errors import CfsError, FsError
from cfs.fs.client.files import Files
from tests.sim.explanations import Explanations

NAMES = (b"x", b"y")
RATE = 12.0
"""Operations per second of each simulated process that uses files while others unlink them."""
PAUSES_S = (0.0, 0.0, 0.002, 0.01, 0.02, 0.03)
"""Delays that provoke races: about the time a client's queued unlink takes to reach the server."""
EXPECTED_ERRNOS = frozenset({errno.ENOENT, errno.EEXIST, errno.ENODATA, errno.ENOSPC, errno.EDQUOT})


class Races:
    """Shared state of a workload that uses files while other processes unlink them.

    It holds the directories used, and the unrelated files that must survive.
    """

    def __init__(self, explanations: Explanations) -> None:
        self.explanations = explanations
        self.directories: list[int] = []
        self.bystanders: dict[tuple[int, bytes], bytes] = {}

    async def prepare(self, files: Files, count: int) -> None:
        for number in range(count):
            self.directories.append((await files.mkdir(1, b"race%d" % number, 0o755)).ino)

    async def missing(self, files: Files) -> list[str]:
        """Describe any control files lost or changed while other files were being unlinked."""
        violations = []
        for (directory, name), data in self.bystanders.items():
            try:
                fh = await files.open((await files.lookup(directory, name)).ino, os.O_RDONLY)
                actual: bytes | CfsError = await files.read(fh, 0, len(data) + 1)
                await files.release(fh)
            except CfsError as error:
                actual = error
            if actual != data:
                violations.append(
                    f"bystander {name!r} was written and closed, and is now {actual!r}"
                )
        return violations


class Racer:
    """One simulated client process that uses inodes while others unlink them."""

    def __init__(self, races: Races, files: Files, name: str, directory: int, seed: str) -> None:
        self.files = files
        self.name = name
        self.directory = directory
        self.written: dict[tuple[int, bytes], bytes] = {}
        """Control files that must survive concurrent unlinks of other files in the directory.

        They are checked if the client's session stays intact.
        """
        self._explanations = races.explanations
        self._rng = random.Random(f"{seed}/{name}")
        self._count = 0

    async def run(self, should_continue: Callable[[], bool]) -> None:
        steps = (self._create, self._remove, self._rename, self._use, self._use, self._bystander)
        while should_continue():
            await self._checked(self._rng.choice(steps)())
            await trio.sleep(self._rng.expovariate(RATE))

    async def _checked(
        self, call: Awaitable[Any], expected: frozenset[int] = EXPECTED_ERRNOS
    ) -> None:
        try:
            await call
        except CfsError as error:
            if not isinstance(error, FsError):
                self._explanations.check_error(error, "a race")
            elif error.errno not in expected:
                self._explanations.needs_expiry(f"a race: {error!r}")

    async def _pause(self) -> None:
        await trio.sleep(self._rng.choice(PAUSES_S))

    async def _write(self, name: bytes, data: bytes) -> int:
        fh, attr = await self.files.create_file(self.directory, name, 0o644, os.O_RDWR)
        await self._with_handle(fh, attr.ino, data)
        return attr.ino

    async def _with_handle(self, fh: int, ino: int, data: bytes) -> None:
        async def use() -> None:
            await self.files.write(fh, 0, data)
            await self._pause()
            await self.files.setattr(ino, mode=0o600)
            await self.files.read(fh, 0, 10)
            await self.files.flush(fh)

        try:
            await self._checked(use(), frozenset({errno.ENOSPC, errno.EDQUOT}))
        finally:
            await self.files.release(fh)

    async def _create(self) -> None:
        await self._write(self._rng.choice(NAMES), b"created")

    async def _remove(self) -> None:
        await self.files.unlink(self.directory, self._rng.choice(NAMES))

    async def _rename(self) -> None:
        old, new = self._rng.sample(NAMES, 2)
        await self.files.rename(self.directory, old, self.directory, new)

    async def _use(self) -> None:
        """Access a file by inode number, in most cases after unlinking it, to provoke races."""
        files, name = self.files, self._rng.choice(NAMES)
        if self._rng.random() < 0.5:
            ino = await self._write(name, b"short-lived")
        else:
            ino = (await files.lookup(self.directory, name)).ino
        if self._rng.random() < 0.7:
            with contextlib.suppress(FsError):
                await files.unlink(self.directory, name)
        await self._pause()
        match self._rng.randrange(6):
            case 0:
                await files.setattr(ino, size=0)
            case 1:
                await files.setxattr(ino, b"user.race", b"1")
            case 2:
                await files.link(ino, self.directory, self._rng.choice(NAMES))
            case _:
                flags = os.O_RDWR | self._rng.choice((0, os.O_TRUNC))
                await self._with_handle(await files.open(ino, flags), ino, b"again")

    async def _bystander(self) -> None:
        self._count += 1
        name = b"%s.%d" % (self.name.encode(), self._count)
        fh, _ = await self.files.create_file(self.directory, name, stat.S_IRWXU, os.O_WRONLY)
        try:
            await self.files.write(fh, 0, name)
            await self.files.flush(fh)
        finally:
            await self.files.release(fh)
        self.written[self.directory, name] = name
