"""Tests that xattr names are fetched for many files at once and never go stale."""

from __future__ import annotations

import trio

from cfs.core.ids import ROOT_INO
from tests.unit.fs.client.world import World, run

FILES = 400


def test_listxattr_on_many_files_needs_few_requests() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        inos = [(await a.mknod(top, b"n%03d" % n, 0o600)).ino for n in range(FILES)]
        expected = {inos[0], inos[57], inos[58], inos[-1]}
        for ino in expected:
            await a.setxattr(ino, b"user.a", b"1")
        await a.sync()
        await b.list_directory("/top")
        for _ in range(2):
            actual = {ino for ino in inos if await b.listxattr(ino)}
            assert actual == expected
        assert world.calls("meta.listxattr", "b") < 10
        for ino in inos[55:60]:
            await a.setxattr(ino, b"user.b", b"2")
            assert b"user.b" in await b.listxattr(ino)
        await a.removexattr(inos[0], b"user.a")
        assert await b.listxattr(inos[0]) == frozenset()

    run(scenario, seeds=1)


def test_xattr_set_during_a_request_is_not_missed() -> None:
    """Test that a client's batched fetch of xattr names does not miss a concurrent setxattr.

    Another client sets an xattr on a nearby inode while the reply is in flight.
    """

    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        inos = [(await a.mknod(top, b"n%d" % n, 0o600)).ino for n in range(8)]
        await a.sync()
        await b.list_directory("/top")
        world.reply_delay = lambda method, _: 1.0 if method == "meta.listxattr" else 0.0

        async def change() -> None:
            await trio.sleep(0.5)
            await a.setxattr(inos[5], b"user.a", b"1")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            assert await b.listxattr(inos[4]) == frozenset()
        assert await b.listxattr(inos[5]) == {b"user.a"}

    run(scenario)
