"""Tests replies that overtake each other, and changes that wait while leases move."""

from __future__ import annotations

import os

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.meta import read
from tests.unit.fs.client.world import World, reclaim_at_once, run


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
        with pytest.raises(FsError):
            await a.lookup(directory, b"f")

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
        with files.client.replies.request() as token:
            await files.write(handle, 0, b"first")
            await files.fsync(handle)
            await files.write(handle, 5, b"second")
            files.client.ownership.granted(files.handle(handle).file, attr, token)
        await files.fsync(handle)
        assert await files.read(handle, 0, 100) == b"firstsecond"

    run(scenario)


def test_truncating_a_closed_file_during_its_removal_reports_no_loss(monkeypatch) -> None:
    reclaim_at_once(monkeypatch)

    async def scenario(world: World) -> None:
        files = await world.client("a", delegate=False)
        await files.getattr(1)  # or the create opens the session, and pins its file
        handle, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await files.write(handle, 0, b"unsynced")
        await files.release(handle)
        world.call_delay = lambda method, _: 0.1 * (method == "meta.mutate")
        world.nursery.start_soon(files.unlink, 1, b"f")
        await trio.sleep(0.05)
        with pytest.raises(FsError, match="does not exist"):
            await files.setattr(attr.ino, size=3)
        await files.sync()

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
