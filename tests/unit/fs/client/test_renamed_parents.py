"""Tests that an fsync stores the names that lead to its file, and waits for no others."""

from __future__ import annotations

import os

import pytest
import trio

from tests.unit.fs.client.test_losses import fails
from tests.unit.fs.client.test_write_grace import clients
from tests.unit.fs.client.world import World, run


@pytest.mark.parametrize("synced", ["clean file", "dirty file", "directory"])
@pytest.mark.parametrize("renamed", [b"job", b"bystander"])
def test_an_fsync_waits_for_the_rename_of_a_parent(synced: str, renamed: bytes) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.getattr(1)  # a reply that opens the session grants no lease
        top = (await a.mkdir(1, b"top", 0o755)).ino
        step = (await a.mkdir((await a.mkdir(top, b"job", 0o755)).ino, b"step", 0o755)).ino
        await a.write_file("/top/bystander", b"")
        fh, _ = await a.create_file(step, b"result", 0o644, os.O_RDWR)
        directory = await a.opendir(step)
        await a.sync()
        await a.rename(top, renamed, top, b"done")
        assert a.client.queue.length
        if synced == "dirty file":
            await a.write(fh, 0, b"result")
        began = trio.current_time()
        if synced == "directory":
            await a.fsyncdir(directory)
        elif not a.try_fsync(fh):
            await a.fsync(fh)
        world.cut.add("a")
        if renamed == b"job":
            assert {entry.name for entry in await b.list_directory("/top")} == {
                b"bystander",
                b"done",
            }
        elif synced != "dirty file":
            assert trio.current_time() == began

    run(scenario, seeds=1)


@pytest.mark.parametrize("synced", ["file", "directory"])
@pytest.mark.parametrize(("waits", "knows_paths"), [(False, True), (True, True), (True, False)])
@pytest.mark.parametrize("taken", [b"done", b"other"])
def test_an_fsync_reports_the_lost_rename_of_a_parent(
    synced: str, taken: bytes, *, waits: bool, knows_paths: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        new = (await a.mkdir(work, b"new", 0o755)).ino
        step = (await a.mkdir(new, b"step", 0o755)).ino
        fh, result = await a.create_file(step, b"result", 0o644, os.O_RDWR)
        directory = await a.opendir(step)
        unrelated, _ = await a.create_file(work, b"unrelated", 0o644, os.O_RDWR)
        await a.sync()
        if knows_paths:
            a.client.ownership.losses.may_be_below = lambda ino, _: ino in {step, result.ino}

        async def fsync() -> None:
            if synced == "directory":
                await a.fsyncdir(directory)
            elif not a.try_fsync(fh):
                await a.fsync(fh)

        world.cut.add("a")
        await a.rename(work, b"new", work, b"done")
        await b.mkdir(work, taken, 0o755)
        world.cut.clear()
        if not waits:
            await trio.sleep(10)
        await (fails(fsync(), "was lost") if taken == b"done" else fsync())
        if knows_paths:
            await a.fsync(unrelated)

    run(scenario, seeds=1)
