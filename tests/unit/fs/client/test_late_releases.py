"""Tests releases, drops and reassertions that arrive late, while the lease is used again."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import Unavailable
from cfs.core.meta import read
from cfs.fs.client.files import Files
from cfs.fs.meta.shard import snapshot_view
from tests.unit.fs.client.world import World, reclaim_at_once, run

LEVELS = (levels.NUMBERED_GRANTS - 1, levels.newest())


def has(request: Any, kind: type) -> bool:
    return any(isinstance(op, kind) for op in getattr(request, "ops", ()))


async def idle_file(world: World, **limits: Any) -> tuple[Files, Files, int]:
    """Return two clients, and a closed file on which the first holds WRITE."""
    a, b = await world.client("a", **limits), await world.client("b")
    await a.write_file("/f", b"old", sync=True)
    return a, b, (await a.walk("/f")).ino


def release(world: World, files: Files, ino: int) -> None:
    files.client.ownership.release([files.client.inodes.file(ino)])
    files.client.leases.send(world.nursery)


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("slow", ["kernel", "request", "reply"])
@pytest.mark.parametrize("delay_s", [0.0, 0.004, 1.5])
def test_a_late_release_does_not_end_a_later_grant(level: int, slow: str, delay_s: float) -> None:
    async def scenario(world: World) -> None:
        a, b, ino = await idle_file(world)

        def delay(_method: str, request: Any) -> float:
            return delay_s * has(request, meta.Release)

        async def let_go(_inos: Any) -> None:
            await trio.sleep(delay_s)

        if slow == "kernel":
            a.client.kernel.let_go = let_go
        else:
            setattr(world, "call_delay" if slow == "request" else "reply_delay", delay)
        a.client.session.drops.drop_pin(ino)  # a renewal ends while the release is on its way
        release(world, a, ino)
        began = trio.current_time()
        fh = await a.open(ino, os.O_RDWR)
        await a.write(fh, 0, b"one")
        if level >= levels.NUMBERED_GRANTS:
            assert trio.current_time() - began < 0.1  # it has not waited for the release
        await trio.sleep(2)
        await a.write(fh, 0, b"two")
        assert read.write_lease(world.shared.state, ino) == a.client.session.id
        assert await b.read_file("/f") == b"two"

    run(scenario, level=level)


@pytest.mark.parametrize("level", LEVELS)
def test_a_release_that_outlasts_the_timeout_ends_no_later_grant(level: int) -> None:
    async def scenario(world: World) -> None:
        a, b, ino = await idle_file(world, timeout_s=2.0)
        until = trio.current_time() + 3

        def refuse(_method: str, request: Any) -> float:
            if has(request, meta.Release) and trio.current_time() < until:
                raise Unavailable("the request was lost")
            return 0.0

        world.call_delay = refuse
        release(world, a, ino)
        await trio.sleep(2.5)
        fh = await a.open(ino, os.O_RDWR)
        await a.write(fh, 0, b"one")
        await trio.sleep(3)
        await a.write(fh, 0, b"two")
        assert await b.read_file("/f") == b"two"

    run(scenario, level=level)


@pytest.mark.parametrize("level", LEVELS)
def test_a_release_ends_the_grant_that_it_names(level: int) -> None:
    async def scenario(world: World) -> None:
        a, _, ino = await idle_file(world)
        for _ in range(3):
            release(world, a, ino)
            await trio.sleep(0.1)
            assert read.write_lease(world.shared.state, ino) is None
            await a.write_file("/f", b"new", sync=True)

    run(scenario, seeds=1, level=level)


def test_an_abandoned_renewal_drops_no_later_lease() -> None:
    async def scenario(world: World) -> None:
        b, a, ino = await idle_file(world)
        await a.getattr(ino)
        lost: list[meta.Renew] = []

        def lose_drops(_method: str, request: Any) -> float:
            if isinstance(request, meta.Renew) and meta.Held(ino, meta.Lease.READ) in request.drop:
                lost.append(request)
                raise Unavailable("the connection broke")
            return 0.0

        world.call_delay = lose_drops
        a.client.cache.forget(ino)
        a.client.session.release_later(ino)
        await trio.sleep(6)
        await a.getattr(ino)
        assert a.client.cache.attr(ino) is not None
        (late,) = lost
        peer = world.services[1].shard_leader(0).table.sessions[late.session].peer
        await world.serve(1, "meta.renew", late, peer)
        await b.setattr(ino, mode=0o600)
        assert (await a.getattr(ino)).mode & 0o777 == 0o600

    run(scenario)


def test_a_file_is_pinned_only_once_its_reassertion_is_answered(monkeypatch) -> None:
    reclaim_at_once(monkeypatch)

    async def scenario(world: World) -> None:
        b, a, ino = await idle_file(world)
        await a.read_file("/f")
        await trio.sleep(2)
        fh = await a.open(ino, os.O_RDONLY)
        assert not a.client.inodes.file(ino).pinned
        world.call_delay = lambda _method, request: float(isinstance(request, meta.OpenSession))
        world.lose.append(lambda _method, request: request.session == a.client.session.id)
        a.client.session.renew_now()
        await trio.sleep(0.1)
        await b.unlink(1, b"f")
        await trio.sleep(2)
        assert await a.read(fh, 0, 3) == b"old"

    run(scenario)


def test_a_file_keeps_its_lease_while_its_attributes_are_set() -> None:
    async def scenario(world: World) -> None:
        a, _, ino = await idle_file(world, delegate=False)

        async def not_local(*_: Any) -> None:
            await trio.lowlevel.checkpoint()

        a.client.local.setattr = not_local
        world.call_delay = lambda _method, request: float(has(request, meta.SetAttr))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: a.setattr(ino, mode=0o600))
            await trio.sleep(0.1)
            assert not list(a.client.ownership.releasable())
        assert [file.ino for file in a.client.ownership.releasable()] == [ino]

    run(scenario, seeds=1)


def test_a_read_does_not_join_the_layouts_of_two_versions(monkeypatch) -> None:
    monkeypatch.setattr(snapshot_view, "LAYOUT_BYTES_MAX", 1)
    size = 200_000

    async def scenario(world: World) -> None:
        a, b, ino = await idle_file(world)
        await a.write_file("/f", b"1" * size, sync=True)
        fh = await b.open(ino, os.O_RDONLY)
        world.call_delay = lambda method, request: float(method == "meta.layout")

        async def overwrite() -> None:
            await trio.sleep(1.5)
            await a.write_file("/f", b"2" * size, sync=True)

        world.nursery.start_soon(overwrite)
        assert set(await b.read(fh, 0, size)) == set(b"2")

    run(scenario, seeds=1)


def test_a_file_that_becomes_idle_while_it_awaits_its_lease_keeps_its_size() -> None:
    """A flush acquires the lease for a closed file, whose last commit may be answered meanwhile."""

    async def scenario(world: World) -> None:
        _, b, ino = await idle_file(world)
        ownership = b.client.ownership
        file = ownership.file(ino)
        async with trio.open_nursery() as tasks:
            tasks.start_soon(ownership.acquire, file, b.client.deadline())
            while not file.acquiring.taken:
                await trio.lowlevel.checkpoint()
            ownership.settle(file)
        handle = await b.open(ino, os.O_WRONLY | os.O_APPEND)
        await b.write(handle, 3, b"new")
        await b.write(handle, 6, b"er")
        await b.release(handle)
        assert await b.read_file("/f") == b"oldnewer"

    run(scenario)


def test_a_client_asks_again_only_after_the_recall_of_a_grant_that_it_could_not_use() -> None:
    """Each recall outdates the requests before it, so asking again at once would never end."""

    async def scenario(world: World) -> None:
        _, b, ino = await idle_file(world)
        ownership, client = b.client.ownership, b.client
        adopt, recalled_at = ownership.granted, [float("inf")]

        async def request_write(inode: Any, *_arguments: Any) -> None:
            sent_at = trio.current_time()
            await trio.sleep(0.1)
            if sent_at > recalled_at[-1]:
                await real_request(inode, partial(adopt, inode.file), client.deadline())
            recalled_at.append(trio.current_time() + 0.01)

        real_request, ownership.request_write = ownership.request_write, request_write
        with trio.fail_after(5):
            await ownership.acquire(ownership.file(ino), client.deadline())
        assert client.inodes[ino].writable

    run(scenario)
