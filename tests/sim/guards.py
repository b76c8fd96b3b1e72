"""Updates of counters that are guarded by lock files and by locks.

Each update is a program of its own: it takes the lock, reads the counter, writes the next value and
releases the lock. The counters are in another directory than the locks. Two updates that the
cluster has stored must never have read the same value, whatever happens to their clients.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import stat
import sys
from collections.abc import AsyncIterator, Callable
from typing import Any

import trio

from cfs.core import levels
from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.core.errors import CfsError
from tests.sim.explanations import Explanations

ROOT = 1
KINDS = ("create", "mkdir", "rename", "flock", "posix")
WIDTH = 8
EXPOSED_S = 2.0
PAUSE_S, REFUSED_S = 0.1, 0.6


class Guards:
    """The counters of one simulation, and the updates that are known to be stored."""

    def __init__(self, explanations: Explanations, trace: Any) -> None:
        self.explanations, self.counts = explanations, trace.counts
        self.directories: dict[str, int] = {}
        self.tokens: dict[str, int] = {}
        self.counters: dict[str, int] = {}
        self.stored: list[tuple[str, int, str]] = []
        """The kind of lock, the value that was read, and the client."""
        self.programs = itertools.count(1)
        self._exposed = trio.Event()
        self._exposed_client = ""

    def expose(self, client: str) -> None:
        """Note that a stall of a client would now separate an update's read from its write."""
        if not self._exposed.is_set():
            self._exposed_client = client
            self._exposed.set()

    async def exposed_client(self) -> str | None:
        """Wait briefly for `expose`, and return its client."""
        if self._exposed.is_set():
            self._exposed = trio.Event()
        with trio.move_on_after(EXPOSED_S):
            await self._exposed.wait()
            return self._exposed_client
        return None

    async def prepare(self, files: Any, kinds: tuple[str, ...]) -> None:
        """Create a counter and a directory for the lock of each kind."""
        data = (await files.mkdir(ROOT, b"counters", 0o755)).ino
        for kind in kinds:
            directory = (await files.mkdir(ROOT, f"guard-{kind}".encode(), 0o755)).ino
            self.directories[kind] = directory
            self.tokens[kind] = (await files.mknod(directory, b"token", stat.S_IFREG | 0o644)).ino
            self.counters[kind] = (await files.mknod(data, kind.encode(), stat.S_IFREG | 0o644)).ino

    def violations(self) -> list[str]:
        """Describe the values that two stored updates have read."""
        ordered = sorted(self.stored)
        return [
            f"{one[2]} and {other[2]} both held the {one[0]} lock, and read {one[1]}"
            for one, other in itertools.pairwise(ordered)
            if one[:2] == other[:2]
        ]


class Updater:
    """Runs one guarded update after another on a client."""

    def __init__(self, guards: Guards, files: Any, name: str, kind: str, seed: str) -> None:
        self._guards, self._files, self._name, self._kind = guards, files, name, kind
        self._rng = random.Random(f"{seed}/{name}/{kind}")
        self._unsynced: list[tuple[str, int, str]] = []
        # A client runs its own copy of the code in runs with two versions.
        self._program = sys.modules[type(files.client.programs).__module__].CURRENT

    async def run(self, should_continue: Callable[[], bool]) -> None:
        """Update the counter for a while; updates without fsync count if nothing was lost."""
        client = self._files.client
        while should_continue() and client.router.level() >= levels.WRITE_GRACE:
            self._program.set(next(self._guards.programs))
            try:
                async with self._lock():
                    await self._update()
            except CfsError as error:
                self._guards.counts["guarded updates refused"] += 1
                self._guards.explanations.check_error(error, f"{self._kind} update")
                await trio.sleep(REFUSED_S * self._rng.random())
            await trio.sleep(PAUSE_S * self._rng.random() / 4)
        with contextlib.suppress(CfsError):
            await client.commit(self._guards.counters[self._kind])
            if not client.ledger.count:
                self._guards.stored += self._unsynced

    async def _update(self) -> None:
        files = self._files
        fh = await files.open(self._guards.counters[self._kind], os.O_RDWR)
        try:
            value = int(await files.read(fh, 0, WIDTH) or 0)
            is_queued = files.client.queue.concerns(self._guards.directories[self._kind])
            if is_queued or self._kind in {"flock", "posix"}:
                self._guards.expose(self._name.partition(".")[0])
            await trio.sleep(PAUSE_S * self._rng.random())
            await files.write(fh, 0, b"%*d" % (WIDTH, value + 1))
            is_synced = self._rng.random() < 0.3
            if is_synced:
                await files.fsync(fh)
            updates = self._guards.stored if is_synced else self._unsynced
            updates.append((self._kind, value, self._name))
            self._guards.counts[f"updates under a {self._kind} lock"] += 1
        finally:
            await files.release(fh)

    @contextlib.asynccontextmanager
    async def _lock(self) -> AsyncIterator[None]:
        """Hold the lock during a block. Raises if it is taken."""
        files, kind = self._files, self._kind
        directory, token = self._guards.directories[kind], self._guards.tokens[kind]
        async with contextlib.AsyncExitStack() as held:
            if kind == "create":
                await files.mknod(directory, b"lock", stat.S_IFREG | 0o644)
                held.push_async_callback(files.unlink, directory, b"lock")
            elif kind == "mkdir":
                await files.mkdir(directory, b"lock", 0o755)
                held.push_async_callback(files.rmdir, directory, b"lock")
            elif kind == "rename":
                await files.rename(directory, b"token", directory, b"lock")
                held.push_async_callback(files.rename, directory, b"lock", directory, b"token")
            else:
                fh, owner = await files.open(token, os.O_RDWR), self._program.get()
                held.push_async_callback(files.release, fh)
                whole = 0, OFFSET_MAX, LockKind.WRITE
                await files.setlk(token, owner, *whole, 1, wait=False, flock=kind == "flock", fh=fh)
            yield
