"""Tests that another client's leases are recalled in batches during a directory traversal."""

from __future__ import annotations

import os

import pytest
import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

FILES = 400


async def create_files(files: Files) -> int:
    """Create a test directory full of ten-byte files, and return its inode."""
    top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
    for number in range(FILES):
        ino = (await files.mknod(top, b"n%03d" % number, 0o600)).ino
        handle = await files.open(ino, os.O_WRONLY)
        await files.write(handle, 0, b"0123456789")
        await files.release(handle)
    await files.sync()
    await trio.sleep(3)
    return top


async def names_in(files: Files, directory: int) -> list[bytes]:
    """List a directory without attributes, as the kernel does for most of a large directory."""
    handle, cookie, names = await files.opendir(directory), 0, []
    while page := await files.readdir(handle, cookie, plain=True):
        names += [entry.name for entry in page]
        cookie = page[-1].cookie
    return names


async def traverse(files: Files, directory: int, action: str) -> None:
    """Apply one kind of operation to each file of a directory in turn."""
    for name in await names_in(files, directory):
        ino = (await files.lookup(directory, name)).ino
        if action == "remove":
            await files.unlink(directory, name)
        elif action == "mode":
            await files.setattr(ino, mode=0o640)
        else:
            handle = await files.open(ino, os.O_RDWR)
            assert await files.read(handle, 0, 10) == b"0123456789"
            if action == "append":
                await files.write(handle, 10, b"more")
            await files.release(handle)


@pytest.mark.parametrize("action", ["read", "mode", "append", "remove"])
def test_leases_of_other_clients_are_recalled_in_batches(action: str) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = await create_files(a)
        for files, other_name, step in ((b, "a", action), (a, "b", "remove")):
            before = len(world.log)
            await traverse(files, top, step)
            await files.sync()
            recalled = [name for method, name, _ in world.log[before:] if method == "client.recall"]
            assert recalled.count(other_name) < FILES // 10
            await trio.sleep(5)
        assert await names_in(b, top) == []

    run(scenario, seeds=1)


def test_speculative_recalls_do_not_wait_for_an_unresponsive_client() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = await create_files(a)
        names = await names_in(b, top)
        held = {n for number, n in enumerate(names) if number % 8 == 7}
        inos = [(await a.lookup(top, name)).ino for name in sorted(held)]
        await a.close()
        writer = await world.client("writer", delegate=False)  # takes no lease ahead
        for ino in inos:
            await writer.write(await writer.open(ino, os.O_WRONLY), 10, b"more")
        world.hold_recall = trio.Event()
        began = trio.current_time()
        for name in names:
            if name not in held:
                await b.setattr((await b.lookup(top, name)).ino, mode=0o640)
        assert trio.current_time() - began < 10
        assert world.calls("client.recall", "writer")
        world.hold_recall.set()
        await writer.sync()
        for name in held:
            assert (await b.lookup(top, name)).size == 14

    run(scenario, seeds=1)
