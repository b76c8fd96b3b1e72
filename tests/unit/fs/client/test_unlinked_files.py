"""Tests that changing an unlinked file never loses later operations.

Such a file is reclaimed after its last close. A queued operation that arrived later would fail
although it was acknowledged. A file that was opened successfully must survive, whenever the open
happened.
"""

from __future__ import annotations

import contextlib
import math
import os

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.meta import read
from cfs.fs.client import names
from cfs.fs.client.files import Files
from cfs.fs.meta.shard import leader, reaper
from tests.unit.fs.client.world import World, reclaim_at_once, run

LATE_S = 3.5
"""An injected RPC delay, longer than the session renewal interval but below the RPC timeout."""

CHANGES = {
    "mode": lambda files, ino: files.setattr(ino, mode=0o600),
    "size": lambda files, ino: files.setattr(ino, size=0),
    "xattr": lambda files, ino: files.setxattr(ino, b"user.a", b"1"),
}


async def unnamed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_unnamed(directory, 0o644, os.O_RDWR)
    await files.write(handle, 0, b"bytes")
    return handle, attr.ino


async def removed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
    await files.write(handle, 0, b"bytes")
    await files.unlink(directory, b"f")
    return handle, attr.ino


async def removed_and_closed(files: Files, directory: int) -> tuple[int | None, int]:
    handle, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
    await files.release(handle)
    await files.sync_names()
    await files.unlink(directory, b"f")
    files.client.session.trusted_lane(0).hurry()
    await trio.sleep(0.0001)  # the unlink is now in flight in its own batch
    return None, attr.ino


@pytest.mark.slow
@pytest.mark.parametrize("leader", [None, 2])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("nameless", [unnamed, removed, removed_and_closed])
def test_operations_after_a_change_to_an_unlinked_file_are_stored(nameless, change, leader) -> None:
    async def main(world: World) -> None:
        files = await world.client("a")
        directory = (await files.mkdir(1, b"d", 0o755)).ino
        await trio.sleep(10)  # the reaper waits after a start
        await files.getattr(directory)
        await files.mknod(directory, b"first", 0o644)
        assert files.client.delegations.local_directory(directory)
        handle, ino = await nameless(files, directory)
        first = files.client.session.numbering()[0]
        world.call_delay = lambda _, request: LATE_S * (getattr(request, "first_seq", 0) >= first)
        with contextlib.suppress(FsError):
            await CHANGES[change](files, ino)
        if handle is not None:
            await files.release(handle)
        await files.mknod(directory, b"next", 0o644)
        if leader:
            world.lead(leader)
            world.call_delay = lambda method, _: 5.0 * (method == "meta.mutate")
        await trio.sleep(15)
        world.call_delay = None
        await trio.sleep(15)
        other = await world.client("b")
        await other.lookup(directory, b"next")
        assert not files.client.ownership.losses
        assert not read.orphans(world.shared.state, 0, 10)

    run(main)


@pytest.mark.parametrize("delay_ms", range(8))
def test_open_racing_with_reclaim_fails_or_keeps_the_file(delay_ms, monkeypatch) -> None:
    monkeypatch.setattr(leader, "LINGER_S", 0.0)
    monkeypatch.setattr(reaper, "GATHER_S", 0.0)

    async def main(world: World) -> None:
        files = await world.client("a")
        directory = (await files.mkdir(1, b"d", 0o755)).ino
        await trio.sleep(10)  # the reaper waits after a start
        fh, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
        await files.release(fh)
        await files.unlink(directory, b"f")
        files.client.session.trusted_lane(0).hurry()
        await trio.sleep(delay_ms / 2000)
        with contextlib.suppress(FsError):
            fh = await files.open(attr.ino, os.O_RDWR)
        if fh in files._handles.files:
            await trio.sleep(1)
            await files.write(fh, 0, b"kept")
            await files.fsync(fh)
        assert not files.client.ownership.losses

    run(main)


async def remove_here(world: World, files: Files) -> None:
    await files.unlink(1, b"f")


async def remove_elsewhere(world: World, files: Files) -> None:
    await (await world.client("b")).unlink(1, b"f")


@pytest.mark.slow
@pytest.mark.parametrize("step", range(14))
@pytest.mark.parametrize("remove", [remove_here, remove_elsewhere])
def test_a_file_that_is_opened_during_its_removal_stays_usable(remove, step) -> None:
    async def main(world: World) -> None:
        files = await world.client("a", delegate=False)
        await trio.sleep(10)
        fh, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await files.write(fh, 0, b"x" * 100_000)  # a recall has to flush this
        await files.release(fh)
        world.nursery.start_soon(remove, world, files)
        await trio.sleep(step / 2000)
        fh = await files.open(attr.ino, os.O_RDWR)
        await trio.sleep(3 * leader.LINGER_S)
        await files.write(fh, 0, b"kept")
        await files.fsync(fh)

    run(main, seeds=1)


def test_a_new_leader_reclaims_nothing_before_pins_are_reasserted(monkeypatch) -> None:
    reclaim_at_once(monkeypatch)

    async def main(world: World) -> None:
        writer, reader = await world.client("a"), await world.client("b")
        directory = (await writer.mkdir(1, b"d", 0o755)).ino
        await writer.write_file("/d/f", b"first")
        ino = (await reader.walk("/d/f")).ino
        fh = await reader.open(ino, os.O_RDONLY)
        await trio.sleep(10)
        await writer.write_file("/d/f", b"second")  # takes the WRITE lease; the reader pins
        await writer.sync()
        await writer.client.session.mutate(0, meta.Acquire(ino=directory), deadline=math.inf)
        world.cut.add("b")
        world.lead(2)
        await writer.unlink(directory, b"f")
        await writer.sync()
        world.cut.clear()
        assert read.attr(world.shared.state, ino).nlink == 0
        assert await reader.read(fh, 0, 10) == b"second"

    run(main)


@pytest.mark.parametrize("referenced", [False, True])
def test_dirty_data_of_a_removed_file_stays_while_the_kernel_refers_to_it(referenced) -> None:
    async def main(world: World) -> None:
        files = await world.client("a")
        client = files.client
        client.unlinked.referenced = lambda _ino: referenced
        directory = (await files.mkdir(1, b"d", 0o755)).ino
        fh, attr = await files.create_file(directory, b"f", 0o644, os.O_RDWR)
        await files.write(fh, 0, b"bytes")
        await files.release(fh)
        await files.unlink(directory, b"f")
        await files.sync_names()
        assert bool(client.buffer.used) == referenced
        client.unlinked.forgotten(attr.ino)
        assert not client.buffer.used
        assert not client.ownership.losses

    run(main)


@pytest.mark.parametrize("removal", ["unlink", "rename"])
def test_a_file_survives_a_removal_that_was_sent_before_its_create_returned(removal, monkeypatch):
    monkeypatch.setattr(leader, "LINGER_S", 0.0)

    async def main(world: World) -> None:
        files = await world.client("a", delegate=False)
        await files.mknod(1, b"other", 0o644)
        await trio.sleep(10)  # the reaper waits after a start
        world.call_delay = lambda method, _: {"meta.mutate": 0.5, "meta.getattr": 1}.get(method, 0)

        async def remove() -> None:
            await trio.sleep(0.1)
            await (
                files.unlink(1, b"f") if removal == "unlink" else files.rename(1, b"other", 1, b"f")
            )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove)
            handle, attr = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await trio.sleep(5)
        await files.write(handle, 0, b"kept")
        await files.fsync(handle)
        assert await files.read(handle, 0, 10) == b"kept"
        assert (await files.getattr(attr.ino)).nlink == 0

    run(main)


@pytest.mark.parametrize("lead_ms", [-300, -1, 0, 1, 300])
@pytest.mark.parametrize("removal", ["unlink", "rename"])
def test_the_last_attempt_of_a_removal_spares_a_file_that_it_did_not_expect(
    removal, lead_ms, monkeypatch
):
    reclaim_at_once(monkeypatch)
    monkeypatch.setattr(names, "EXACT_REMOVAL_ATTEMPTS", 0)

    async def main(world: World) -> None:
        files = await world.client("a", delegate=False)
        await files.mknod(1, b"other", 0o644)
        await trio.sleep(10)  # the reaper waits after a start
        world.call_delay = lambda method, _: 0.5 * (method == "meta.mutate")

        async def remove() -> None:
            await trio.sleep(1 + lead_ms / 1000)
            with contextlib.suppress(FsError):
                await (
                    files.unlink(1, b"f")
                    if removal == "unlink"
                    else files.rename(1, b"other", 1, b"f")
                )

        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove)
            await trio.sleep(1)
            handle, _ = await files.create_file(1, b"f", 0o644, os.O_RDWR)
        await trio.sleep(5)
        await files.write(handle, 0, b"kept")
        await files.fsync(handle)

    run(main)


def test_an_unlinked_file_survives_if_its_session_reaches_a_new_leader_late() -> None:
    async def main(world: World) -> None:
        files = await world.client("a", delegate=False)
        handle, ino = await removed(files, 1)
        await files.fsync(handle)
        world.call_delay = lambda _method, _request: math.inf
        world.lead(2)
        await trio.sleep(20)  # longer than the lease term, shorter than the life of a session
        world.call_delay = None
        await trio.sleep(60)
        assert ino in read.orphans(world.shared.state, 0, 10)
        assert await files.read(handle, 0, 10) == b"bytes"

    run(main)
