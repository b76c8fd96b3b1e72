"""Tests for batched WRITE lease requests during tree traversals."""

from __future__ import annotations

import os
import stat
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api.meta import Acquire, Mutate, Release, ResumeLeases, SuspendLeases
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.client.leases import entry_leases
from cfs.fs.client.leases.backoff import start_backoff
from tests.unit.fs.client.world import World, run

DIRECTORIES = 120


async def make_tree(files: Files) -> int:
    """Create directories that each hold three files and a subdirectory with one file."""
    await files.getattr(ROOT_INO)
    top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
    for number in range(DIRECTORIES):
        inner = (await files.mkdir(top, b"d%d" % number, 0o755)).ino
        for name in (b"x", b"y", b"z"):
            await files.mknod(inner, name, 0o600)
        deepest = (await files.mkdir(inner, b"in", 0o755)).ino
        await files.mknod(deepest, b"x", 0o600)
    await files.sync()
    return top


async def traverse(files: Files, directory: int, pattern: str, pause_s: float = 0) -> int:
    """Emulate `rm -r` or `chmod -R` on a directory; return the number of entries."""
    seen = 0
    handle = await files.opendir(directory)
    for entry in await files.readdir(handle, 0):
        seen += 1
        if pause_s:
            await trio.sleep(pause_s)
        if pattern == "mode":
            await files.setattr(entry.ino, mode=0o700)
        if entry.kind == stat.S_IFDIR:
            seen += await traverse(files, entry.ino, pattern, pause_s)
        if pattern == "remove" and entry.kind == stat.S_IFDIR:
            await files.rmdir(directory, entry.name)
        elif pattern == "remove":
            await files.unlink(directory, entry.name)
    await files.releasedir(handle)
    return seen


@pytest.mark.parametrize("pattern", ["remove", "mode"])
def test_tree_traversal_batches_directory_leases(pattern: str) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = await make_tree(a)
        fh = await a.open((await a.walk("/top/d7/in/x")).ino, os.O_RDWR)
        before = world.calls("meta.mutate", "b")
        assert await traverse(b, top, pattern) == 6 * DIRECTORIES
        await b.sync()
        assert world.calls("meta.mutate", "b") - before < DIRECTORIES
        await a.write(fh, 0, b"still")
        assert await a.read(fh, 0, 10) == b"still"
        left = await a.list_directory("/top")
        if pattern == "remove":
            assert left == []
        else:
            paths = ("/top/d0", "/top/d99/in", "/top/d119/in/x")
            assert {(await a.walk(path)).mode & 0o777 for path in paths} == {0o700}

    run(scenario, seeds=1)


def test_directory_with_a_parent_in_another_shard_is_delegated(monkeypatch: Any) -> None:
    """Test that a client gets an exclusive lease on a directory whose parent is in another shard.

    Top-level directories are in other shards, so their leases cannot be batched.
    """
    monkeypatch.setattr(entry_leases, "shard_of", lambda ino: ino == ROOT_INO)

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        await a.sync()
        await b.list_directory("/")
        before = world.calls("meta.mutate", "b")
        for number in range(100):
            await b.mknod(top, b"n%d" % number, 0o600)
        await b.sync()
        assert world.calls("meta.mutate", "b") - before < 10

    run(scenario)


@pytest.mark.parametrize("by", ["name", "ino"])
def test_leases_are_batched_in_removal_order(by: str) -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a", writable=200, delegated=200)
        await files.getattr(ROOT_INO)
        top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
        for number in range(1000):
            await files.mknod(top, b"n%d" % number, 0o600)
        await files.sync()
        handle, page = await files.opendir(top), []
        listed: list[Any] = []
        while page := await files.readdir(handle, listed[-1].cookie if listed else 0):
            listed += page
        before = world.calls("meta.mutate")
        for entry in sorted(listed, key=lambda e: e.ino) if by == "ino" else listed:
            await files.unlink(top, entry.name)
        await files.sync()
        assert world.calls("meta.mutate") - before < 60

    run(scenario, seeds=1)


@pytest.mark.parametrize("pattern", ["mode", "replace"])
def test_sequential_file_changes_batch_their_leases(pattern: str) -> None:
    """Test that changing a directory's files one by one acquires their leases in batches.

    Emulates `chmod -R`, and tools that rename over files (`sed -i`, compilers, rsync).
    """

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        for number in range(300):
            await a.mknod(top, b"n%03d" % number, 0o600)
        await a.sync()
        handle, listed = await b.opendir(top), []
        while page := await b.readdir(handle, listed[-1].cookie if listed else 0):
            listed += page
        before = world.calls("meta.mutate", "b")
        for entry in listed:
            if pattern == "mode":
                await b.setattr(entry.ino, mode=0o640)
            else:
                await b.mknod(top, b"new", 0o640)
                await b.rename(top, b"new", top, entry.name)
        assert world.calls("meta.mutate", "b") - before < 60
        assert {e.attr.mode & 0o777 for e in await a.readdir(await a.opendir(top), 0)} == {0o640}

    run(scenario, seeds=1)


@pytest.mark.acceptance
@pytest.mark.parametrize("pattern", ["page by page", "when all are listed", "by inode"])
def test_leases_are_batched_in_a_directory_too_large_for_the_cache(pattern: str) -> None:
    """Emulates the removal orders of `os.scandir`, `shutil.rmtree` and `rm -r`.

    Mispredicted batches of 256 leases would slow a million-entry directory to 20 removals a second.
    """

    async def scenario(world: World) -> None:
        files = await world.client(
            "a", writable=600, delegated=600, entries=3000, entries_unfolded=100, queue_ops=8
        )
        await files.getattr(ROOT_INO)
        top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
        for number in range(6000):
            await files.mknod(top, b"n%d" % number, 0o600)
        await files.sync()
        before = world.calls("meta.mutate")

        listed: list[Any] = []

        async def remove(page: list[Any]) -> None:
            for entry in page:
                await files.lookup(top, entry.name)  # as a kernel does
                await files.unlink(top, entry.name)
            listed.clear()

        handle, cookie = await files.opendir(top), 0
        while page := await files.readdir(handle, cookie, 500):
            cookie = page[-1].cookie
            listed += page
            if pattern == "page by page":
                await remove(listed)
            elif pattern == "by inode" and len(listed) >= 1500:
                await remove(sorted(listed, key=lambda e: e.ino))
        await remove(listed)
        await files.rmdir(ROOT_INO, b"top")
        leases = [
            op
            for _, _, request in world.log
            if isinstance(request, Mutate)
            for op in request.ops
            if type(op).__name__ == "Acquire"
        ]
        assert len(leases) < 6000 / 10  # from 270 to 500 by inode, depending on the names
        assert sum(1 + len(op.more) for op in leases) < 2 * 6000
        assert world.calls("meta.mutate") - before < 1500

    run(scenario, seeds=1)


def test_lease_batches_grow_on_files_of_another_client() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        for i in range(200):
            await a.write_file(f"/d/{i}", b"%d" % i)
        await a.sync()
        await trio.sleep(1)
        fh = await a.open((await a.walk("/d/150")).ino, os.O_RDONLY)
        listed = await b.list_directory("/d")
        start_backoff(a.client.inodes[d], a.client.limits)  # or a takes the delegation at once
        before = world.calls("meta.mutate", "b")
        for entry in listed:
            await b.unlink(d, entry.name)
        await b.sync()
        assert world.calls("meta.mutate", "b") - before < 30
        assert read.listing(world.shared.state, d, 0, 10)[0] == ()
        assert await a.read(fh, 0, 10) == b"150"
        await b.write_file("/d/new", b"x")
        assert await a.read_file("/d/new") == b"x"

    run(scenario)


def test_batched_lease_allows_writes() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)
        d = (await a.mkdir(1, b"d", 0o755)).ino
        for i in range(40):
            await a.write_file(f"/d/{i}", b"0123456789")
        await a.sync()
        await b.list_directory("/d")
        await trio.sleep(1)
        for i in range(20):
            await b.unlink(d, b"%d" % i)
        for i in range(20, 40):
            fh = await b.open((await b.walk(f"/d/{i}")).ino, os.O_WRONLY | os.O_APPEND)
            await b.write(fh, 0, b"!")
            await b.release(fh)
        for i in range(20, 40):
            assert await a.read_file(f"/d/{i}") == b"0123456789!"

    run(scenario)


async def idle_tree(world: World) -> tuple[Files, int]:
    """Return a client whose leases on a new tree, and on a file beside it, have become idle."""
    files = await world.client("a")
    top = await make_tree(files)
    await files.write_file("/beside", b"")
    await trio.sleep(5)
    world.log.clear()
    return files, top


def awaited_operations(world: World) -> list[Any]:
    requests = [r for _, _, r in world.log if isinstance(r, Mutate) and not r.chained]
    ops = (op for request in requests for op in request.ops)
    return [op for op in ops if not isinstance(op, Release | SuspendLeases)]


@pytest.mark.parametrize("pause_s", [0, 0.005])
@pytest.mark.parametrize("level", [levels.WRITE_GRACE, levels.newest()])
def test_the_removal_of_an_idle_tree_waits_for_three_requests(pause_s: float, level: int) -> None:
    async def scenario(world: World) -> None:
        files, top = await idle_tree(world)
        assert await traverse(files, top, "remove", pause_s) == 6 * DIRECTORIES
        await files.sync()
        requests = [r for _, _, r in world.log if isinstance(r, Mutate) and not r.chained]
        awaited = set(awaited_operations(world))
        assert sum(not awaited.isdisjoint(request.ops) for request in requests) == 3
        assert read.listing(world.shared.state, top, 0, 10)[0] == ()
        assert not files.client.inodes[(await files.walk("/beside")).ino].writable

    run(scenario, seeds=1, level=level)


def test_an_unused_idle_lease_is_taken_back_only_once() -> None:
    async def scenario(world: World) -> None:
        files, top = await idle_tree(world)
        listed = await files.readdir(await files.opendir(top), 0)
        spared = (await files.lookup(listed[0].ino, b"x")).ino
        for entry in listed[-3:]:
            await files.opendir(top)
            await traverse(files, entry.ino, "remove")
            await trio.sleep(5)
        ops = awaited_operations(world)
        batches = [op.more for op in ops if isinstance(op, Acquire)]
        batches += [op.inos for op in ops if isinstance(op, ResumeLeases)]
        assert sum(spared in batch for batch in batches) == 1

    run(scenario, seeds=1)
