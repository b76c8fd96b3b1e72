"""The requests, recalls and log entries of clients that pass files to each other."""

from __future__ import annotations

import errno
import os
import random

import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.locking import LockKind
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import acl
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.inodes.busy_directories import REPEATS
from cfs.fs.client.ranges import KEEP_SIZE, PUNCH_HOLE
from cfs.fs.gateway.fuse.kernel import message
from tests.unit.fs.client.test_compounds import DATA, costs, get, hand_off, is_absent, pair, put
from tests.unit.fs.client.world import World, run


@pytest.mark.parametrize("use", ["getattr", "lookup", "change"])
def test_a_declined_lease_is_requested_again_when_it_would_pay(use: str) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        await hand_off(a, b, top, range(8))
        assert b.lease_epoch(top) is None
        await a.unlink(top, b"7")
        if use == "lookup":
            assert await is_absent(b, top, b"7")
        elif use == "change":
            await put(b, top, b"own")
            await b.getattr(top)
        else:
            assert {(await b.getattr(top)).size for _ in range(3 + REPEATS)} == {7}
        assert b.lease_epoch(top) is not None

    run(scenario, seeds=1)


def test_a_shuffled_data_set_is_looked_up_by_directory_and_stays_coherent() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        data, names = bytes(70_000), [b"%d" % number for number in range(60)]
        inos = {name: await put(a, top, name, data) for name in names}
        await a.sync()
        await b.getattr(top)
        changed, removed, *others = random.Random(0).sample(names, len(names))
        with costs(world) as counts:
            for name in others:
                assert await get(b, top, name) == data
                await trio.sleep(0.06)
        assert [counts[m] for m in ("lookup", "readdir", "layouts", "layout")] == [4, 1, 1, 1]
        await a.write(await a.open(inos[changed], os.O_WRONLY), 0, b"x")
        await a.unlink(top, removed)
        assert await get(b, top, changed) == b"x" + data[1:]
        assert await is_absent(b, top, removed)

    run(scenario, seeds=1)


def test_a_listing_does_not_end_the_batches_of_a_spools_removals() -> None:
    async def scenario(world: World) -> None:
        a, b = [await world.client(name) for name in "ab"]
        top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
        for number in range(150):
            await put(a, top, b"%d" % number)
        for first in range(0, 120, 30):
            await b.readdir(await b.opendir(top), 0)
            await trio.sleep(0.2)
            start = len(world.log)
            for number in range(first, first + 30):
                await a.unlink(top, b"%d" % number)
                await trio.sleep(0.001)
        ops = [op for _, _, request in world.log[start:] for op in getattr(request, "ops", ())]
        assert sum(isinstance(op, meta.Acquire) for op in ops) == 2, "the directory, and its files"

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_sparse", [False, True])
def test_the_kernel_may_cache_the_attributes_of_an_overwritten_file(*, is_sparse: bool) -> None:
    async def scenario(world: World) -> None:
        a, _, top = await pair(world)
        ino = await put(a, top, b"f", bytes(20_000))
        fh = await a.open(ino, os.O_RDWR)
        if is_sparse:
            await a.fallocate(fh, PUNCH_HOLE | KEEP_SIZE, 4096, 8192)
        await a.sync()
        await a.write(fh, 0, bytes(2048))
        assert bool(a.trust_left_s(ino)) != is_sparse
        cached = message.attributes(await a.getattr(ino), 0)
        await a.sync()
        assert (message.attributes(await a.getattr(ino), 0) == cached) != is_sparse

    run(scenario, seeds=1)


def test_only_a_new_file_is_known_to_have_no_locks() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        fh, attr = await a.create_file(top, b"f", 0o644, os.O_RDWR)
        lock = 0, 10, LockKind.WRITE
        with costs(world) as counts:
            assert await a.getlk(attr.ino, 1, *lock) is None
        assert not counts.total()
        await trio.sleep(5)  # the idle lease becomes READ, so the lock recalls nothing
        await b.setlk(attr.ino, 2, *lock, 0, wait=False, fh=await b.open(attr.ino, os.O_RDWR))
        assert await a.getlk(attr.ino, 1, *lock) is not None
        await a.write(fh, 0, DATA)
        assert await a.getlk(attr.ino, 1, *lock) is not None

    run(scenario, seeds=1)


def test_changed_xattrs_stay_cached_unless_changes_overlap() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        ino = (await a.mkdir(top, b"d", 0o755)).ino
        private = bytes.fromhex("02000000 01000700ffffffff 04000000ffffffff 20000000ffffffff")
        with costs(world) as counts:
            await a.attributes.set_xattrs(
                ino, {b"user.a": b"1", b"user.b": b"2", acl.ACCESS: private}
            )
            await a.removexattr(ino, b"user.b")
            assert await a.listxattr(ino) == {b"user.a"}
            assert await a.getxattr(ino, b"user.a") == b"1"
            assert (await a.getattr(ino)).mode & 0o777 == 0o700
        assert counts == {"mutate": 2, "commits": 2}
        async with trio.open_nursery() as nursery:
            for files, value in (a, b"3"), (a, b"4"), (b, b"5"):
                nursery.start_soon(files.setxattr, ino, b"user.a", value)
        c = await world.client("c")
        assert len({await files.getxattr(ino, b"user.a") for files in (a, b, c)}) == 1

    run(scenario)


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_rename_shares_the_entry_of_a_queued_xattr(monkeypatch, *, is_refused: bool) -> None:
    def refuse(*_: object) -> None:
        raise FsError(errno.EDQUOT)

    if is_refused:
        monkeypatch.setitem(
            OPERATIONS, meta.SetXattr, OPERATIONS[meta.SetXattr]._replace(apply=refuse)
        )

    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        assert await is_absent(a, top, b"new")
        fh, attr = await a.create_file(top, b"part", 0o644, os.O_WRONLY)
        await a.write(fh, 0, DATA)
        with costs(world) as counts:
            await a.setxattr(attr.ino, b"user.a", b"1")
            await a.rename(top, b"part", top, b"new")
        assert await get(b, top, b"new") == DATA
        if is_refused:
            with pytest.raises(FsError):
                await a.fsync(fh)
        else:
            assert counts == {"mutate": 1, "commits": 1}
            assert await b.getxattr(attr.ino, b"user.a") == b"1"

    run(scenario)


def test_a_durable_mkdir_is_one_request() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        top = (await files.mkdir(ROOT_INO, b"top", 0o755)).ino
        handle = await files.opendir(top)
        for number in range(4):
            with costs(world) as counts:
                await files.mkdir(top, b"%d" % number, 0o755)
                await files.fsyncdir(handle)
        assert counts == {"mutate": 1, "commits": 1}

    run(scenario, seeds=1)
