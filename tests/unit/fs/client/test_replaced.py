"""Tests that a constantly replaced file is always found and does not starve readers."""

from __future__ import annotations

import errno
import os
import stat

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.gateway.fuse.kernel import whiteout
from cfs.fs.meta.shard.leader import LINGER_S
from tests.unit.fs.client.world import World, reclaim_at_once, run


async def replace_forever(files: Files, top: int) -> None:
    while True:
        await files.mknod(top, b"new", 0o600)
        await files.rename(top, b"new", top, b"file")
        await trio.sleep(0.001)


def test_queue_wait_ends_while_more_operations_are_queued() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = (await files.make_directories("/top")).ino
        await trio.sleep(5)  # it is delegated with the next renewal
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replace_forever, files, top)
            await trio.sleep(0.1)
            assert files.client.inodes[top].pending
            request = meta.GetAttr(shard=0, session=1, ino=top, lease=0)
            with trio.fail_after(1):
                await files.client.queue.before_read(request, trio.current_time() + 60)
                await files.fsyncdir(await files.opendir(top))
                for _ in range(20):
                    await files._names._lookup_uncached(top, b"file")
            nursery.cancel_scope.cancel()

    run(scenario)


def test_replaced_file_stays_usable_after_a_recent_lookup() -> None:
    async def scenario(world: World) -> None:
        writer, other = await world.client("a"), await world.client("b")
        await writer.write_file("/file", b"old")
        old = await other.lookup(ROOT_INO, b"file")
        await writer.write_file("/new", b"new")
        await writer.rename(ROOT_INO, b"new", ROOT_INO, b"file")
        await writer.sync()
        assert (await other.lookup(ROOT_INO, b"file")).ino != old.ino
        assert (await other.getattr(old.ino)).nlink == 0
        assert stat.S_IMODE((await other.setattr(old.ino, mode=0o600)).mode) == 0o600
        assert not await other.listxattr(old.ino)
        handle = await other.open(old.ino, os.O_RDONLY)
        await trio.sleep(2 * LINGER_S)
        assert await other.read(handle, 0, 10) == b"old"
        await other.release(handle)
        await trio.sleep(20)
        assert not read.orphans(world.shared.state, 0, 10)

    run(scenario)


def test_any_user_can_look_up_a_file_by_handle() -> None:
    """Test that any user can look up a file by its file handle.

    The kernel looks up `.` to open a file handle, which must not need search permission.
    """

    async def scenario(world: World) -> None:
        files = await world.client("a")
        await files.write_file("/file", b"x")
        ino = (await files.walk("/file")).ino
        caller = Caller(5, 5)
        assert files.try_lookup(ino, b".", caller=caller) is None
        assert (await files.lookup(ino, b".", caller=caller)).ino == ino

    run(scenario)


@pytest.mark.parametrize("taken", [False, True])
def test_rename_can_leave_a_whiteout(taken: bool) -> None:  # noqa: FBT001
    async def scenario(world: World) -> None:
        files = await world.client("a")
        await files.write_file("/old", b"moved")
        if taken:
            await files.write_file("/new", b"replaced")
        move = ROOT_INO, b"old", ROOT_INO, b"new"
        creator = {"uid": 0, "gid": 0, "caller": None}
        await whiteout.move(files, move, 4, temporary=b"aside", caller=None, creator=creator)  # type: ignore[arg-type]
        left = await files.lookup(ROOT_INO, b"old")
        assert (stat.S_IFMT(left.mode), left.rdev) == (stat.S_IFCHR, 0)
        assert await files.read_file("/new") == b"moved"
        assert sorted(e.name for e in await files.list_directory("/")) == [b"new", b"old"]
        with pytest.raises(FsError) as refused:
            await whiteout.move(files, move, 5, temporary=b"aside", caller=None, creator=creator)  # type: ignore[arg-type]
        assert refused.value.errno == errno.EEXIST

    run(scenario)


def test_a_file_that_is_read_by_its_path_is_never_missing_under_a_quota(monkeypatch) -> None:
    reclaim_at_once(monkeypatch)

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.write_file("/file", b"old", sync=True)
        await a.write_file("/new", b"new", sync=True)
        walk = b._paths.walk

        async def walk_and_lose_the_race(path: str) -> meta.Attr:
            b._paths.walk = walk
            attr = await walk(path)
            await a.rename(ROOT_INO, b"new", ROOT_INO, b"file")
            await a.sync()
            await trio.sleep(5)  # for the reaper of a new leader
            return attr

        b._paths.walk = walk_and_lose_the_race
        assert await b.read_file("/file") == b"new"

    run(scenario, seeds=1)
