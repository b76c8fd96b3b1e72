"""Tests for prefetching directory listings during a traversal."""

from __future__ import annotations

import stat

import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

DIRECTORIES = 200


async def make_tree(files: Files) -> list[int]:
    top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
    directories: list[int] = []
    for number in range(DIRECTORIES):
        directories.append((await files.mkdir(top, b"d%d" % number, 0o755)).ino)
        for name in (b"x", b"y"):
            await files.mknod(directories[-1], name, 0o600)
    await files.sync()
    return directories


async def find(files: Files, path: str) -> int:
    count = 0
    for entry in await files.list_directory(path):
        count += 1
        if entry.kind == stat.S_IFDIR:
            count += await find(files, f"{path}/{entry.name.decode()}")
    return count


def test_directories_are_prefetched_during_a_traversal() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await make_tree(a)
        world.call_delay = lambda _method, _request: 0.01
        before = trio.current_time()
        assert await find(b, "/top") == 3 * DIRECTORIES
        assert trio.current_time() - before < 0.01 * DIRECTORIES / 3
        assert world.calls("meta.readdir", "b") <= DIRECTORIES + 20
        await a.write_file("/top/d3/new", b"x")
        assert await find(b, "/top") == 3 * DIRECTORIES + 1

    run(scenario, seeds=1)


def test_speculative_listing_recalls_no_leases() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        directories = await make_tree(a)
        files = {directory: (await a.lookup(directory, b"x")).ino for directory in directories}
        first = (await b.list_directory("/top"))[0]
        await b.list_directory("/top/" + first.name.decode())
        await trio.sleep(1)
        recalls = [request for method, _, request in world.log if method == "client.recall"]
        recalled = {held.ino for recall in recalls for held in recall.leases}
        assert [d for d, ino in files.items() if ino in recalled] == [first.ino]

    run(scenario, seeds=1)
