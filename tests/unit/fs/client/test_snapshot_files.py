"""Tests that files in snapshots are readable like live files and cannot be changed."""

from __future__ import annotations

import errno
import os

import pytest

from cfs.core.api.snapshots import Snapshot
from cfs.core.errors import FsError
from cfs.core.meta import commands
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run

TEXT = b"as it was " * 30_000


async def with_snapshot(world: World) -> tuple[Files, int, int]:
    """Snapshot a test file and then overwrite it.

    Return the client, the file's inode in the snapshot and its live inode.
    """
    a = await world.client("a")
    await a.make_directories("/d")
    live = await a.write_file("/d/f", TEXT)
    await a.sync()
    batch = commands.Batch(world.clock.time_ns(), (commands.TakeSnapshot(epoch=1),))
    await world.groups[1].propose(commands.encode_batch(batch))
    world.snapshots = (Snapshot(epoch=1, name="then", scope=1, path="/", created_ms=0),)
    await a.write_file("/d/f", b"new")
    return a, (await a.walk("/.snapshots/then/d/f")).ino, live.ino


def test_a_file_of_a_snapshot_is_opened_read_copied_and_closed() -> None:
    async def scenario(world: World) -> None:
        a, old, live = await with_snapshot(world)
        assert a.try_open(old, os.O_RDONLY) is None
        fh = await a.open(old, os.O_RDONLY)
        assert a.try_read(fh, 0, 10) is None
        assert await a.read(fh, 0, len(TEXT) + 1) == TEXT
        assert await a.read(fh, len(TEXT) - 3, 100) == TEXT[-3:]
        assert await a.lseek(fh, 5, os.SEEK_DATA) == 5
        assert await a.lseek(fh, 5, os.SEEK_HOLE) == len(TEXT)
        to = await a.open(live, os.O_RDWR)
        assert await a.copy_file_range(fh, 0, to, 0, len(TEXT)) == len(TEXT)
        assert await a.read(to, 0, len(TEXT) + 1) == TEXT
        assert a.try_fsync(fh)
        assert a.try_flush(fh, 7)
        assert a.try_release(fh)
        again = await a.open(old, os.O_RDONLY)
        await a.setlk(old, 1, 0, 9, 1, 1, wait=False)
        assert await a.getlk(old, 2, 0, 9, 1) is None
        await a.fsync(again)
        await a.flush(again, 1)
        await a.release(again)

    run(scenario, seeds=1)


def test_directories_of_a_snapshot_are_listed() -> None:
    async def scenario(world: World) -> None:
        a, old, _ = await with_snapshot(world)
        entries = await a.list_directory("/.snapshots/then/d")
        assert [(listed.name, listed.ino) for listed in entries] == [(b"f", old)]
        assert {listed.name for listed in await a.list_directory("/.snapshots")} == {b"then"}
        assert (await a.getattr(old)).size == len(TEXT)
        assert not await a.listxattr(old)

    run(scenario, seeds=1)


def test_snapshots_are_read_only() -> None:
    async def scenario(world: World) -> None:
        a, old, live = await with_snapshot(world)
        d = (await a.walk("/.snapshots/then/d")).ino
        for change in (
            a.open(old, os.O_WRONLY),
            a.create_file(d, b"g", 0o644, os.O_RDWR),
            a.create_unnamed(d, 0o644, os.O_RDWR),
            a.mkdir(d, b"g", 0o755),
            a.link(live, d, b"g"),
            a.unlink(d, b"f"),
            a.rmdir(d, b"f"),
            a.rename(d, b"f", 1, b"f"),
            a.setattr(old, mode=0o600),
            a.setxattr(old, b"user.a", b"1"),
            a.removexattr(old, b"user.a"),
        ):
            with pytest.raises(FsError) as refused:
                await change
            assert refused.value.errno == errno.EROFS

    run(scenario, seeds=1)
