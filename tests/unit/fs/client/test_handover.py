"""Tests for handing a session, its open files and its locks over to another process."""

from __future__ import annotations

import errno
import os

import pytest
import trio
from msgspec.structs import replace

from cfs.core.api.meta import OpenSessionReply
from cfs.core.errors import FsError
from cfs.fs.client.files import Files
from cfs.fs.client.handover import ClientState
from cfs.fs.client.limits import Limits
from tests.unit.fs.client.world import Peer, Pool, SlowKernel, View, World, reclaim_at_once, run


async def take(world: World, handed: ClientState) -> Files:
    peer = Peer(world, "a")
    files = Files(
        pool=Pool(world, peer),
        view=View(world.map),
        uploader=world.data,
        fetcher=world.data,
        clock=world.clock,
        name="a",
        limits=Limits(),
    )
    peer.files = files
    files.attach(SlowKernel())
    await files.start(world.nursery, session=handed.session)
    files.take_over(handed)
    return files


def test_open_files_and_locks_survive_a_handover() -> None:
    async def scenario(world: World) -> None:
        old = await world.client("a")
        fh, attr = await old.create_file(1, b"f", 0o644, os.O_RDWR)
        unlinked_fh, unlinked = await old.create_file(1, b"g", 0o644, os.O_RDWR)
        await old.write(fh, 0, b"not committed yet")
        await old.write(unlinked_fh, 0, b"kept")
        await old.unlink(1, b"g")
        await old.setlk(attr.ino, 7, 0, 9, 1, 42, wait=False, fh=fh)
        directory = await old.opendir(1)
        handed = await old.hand_over(old.client.deadline())
        mutations = world.calls("meta.mutate")
        new = await take(world, handed)
        assert await new.read(fh, 0, 100) == b"not committed yet"
        assert await new.read(unlinked_fh, 0, 100) == b"kept"
        assert (await new.getattr(unlinked.ino)).nlink == 0
        assert world.calls("meta.mutate") == mutations
        assert [entry.name for entry in await new.readdir(directory, 0)] == [b"f"]
        other = await world.client("b")
        with pytest.raises(FsError) as refused:
            await other.setlk(attr.ino, 7, 5, 5, 1, 43, wait=False)
        assert refused.value.errno == errno.EAGAIN
        await new.flush(fh, 7)
        await other.setlk(attr.ino, 7, 5, 5, 1, 43, wait=False)
        await new.write(fh, 0, b"NOT")
        await new.fsync(fh)
        assert await other.read(await other.open(attr.ino, os.O_RDONLY), 0, 3) == b"NOT"
        new_fh, _ = await new.create_file(1, b"h", 0o644, os.O_RDWR)
        assert new_fh > max(fh, unlinked_fh, directory)

    run(scenario)


def test_suspended_session_sends_no_mutations() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        fh, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        handed = await files.hand_over(files.client.deadline())
        mutations = world.calls("meta.mutate")
        world.nursery.start_soon(files.mkdir, 1, b"d", 0o755)
        with pytest.raises(FsError):
            await (await world.client("b")).lookup(1, b"d")
        assert world.calls("meta.mutate", "a") == mutations
        files.keep_on()  # the handover is aborted
        await files.write(fh, 0, b"on")
        await files.fsync(fh)
        other = await world.client("c")
        assert await other.read(await other.open(attr.ino, os.O_RDONLY), 0, 9) == b"on"
        for _ in range(1000):
            if any(entry.name == b"d" for entry in await listed(other)):
                break
        else:
            pytest.fail("the deferred mkdir was never applied")
        assert handed.session == files.client.session.id

    run(scenario)


async def listed(files: Files) -> list:
    return await files.readdir(await files.opendir(1), 0)


def test_an_open_file_that_was_lost_with_the_session_does_not_prevent_a_handover(monkeypatch):
    reclaim_at_once(monkeypatch)

    async def scenario(world: World) -> None:
        old, other = await world.client("a"), await world.client("b")
        fh, _ = await old.create_file(1, b"f", 0o644, os.O_RDWR)
        await old.sync()
        await world.services[1].shard_leader(0).revocations.expire(old.client.session.id)
        await other.unlink(1, b"f")
        await other.sync()
        await trio.sleep(30)
        new = await take(world, await old.hand_over(old.client.deadline()))
        with pytest.raises(FsError):
            await new.read(fh, 0, 1)
        await new.release(fh)
        await new.write_file("/g", b"x", sync=True)

    run(scenario, seeds=1)


def test_locks_survive_when_a_node_of_release_0_1_becomes_the_leader() -> None:
    async def scenario(world: World) -> None:
        files, serve = await world.client("a", delegate=False), world.serve
        fh, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await files.setlk(attr.ino, 7, 0, 9, 1, 42, wait=False, fh=fh)

        async def serve_without_timestamp(*arguments):
            reply = await serve(*arguments)
            return replace(reply, opened=0) if isinstance(reply, OpenSessionReply) else reply

        world.serve = serve_without_timestamp
        world.lead(2)
        await trio.sleep(10)
        await files.write(fh, 0, b"x")
        await files.fsync(fh)
        assert not files.client.locks.expiries

    run(scenario, seeds=1)
