"""Storing whole files: coherence while the operation is in flight, and its retries."""

import errno
import os

import pytest
import trio

from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from tests.unit.fs.client.test_compounds import get
from tests.unit.fs.client.world import run


async def store(files, parent, name, data=b"data", **more):
    ino = await files.whole_files.new_number(parent)
    op = meta.Store(parent=parent, name=name, ino=ino, mode=0o644, uid=0, gid=0, **more)
    return await files.whole_files.store(op, data)


async def delegated(world):
    gateway, other = await world.client("gateway"), await world.client("other")
    top = (await gateway.mkdir(ROOT_INO, b"top", 0o755)).ino
    for name in (b"a", b"b"):
        await store(gateway, top, name)
    assert gateway.client.delegations.is_delegated(top)
    return gateway, other, top


def slow_replies(world):
    def delay(_method, request):
        return 1.0 if any(type(op) is meta.Store for op in getattr(request, "ops", ())) else 0

    world.reply_delay = delay


def test_a_directory_stays_cached_during_a_store_only_until_another_client_reads_it():
    async def scenario(world):
        gateway, other, top = await delegated(world)
        slow_replies(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store, gateway, top, b"c")
            await trio.sleep(0.1)
            assert gateway.try_getattr(top).size == 2
            assert (await other.getattr(top)).size == 3
            assert (await gateway.getattr(top)).size == 3
            assert await get(gateway, top, b"c") == b"data"

    run(scenario)


def test_an_empty_directory_is_not_taken_for_empty_during_a_store():
    async def scenario(world):
        gateway = await world.client("gateway")
        top = (await gateway.mkdir(ROOT_INO, b"top", 0o755)).ino
        slow_replies(world)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(store, gateway, top, b"c")
            await trio.sleep(0.5)
            assert (await gateway.getattr(top)).size == 1

    run(scenario)


def test_readers_keep_the_replaced_file_and_then_see_the_new_one():
    async def scenario(world):
        gateway, other, top = await delegated(world)
        readers = gateway, other
        handles = [await f.open((await f.lookup(top, b"a")).ino, os.O_RDONLY) for f in readers]
        await store(gateway, top, b"a", b"new" * 40_000)
        await trio.sleep(30)
        for files, handle in zip(readers, handles, strict=True):
            assert await files.read(handle, 0, 9) == b"data"
            assert await get(files, top, b"a") == b"new" * 40_000

    run(scenario)


def test_a_store_whose_reply_is_lost_takes_effect_once():
    async def scenario(world):
        gateway, other, top = await delegated(world)
        world.lose.append(lambda method, _: method == "meta.mutate")
        attr = await store(gateway, top, b"c", replaces=0)
        assert (await other.lookup(top, b"c")).ino == attr.ino
        with pytest.raises(FsError) as error:
            await store(gateway, top, b"c", replaces=0)
        assert error.value.errno == errno.ESTALE

    run(scenario)


def test_waiting_changes_share_one_attempt_to_get_a_delegation():
    async def scenario(world):
        gateway, other = await world.client("gateway"), await world.client("other", delegate=False)
        top = (await other.mkdir(ROOT_INO, b"top", 0o755)).ino
        await gateway.getattr(top)
        await store(gateway, top, b"first")
        attempts = []

        async def lose_at_once(inode, *_):
            attempts.append(inode.ino)
            await trio.sleep(0.1)

        gateway.client.ownership.request_write = lose_at_once
        async with trio.open_nursery() as nursery:
            for number in range(16):
                nursery.start_soon(store, gateway, top, b"%d" % number)
        assert attempts == [top]
        assert (await other.getattr(top)).size == 17

    run(scenario)
