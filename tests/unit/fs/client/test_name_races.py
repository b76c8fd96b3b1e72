"""Tests clients that race for a few names, with random delays, cache sizes and leader changes.

An open file must survive, no append or locked update may be lost, and once all is quiet, every
cache must agree with the shard.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import stat
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest
import trio

from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.client.ranges import KEEP_SIZE, PUNCH_HOLE
from tests.unit.fs.client.world import World, reclaim_at_once, run
from tests.unit.seeds import seeds

NAMES = (b"f", b"g", b"h")
RACED = ["ENOENT", "EEXIST", "EISDIR", "ENOTDIR", "ENOTEMPTY", "EINVAL", "EPERM", "ENODATA"]
"""The errors that another program's change can cause."""
STEPS = (
    *("write", "unnamed", "append", "count", "mknod", "mkdir", "unlink", "rmdir", "rename"),
    *("link", "chmod", "truncate", "setxattr", "getxattr", "read", "listing"),
)
ROUNDS, STEPS_PER_ROUND = 9, 5


@dataclass
class Race:
    """The state that the programs of one run share."""

    world: World
    rng: random.Random
    slowest_s: float
    directories: list[int] = field(default_factory=list)
    nested: list[int] = field(default_factory=list)
    """Directories that the programs made. A kernel uses them after their move or removal."""
    appended: list[bytes] = field(default_factory=list)
    counted: int = 0

    def delay(self, *_: object) -> float:
        return self.rng.choice((0, 0, 0, 0.001, 0.005, self.slowest_s)) * self.rng.random()

    def place(self) -> tuple[int, bytes]:
        is_nested = self.nested and self.rng.random() < 0.4
        parents = self.nested[-3:] if is_nested else self.directories
        return self.rng.choice(parents), self.rng.choice(NAMES)


class Program:
    """A process that uses one client, and pauses between a lookup and its use like a kernel."""

    def __init__(self, race: Race, files: Files) -> None:
        self.race, self.files, self.rng = race, files, race.rng

    async def work(self, weights: list[int]) -> None:
        for step in self.rng.choices(STEPS, weights, k=STEPS_PER_ROUND):
            await trio.sleep(self.race.delay())
            try:
                await getattr(self, step)()
            except FsError as error:
                if errno.errorcode[error.errno] not in RACED:
                    raise

    async def find(self) -> int:
        attr = await self.files.lookup(*self.race.place())
        await trio.sleep(self.race.delay())
        return attr.ino

    @contextlib.asynccontextmanager
    async def opened(self, directory: int, name: bytes, flags: int = 0) -> AsyncIterator[int]:
        """Open or create a file, whose use must then succeed."""
        files = self.files
        handle, attr = await files.create_file(directory, name, 0o644, os.O_RDWR | flags)
        try:
            await trio.sleep(self.race.delay())
            yield handle
            await trio.sleep(self.race.delay())
            if not files.client.inodes[attr.ino].local_only:
                read.attr(self.race.world.shared.state, attr.ino)
        except FsError as error:
            raise AssertionError(f"inode {attr.ino} failed while it was open") from error
        await files.release(handle)

    async def write(self) -> None:
        data = self.rng.randbytes(self.rng.choice((3, 3, 70_000)))
        async with self.opened(*self.race.place()) as handle:
            await self.files.write(handle, self.rng.randrange(100), data)
            if self.rng.random() < 0.2:
                await self.files.fallocate(handle, PUNCH_HOLE | KEEP_SIZE, 0, 50)

    async def unnamed(self) -> None:
        directory, name = self.race.place()
        handle, attr = await self.files.create_unnamed(directory, 0o644, os.O_RDWR)
        try:
            await self.files.write(handle, 0, b"unnamed")
            await self.files.link(attr.ino, directory, name)
        finally:
            await self.files.release(handle)

    async def append(self) -> None:
        line = b"%d" % len(self.race.appended)
        self.race.appended.append(line)
        async with self.opened(ROOT_INO, b"log", os.O_APPEND) as handle:
            await self.files.write(handle, 0, line + b"\n")

    async def count(self) -> None:
        files, owner = self.files, id(self)
        async with self.opened(ROOT_INO, b"counter") as handle:
            ino = files.handle(handle).file.ino
            await files.setlk(ino, owner, 0, OFFSET_MAX, LockKind.WRITE, 1, wait=True, fh=handle)
            assert int.from_bytes(await files.read(handle, 0, 4)) == self.race.counted
            self.race.counted += 1
            await files.write(handle, 0, self.race.counted.to_bytes(4))
            await files.flush(handle, owner)

    async def mknod(self) -> None:
        await self.files.mknod(*self.race.place(), 0o644)

    async def mkdir(self) -> None:
        attr = await self.files.mkdir(*self.race.place(), 0o755)
        self.race.nested.append(attr.ino)
        if self.rng.random() < 0.2:
            await self.files.mknod(attr.ino, b"inner", 0o644)

    async def unlink(self) -> None:
        await self.files.unlink(*self.race.place())

    async def rmdir(self) -> None:
        await self.files.rmdir(*self.race.place())

    async def rename(self) -> None:
        flags = self.rng.choice((0, 0, 1, 2))
        await self.files.rename(*self.race.place(), *self.race.place(), flags)

    async def link(self) -> None:
        await self.files.link(await self.find(), *self.race.place())

    async def chmod(self) -> None:
        await self.files.setattr(await self.find(), mode=self.rng.randrange(0o1000))

    async def truncate(self) -> None:
        await self.files.setattr(await self.find(), size=self.rng.randrange(100))

    async def setxattr(self) -> None:
        await self.files.setxattr(await self.find(), b"user.a", self.rng.randbytes(2))

    async def getxattr(self) -> None:
        await self.files.getxattr(await self.find(), b"user.a")

    async def read(self) -> None:
        handle = await self.files.open(await self.find(), os.O_RDONLY)
        try:
            await self.files.read(handle, 0, 200)
        finally:
            await self.files.release(handle)

    async def listing(self) -> None:
        await self.files.list_directory("/d")


async def picture(files: Files, directory: str = "") -> dict[str, object]:
    """Return all that a client sees of a tree."""
    seen: dict[str, object] = {}
    for entry in await files.list_directory(directory or "/"):
        path = f"{directory}/{entry.name.decode()}"
        attr = await files.walk(path)
        xattrs = {
            name: await files.getxattr(attr.ino, name) for name in await files.listxattr(attr.ino)
        }
        contents = await (
            picture(files, path) if stat.S_ISDIR(attr.mode) else files.read_file(path)
        )
        seen[path] = attr.ino, attr.mode, attr.nlink, attr.size, attr.mtime_ns, xattrs, contents
    return seen


def assert_cache_is_current(race: Race, files: Files) -> None:
    state, cache = race.world.shared.state, files.client.cache
    for directory in race.directories:
        for name in NAMES:
            entry = read.lookup(state, directory, name)
            if (cached := cache.lookup(directory, name)) is not None:
                assert cached.ino == (entry.ino if entry else 0)
    for ino in list(cache.inodes):
        if (attr := cache.attr(ino)) is not None and attr.nlink:
            stored = read.attr(state, ino)
            assert (attr.nlink, attr.mode, attr.size) == (stored.nlink, stored.mode, stored.size)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(60))
def test_nothing_is_lost_and_caches_agree(seed: int, monkeypatch) -> None:
    rng = random.Random(seed)
    if rng.random() < 0.5:
        reclaim_at_once(monkeypatch)
    weights = [2, *(rng.choice((0, 1, 1, 4)) for _ in STEPS[1:])]
    limits = rng.choice(({}, {}, {"inodes": 8, "entries": 16, "writable": 8}))

    async def scenario(world: World) -> None:
        race, onlooker = Race(world, rng, rng.choice((0.01, 0.03, 0.2))), await world.client("z")
        clients = [
            await world.client(name, delegate=rng.random() < 0.8, **limits)
            for name in "abc"[: 2 + seed % 2]
        ]
        for name in (b"d", b"e")[: rng.choice((1, 2))]:
            race.directories.append((await clients[0].mkdir(ROOT_INO, name, 0o755)).ino)
        await trio.sleep(10)  # the reaper waits after a start
        for number in range(ROUNDS):
            world.call_delay = world.reply_delay = race.delay
            async with trio.open_nursery() as nursery:
                for files in clients * rng.choice((2, 3)):
                    nursery.start_soon(Program(race, files).work, weights)
                await trio.sleep(rng.random() / 5)
                if seed % 3 == 1 and rng.random() < 0.5:
                    world.lose.append(lambda *_: True)
                    world.lead(3 - world.shared.leader)
            world.call_delay = world.reply_delay = None
            for files in clients:
                await files.sync()
            for files in clients:
                assert_cache_is_current(race, files)
            if number % 3 == 2:
                pictures = [await picture(files) for files in (*clients, onlooker)]
                for seen in pictures[:-1]:
                    assert seen == pictures[-1]
        if race.appended:
            assert sorted((await onlooker.read_file("/log")).split()) == sorted(race.appended)

    run(scenario, seeds=1)
