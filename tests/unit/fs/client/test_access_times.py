"""Tests for atime updates and their propagation to other clients."""

from __future__ import annotations

import os

import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.access_times import SEND_INTERVAL_S
from tests.unit.fs.client.world import World, run


async def create_file(files: Files, name: bytes = b"f") -> int:
    fh, attr = await files.create_file(ROOT_INO, name, 0o666, os.O_RDWR)
    await files.write(fh, 0, b"text")
    await files.release(fh)
    return attr.ino


async def atime(files: Files, ino: int) -> int:
    return (await files.getattr(ino)).atime_ns


def test_atime_reaches_other_clients_after_a_delay() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = await create_file(a)
        before = await atime(a, ino)
        await trio.sleep(1)
        assert await b.read_file("/f") == b"text"
        read = await atime(b, ino)
        assert read > before, "the reader sees the new atime immediately"
        await trio.sleep(1)
        await b.read_file("/f")
        assert await atime(b, ino) == read, "the atime is updated only once after a change"
        await trio.sleep(SEND_INTERVAL_S + 1)
        other = await world.client("c")
        seen = await other.getattr(ino)
        assert seen.atime_ns == read
        assert seen.ctime_ns < read
        calls = world.calls("meta.accessed", "b")
        await trio.sleep(2 * SEND_INTERVAL_S)
        assert world.calls("meta.accessed", "b") == calls, "each atime is sent once"

    run(scenario)


def test_pending_atimes_are_sent_on_close() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        inos = [await create_file(a, b"%d" % number) for number in range(600)]
        await trio.sleep(1)
        for number in range(600):
            await a.read_file(f"/{number}")
        read = [await atime(a, ino) for ino in inos]
        await a.close()
        b = await world.client("b")
        assert [await atime(b, ino) for ino in inos] == read

    run(scenario)


def test_explicit_atime_overrides_a_pending_update() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = await create_file(a)
        for setter in (a, b):
            await trio.sleep(1)
            await a.read_file("/f")
            await setter.setattr(ino, atime_ns=5, mtime_ns=1 << 62)
            await trio.sleep(SEND_INTERVAL_S + 1)
            for files in (a, b):
                assert await atime(files, ino) == 5

    run(scenario)


def test_noatime_sends_no_updates() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = await create_file(a)
        before = await atime(a, ino)
        b.client.access_times.enabled = False
        await trio.sleep(1)
        await b.read_file("/f")
        await trio.sleep(SEND_INTERVAL_S + 1)
        assert await atime(b, ino) == before
        assert not world.calls("meta.accessed", "b")

    run(scenario)
