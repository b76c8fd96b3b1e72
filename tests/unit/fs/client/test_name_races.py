"""Tests clients that race to create, change, open and remove a few names, with random delays.

An open file must survive, and a cache must agree with the shard once all is quiet.
"""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.meta import read
from cfs.fs.client.files import Files
from tests.unit.fs.client.test_stalls import no_journals  # noqa: F401 - a fixture
from tests.unit.fs.client.world import World, reclaim_at_once, run
from tests.unit.seeds import seeds

NAMES = (b"f", b"g")
RACED = {errno.ENOENT, errno.EEXIST}
ROUNDS, STEPS = 12, 5


class Program:
    """A process that uses one client, and pauses between a lookup and its use like a kernel."""

    def __init__(
        self, world: World, files: Files, directory: int, rng: random.Random, delay: Callable
    ) -> None:
        self.world, self.files, self.directory = world, files, directory
        self.rng, self.delay = rng, delay

    async def work(self) -> None:
        common = (self.write, self.unlink)
        others = (self.rename, self.link, self.chmod, self.read, self.list)
        for step in self.rng.choices((*common * 3, *others), k=STEPS):
            await trio.sleep(self.delay())
            try:
                await step(*self.rng.sample(NAMES, 2))
            except FsError as error:
                if error.errno not in RACED:
                    raise

    async def find(self, name: bytes) -> int:
        attr = await self.files.lookup(self.directory, name)
        await trio.sleep(self.delay())
        return attr.ino

    async def unlink(self, name: bytes, _other: bytes) -> None:
        await self.find(name)
        await self.files.unlink(self.directory, name)

    async def rename(self, name: bytes, other: bytes) -> None:
        await self.find(name)
        await self.files.rename(self.directory, name, self.directory, other)

    async def link(self, name: bytes, other: bytes) -> None:
        await self.files.link(await self.find(name), self.directory, other)

    async def read(self, name: bytes, _other: bytes) -> None:
        await self.files.read_file(f"/d/{name.decode()}")

    async def list(self, _name: bytes, _other: bytes) -> None:
        await self.files.list_directory("/d")

    async def chmod(self, name: bytes, _other: bytes) -> None:
        await self.files.setattr(await self.find(name), mode=self.rng.randrange(0o1000))

    async def write(self, name: bytes, _other: bytes) -> None:
        files = self.files
        try:
            try:
                ino = await self.find(name)
                handle = await files.open(ino, os.O_WRONLY)
            except FsError:
                handle, attr = await files.create_file(self.directory, name, 0o644, os.O_WRONLY)
                ino = attr.ino
            await trio.sleep(self.delay())
            await files.write(handle, self.rng.randrange(100), b"x")
            await trio.sleep(self.delay())
            if not files.client.inodes[ino].local_only:
                read.attr(self.world.shared.state, ino)
        except FsError as error:
            raise AssertionError(f"{name!r} was lost while it was open") from error
        await files.release(handle)


def assert_coherent(world: World, files: Files, directory: int) -> None:
    state, cache = world.shared.state, files.client.cache
    for name in NAMES:
        entry = read.lookup(state, directory, name)
        if (cached := cache.name(directory, name)) is not None:
            assert cached.ino == (entry.ino if entry else 0)
    for ino in list(cache.inodes):
        if (attr := cache.attr(ino)) is not None and attr.nlink:
            stored = read.attr(state, ino)
            assert (attr.nlink, attr.mode, attr.size) == (stored.nlink, stored.mode, stored.size)


@pytest.mark.parametrize("seed", seeds(40))
def test_open_files_survive_and_caches_agree(seed: int, monkeypatch) -> None:
    reclaim_at_once(monkeypatch)
    rng = random.Random(seed)

    def delay(*_: object) -> float:
        return rng.choice((0, 0, 0.001, 0.005, 0.03)) * rng.random()

    async def scenario(world: World) -> None:
        world.map = replace(world.map, level=levels.newest())
        clients = [await world.client(name) for name in "abc"[: 2 + seed % 2]]
        directory = (await clients[0].mkdir(1, b"d", 0o755)).ino
        await trio.sleep(10)  # the reaper waits after a start
        world.call_delay = world.reply_delay = delay
        for _ in range(ROUNDS):
            async with trio.open_nursery() as nursery:
                for files in clients * 2:
                    nursery.start_soon(Program(world, files, directory, rng, delay).work)
                await trio.sleep(rng.random() / 5)
                if seed % 3 == 1 and rng.random() < 0.5:
                    world.lose.append(lambda *_: True)
                    world.lead(3 - world.shared.leader)
            for files in clients:
                await files.sync()
            for files in clients:
                assert_coherent(world, files, directory)

    run(scenario, seeds=1)


def delay_replies_to_creates(world: World) -> None:
    world.reply_delay = lambda method, request: float(
        method == "meta.mutate" and isinstance(request.ops[0], meta.Create)
    )


def test_a_late_reply_is_not_cached_under_a_younger_lease() -> None:
    async def scenario(world: World) -> None:
        a, b = [await world.client(name, delegate=False) for name in "ab"]
        directory = (await b.mkdir(1, b"d", 0o755)).ino
        await a.getattr(1)
        delay_replies_to_creates(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.symlink, directory, b"f", b"target")
            await trio.sleep(0.1)
            await b.unlink(directory, b"f")
            with pytest.raises(FsError):
                await a.lookup(directory, b"g")
        assert_coherent(world, a, directory)

    run(scenario)


def test_a_create_whose_reply_follows_that_of_its_removal_keeps_its_file(monkeypatch) -> None:
    reclaim_at_once(monkeypatch)

    async def scenario(world: World) -> None:
        files = await world.client("a", delegate=False)
        await files.getattr(1)
        delay_replies_to_creates(world)

        async def remove() -> None:
            await trio.sleep(0.1)
            await files.unlink(1, b"f")

        world.nursery.start_soon(remove)
        _, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await trio.sleep(1)
        assert read.attr(world.shared.state, attr.ino)

    run(scenario)


def test_a_late_reply_to_a_create_does_not_undo_the_writes_of_another_task() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a", delegate=False)
        await files.getattr(1)
        delay_replies_to_creates(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(files.mknod, 1, b"f", 0o644)
            await trio.sleep(0.1)
            handle = await files.open((await files.lookup(1, b"f")).ino, os.O_RDWR | os.O_APPEND)
            await files.write(handle, 0, b"first")
            await files.fsync(handle)
        await files.write(handle, 0, b"second")
        assert await files.read(handle, 0, 100) == b"firstsecond"

    run(scenario)


def test_a_late_second_grant_does_not_discard_dirty_data() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a", delegate=False)
        handle, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        with files.client.fences.request() as token:
            await files.write(handle, 0, b"first")
            await files.fsync(handle)
            await files.write(handle, 5, b"second")
            files.client.ownership.granted(files.handle(handle).file, attr, token)
        await files.fsync(handle)
        assert await files.read(handle, 0, 100) == b"firstsecond"

    run(scenario)


def test_a_change_that_loses_its_lease_while_it_waits_recalls_the_next_holder() -> None:
    async def scenario(world: World) -> None:
        a, b, silent = [await world.client(name, delegate=False) for name in "abc"]
        directory = (await a.mkdir(1, b"d", 0o755)).ino
        await a.write_file("/d/f", b"first")
        await a.sync()
        ino = (await a.lookup(directory, b"f")).ino
        await silent.getattr(directory)
        world.cut.add("c")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.unlink, directory, b"f")
            await trio.sleep(0.1)
            await b.write(await b.open(ino, os.O_WRONLY), 0, b"second")
        assert (await b.getattr(ino)).nlink == 0

    run(scenario)
