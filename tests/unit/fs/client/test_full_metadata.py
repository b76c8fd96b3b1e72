"""While a shard's disks are full, new data is refused, and nothing acknowledged is lost."""

from __future__ import annotations

import errno
import os
import stat

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.fs.client.shards.session import Session
from tests.unit.fs.client.test_ranges import refused
from tests.unit.fs.client.world import World, run


async def add(files, parent: int, name: bytes) -> int:
    fh, attr = await files.create_file(parent, name, 0o644, os.O_RDWR)
    try:
        await files.write(fh, 0, name)
    finally:
        await files.release(fh)
    return attr.ino


async def add_until_refused(files, parent: int, accepted: list[bytes]) -> None:
    for number in range(len(accepted), 20_000):
        try:
            await add(files, parent, b"f%d" % number)
        except FsError as error:
            assert error.errno == errno.ENOSPC  # noqa: PT017 - it ends a loop
            return
        accepted.append(b"f%d" % number)
    pytest.fail("nothing was refused")


@pytest.mark.parametrize("heeds_the_warning", [True, False])
def test_operations_that_were_acknowledged_are_stored(monkeypatch, heeds_the_warning) -> None:
    """Acknowledged operations are stored even when a shard's disks are full.

    Also covers clients of earlier releases, which ignore the shard's disk-full flag.
    """
    if not heeds_the_warning:
        monkeypatch.setattr(Session, "is_full", lambda _self, _shard: False)

    async def scenario(world: World) -> None:
        a, b = await world.client("a", inos=64), await world.client("b")
        accepted = [b"f%d" % number for number in range(20)]
        for name in accepted:
            await add(a, 1, name)
        fh, _ = await a.create_file(1, b"open", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"x" * 100_000)
        assert await b.read_file("/open") is not None
        await a.write(fh, 0, b"y" * 100_000)
        world.disks_full = True
        await add_until_refused(a, 1, accepted)
        await a.fsync(fh)
        assert await b.read_file("/open") == b"y" * 100_000
        for name in accepted:
            assert await b.read_file(f"/{name.decode()}") == name

    run(scenario)


def test_only_operations_that_need_space_are_refused_while_full() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        ino = await add(a, 1, b"kept")
        await add(a, 1, b"victim")
        fh = await a.open(ino, os.O_RDWR)
        world.disks_full = True
        await trio.sleep(1.5)  # an idle client learns of it with its next renewal
        began = trio.current_time()
        await refused(errno.ENOSPC, a.write(fh, 0, b"more"))
        for files in (a, b):
            await refused(errno.ENOSPC, add(files, 1, b"new"))
            await refused(errno.ENOSPC, files.mkdir(1, b"new", 0o755))
            await refused(errno.ENOSPC, files.link(ino, 1, b"new"))
            await refused(errno.ENOSPC, files.setxattr(ino, b"user.new", b"value"))
            await refused(errno.EEXIST, files.mkdir(1, b"kept", 0o755))
        assert trio.current_time() - began < 1
        await b.rename(1, b"victim", 1, b"moved")
        await a.unlink(1, b"moved")
        await refused(errno.ENOENT, b.read_file("/moved"))
        assert await b.read_file("/kept") == b"kept"
        world.disks_full = False
        await trio.sleep(1.5)
        await a.write(fh, 0, b"more")
        await add(b, 1, b"new")

    run(scenario)


@pytest.mark.parametrize("full_at_first", [True, False])
def test_retry_gets_the_original_result_after_free_space_changes(full_at_first):
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.client.session.ensure(0, trio.current_time() + 5)

        def lose(method, _request) -> bool:
            if method == "meta.mutate":
                world.disks_full = not full_at_first
            return method == "meta.mutate"

        world.disks_full = full_at_first
        world.lose.append(lose)
        op = meta.Create(parent=1, name=b"d", mode=stat.S_IFDIR | 0o755, uid=0, gid=0)
        create = a.client.session.mutate(0, op, deadline=trio.current_time() + 5)
        await (refused(errno.ENOSPC, create) if full_at_first else create)
        assert not world.lose

    run(scenario)
