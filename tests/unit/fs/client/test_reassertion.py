"""Tests that a new shard leader learns of all that a client holds."""

from __future__ import annotations

import contextlib
import os

import pytest
import trio

from cfs.core.errors import CfsError, FsError
from cfs.core.meta import read
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run


async def reassert_slowly(world: World, files: Files) -> None:
    """Make a client send its leases to the leader, and change the leader before they arrive."""
    world.call_delay = lambda method, _: 0.5 * (method == "meta.session")
    world.lose.append(lambda method, r: method == "meta.renew" and r.session == 1)
    files.client.session.renew_now()
    await trio.sleep(0.05)

    async def elect() -> None:
        await trio.sleep(0.2)
        world.lead(2)

    world.nursery.start_soon(elect)


async def exists(files: Files, directory: int, name: bytes) -> bool:
    try:
        await files.lookup(directory, name)
    except FsError:
        return False
    return True


def test_a_lease_from_the_old_leader_does_not_outlive_a_reassertion_without_it() -> None:
    async def main(world: World) -> None:
        reader, writer = await world.client("a"), await world.client("b", delegate=False)
        directory = (await writer.mkdir(1, b"d", 0o755)).ino
        await reader.getattr(1)
        await reassert_slowly(world, reader)
        assert not await exists(reader, directory, b"f")
        await trio.sleep(10)
        await writer.mknod(directory, b"f", 0o644)
        assert await exists(reader, directory, b"f")

    run(main)


def test_a_file_that_is_opened_during_a_reassertion_survives_its_removal() -> None:
    async def main(world: World) -> None:
        reader, writer = await world.client("a"), await world.client("b", delegate=False)
        await writer.write_file("/f", b"kept")
        ino = (await writer.walk("/f")).ino
        await reader.getattr(1)
        await reassert_slowly(world, reader)
        handle = await reader.open(ino, os.O_RDONLY)
        await trio.sleep(10)
        await writer.unlink(1, b"f")
        await trio.sleep(10)
        assert ino in read.orphans(world.shared.state, 0, 10)
        assert await reader.read(handle, 0, 10) == b"kept"

    run(main)


@pytest.mark.parametrize("since", ["elections", "expiry", "reopening"])
@pytest.mark.parametrize("copied", [0, -1])
def test_a_delayed_copy_of_an_opening_leaves_no_stale_cache(since: str, copied: int) -> None:
    async def main(world: World) -> None:
        reader, writer = await world.client("a"), await world.client("b", delegate=False)
        directory = (await writer.mkdir(1, b"d", 0o755)).ino
        await reader.getattr(1)
        session, leader = reader.client.session.id, world.services[1].shard_leader(0)
        peer = leader.table.sessions[session].peer
        await leader.revocations.expire(session)
        await trio.sleep(2.1)
        sent = [r for method, name, r in world.log if (method, name) == ("meta.session", "a")]
        assert sent[-1].renewed
        assert not await exists(reader, directory, b"f")
        if since == "expiry":
            await leader.revocations.expire(session)
        for node in (2, 1) if since == "elections" else ():
            world.lead(node)
            await trio.sleep(0.01)
        with contextlib.suppress(CfsError):
            await world.serve(1, "meta.session", sent[copied], peer)
        await trio.sleep(10)
        await writer.mknod(directory, b"f", 0o644)
        assert await exists(reader, directory, b"f")

    run(main)
