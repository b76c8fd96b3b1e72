"""Tests what a recall takes from a slow or dead client, and whom it delays meanwhile."""

from __future__ import annotations

import contextlib
import math
import os
import stat
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import LOCK_GRACE_S
from cfs.core.errors import FsError, Unavailable
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.meta.leases import recalls
from tests.unit.fs.client.test_write_grace import LARGE
from tests.unit.fs.client.world import World, run

FILE = stat.S_IFREG | 0o644


async def client_with(
    world: World, *directories: bytes, **limits: object
) -> tuple[Files, list[int]]:
    """Return a client, and new directories that are delegated to it."""
    a = await world.client("a", wait_s=math.inf, **limits)
    await a.getattr(1)  # a reply that opens the session grants no lease
    inos = [(await a.mkdir(1, name, 0o777)).ino for name in directories]
    await a.mknod(inos[0], b"first", FILE)
    await a.sync()
    return a, inos


async def send(files: Files, op: object) -> None:
    """Send an operation without the lookups before it, which would do the waiting."""
    await files.client.session.mutate(0, op, deadline=math.inf)


def test_a_client_keeps_its_delegation_while_its_queue_drains() -> None:
    async def scenario(world: World) -> None:
        a, (other, work) = await client_with(world, b"other", b"work", batch_ops=1)
        b = await world.client("b", wait_s=math.inf)
        world.reply_delay = lambda method, _: 3.0 * (method == "meta.mutate")
        await a.mknod(work, b"early", FILE)
        for number in range(30):
            await a.mknod(other if number < 25 else work, b"%d" % number, FILE)
        began = trio.current_time()
        assert (await b.getattr(work)).size == 6
        assert trio.current_time() - began > 1.5 * LOCK_GRACE_S

    run(scenario, seeds=1)


@pytest.mark.parametrize("activity", ["none", "repetitions", "new work"])
def test_a_client_that_renews_without_progress_loses_it_after_the_grace_period(
    activity: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recalls, "PROGRESS_OPS_MAX", 1000 if activity == "repetitions" else 5)

    async def scenario(world: World) -> None:
        a, (work,) = await client_with(world, b"work")
        b = await world.client("b", wait_s=math.inf)
        await b.getattr(1)
        a.on_recall = lambda *_: trio.Event().wait()
        if activity == "repetitions":
            world.reply_delay = lambda method, _: 1000.0 * (method == "meta.mutate")

        async def keep_busy() -> None:
            for number in range(150):
                await a.setattr(work, mtime_ns=number)
                await trio.sleep(0.5)

        if activity == "none":
            world.call_delay = lambda method, _: 1000.0 * (method == "meta.mutate")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_busy)
            await trio.sleep(0.1)
            began = trio.current_time()
            await b.getattr(work)
            assert LOCK_GRACE_S <= trio.current_time() - began < LOCK_GRACE_S + 12
            nursery.cancel_scope.cancel()

    run(scenario, seeds=1)


async def stuck_upload(world: World, *, advances: bool = False) -> tuple[Files, int, trio.Event]:
    """Return a client, its file, and the event for which the upload of that file waits."""
    a, _ = await client_with(world, b"work")
    reachable, write = trio.Event(), world.data.write

    async def write_later(*arguments: Any, **options: Any) -> Any:
        await reachable.wait()
        return await write(*arguments, **options)

    world.data.write = write_later
    a.client.upload_report = lambda: {} if reachable.is_set() else {"": advances}
    ino = (await a.write_file("/work/result", LARGE)).ino
    await trio.sleep(3)
    return a, ino, reachable


def test_a_file_that_cannot_be_stored_is_taken_for_a_reader_and_stored_later() -> None:
    async def scenario(world: World) -> None:
        a, ino, reachable = await stuck_upload(world)
        b, began = await world.client("b"), trio.current_time()
        assert not (await b.getattr(ino)).size
        assert LOCK_GRACE_S <= trio.current_time() - began < LOCK_GRACE_S + 10
        reachable.set()
        await a.sync()
        assert await b.read_file("/work/result") == LARGE

    run(scenario, seeds=1)


@pytest.mark.old_level
@pytest.mark.parametrize("advances", [False, True])
def test_an_upload_has_its_grace_period_from_the_upgrade_that_lets_it_report(
    *, advances: bool
) -> None:
    async def scenario(world: World) -> None:
        async def read() -> None:
            sizes.append((await b.getattr(ino)).size)

        a, ino, reachable = await stuck_upload(world)
        a.client.upload_report = dict
        b, sizes = await world.client("b", wait_s=1000.0), list[int]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(2 * LOCK_GRACE_S)
            world.raise_level()
            await trio.sleep(LOCK_GRACE_S / 2)  # the client has yet to see the new level
            a.client.upload_report = lambda: {"": advances}
            await trio.sleep(2 * LOCK_GRACE_S)
            reachable.set()
        assert sizes == [len(LARGE) * advances]

    run(scenario, seeds=1, level=levels.UPLOAD_REPORTS - 1)


@pytest.mark.parametrize("meanwhile", ["nothing", "rename", "chmod"])
def test_an_upload_that_has_outlived_its_lease_overwrites_nothing(meanwhile: str) -> None:
    async def scenario(world: World) -> None:
        a, ino, reachable = await stuck_upload(world)
        b, work = await world.client("b"), (await a.walk("/work")).ino
        await b.write_file("/work/result", b"from b", sync=True)
        await trio.sleep(5)

        async def change() -> None:
            for name in b"one", b"two", b"three":  # these take the delegation back
                await a.mknod(work, name, FILE)
            with contextlib.suppress(FsError):
                if meanwhile == "rename":
                    await a.rename(work, b"result", work, b"renamed")
                elif meanwhile == "chmod":
                    await a.setattr(ino, mode=0o600)

        async with trio.open_nursery() as nursery:
            await a.list_directory("/")
            nursery.start_soon(change)
            await trio.sleep(5)
            reachable.set()
        with pytest.raises(FsError, match="were lost"):
            await a.sync()
        assert await b.read(await b.open(ino, os.O_RDONLY), 0, 99) == b"from b"

    run(scenario, seeds=1)


@pytest.mark.parametrize("reason", ["the upload advances", "the reader has left"])
def test_a_file_is_kept_beyond_the_grace_period(reason: str) -> None:
    async def scenario(world: World) -> None:
        a, ino, _ = await stuck_upload(world, advances=reason == "the upload advances")
        b = await world.client("b", wait_s=math.inf)
        with trio.move_on_after(LOCK_GRACE_S * (0.5 if reason == "the reader has left" else 3)):
            await b.getattr(ino)
        await trio.sleep(2 * LOCK_GRACE_S)
        assert read.write_lease(world.shared.state, ino) == a.client.session.id

    run(scenario, seeds=1)


@pytest.mark.parametrize("holder", ["dead", "unable to store"])
@pytest.mark.parametrize("change", ["rename", "replace", "unlink", "link"])
def test_a_change_that_waits_for_a_file_does_not_hold_its_directory(
    holder: str, change: str
) -> None:
    async def scenario(world: World) -> None:
        a, (logs,) = await client_with(world, b"logs")
        b, c = await world.client("b", wait_s=math.inf), await world.client("c")
        world.data.fail = [Unavailable("too few storage nodes")] * 100_000
        ino = (await a.write_file("/logs/log", LARGE)).ino
        await trio.sleep(3)  # the idle delegation is returned
        await c.mknod(logs, b"early", FILE)
        if holder == "dead":
            world.cut.add("a")
        changes = {
            "rename": meta.Rename(parent=logs, name=b"log", new_parent=logs, new_name=b"log.1"),
            "replace": meta.Rename(parent=logs, name=b"early", new_parent=logs, new_name=b"log"),
            "unlink": meta.Unlink(parent=logs, name=b"log"),
            "link": meta.Link(ino=ino, parent=logs, name=b"log.1"),
        }
        async with trio.open_nursery() as nursery:
            nursery.start_soon(send, b, changes[change])
            await trio.sleep(5)
            for number in range(5):
                await trio.sleep(3.3)
                assert [page async for page in c.pages(logs, plain=True)]
                with trio.fail_after(0.1):
                    await send(c, meta.Acquire(ino=logs))
                    await c.mknod(logs, b"%d" % number, FILE)
                await send(c, meta.Release(inos=(logs,)))
            assert nursery.child_tasks
            world.data.fail.clear()

    run(scenario, seeds=1)


def test_a_move_that_waits_for_one_directory_does_not_hold_the_other() -> None:
    async def scenario(world: World) -> None:
        a, (source, target) = await client_with(world, b"source", b"target")
        b, c = await world.client("b", wait_s=math.inf), await world.client("c")
        await c.list_directory("/source")
        await a.mknod(target, b"queued", FILE)
        world.cut.add("a")
        async with trio.open_nursery() as nursery:
            move = meta.Rename(parent=source, name=b"first", new_parent=target, new_name=b"moved")
            nursery.start_soon(send, b, move)
            await trio.sleep(9)
            with trio.fail_after(0.1):
                await send(c, meta.Acquire(ino=source))
        assert {entry.name for entry in await c.list_directory("/target")} == {b"moved"}

    run(scenario, seeds=1)


@pytest.mark.parametrize("dead_s", [0, 10])
def test_a_dead_writer_delays_neither_creates_nor_names_beside_its_file(dead_s: int) -> None:
    async def scenario(world: World) -> None:
        a, (logs,) = await client_with(world, b"logs")
        log, _ = await a.create_file(logs, b"log", 0o644, os.O_WRONLY)
        for offset in range(15):  # the idle delegation is returned meanwhile
            await a.write(log, offset, b"x")
            await trio.sleep(0.2)
        world.cut.add("a")
        await trio.sleep(dead_s)
        b, c = await world.client("b"), await world.client("c")
        with trio.fail_after(10):
            page = await c.readdir(await c.opendir(logs), 0, prompt=True)
            for number in range(5):
                await b.getattr(logs)
                await b.mknod(logs, b"%d" % number, FILE)
        assert b.client.delegations.is_delegated(logs)
        found = {entry.name: (entry.attr is None, entry.is_delayed) for entry in page}
        assert (found.keys(), found[b"log"]) == ({b"first", b"log"}, (True, True))
        assert all(entry.attr for entry in await c.list_directory("/logs"))

    run(scenario, seeds=1)
