"""A client's cache, and its leases in the shard, stay within their limits under any workload."""

from __future__ import annotations

import os

import pytest
import trio

from cfs.core.meta import leases
from tests.unit.fs.client.world import run

COUNT = 200
LIMITS = {"inodes": 48, "writable": 16, "delegated": 8}


async def write(a, _b, number):
    await a.write_file(f"/d/{number}", b"x")


async def write_and_remove(a, b, number):
    await write(a, b, number)
    await a.sync()
    await a.unlink((await a.walk("/d")).ino, b"%d" % number)


async def write_and_remove_at_once(a, b, number):
    await write(a, b, number)
    await a.unlink((await a.walk("/d")).ino, b"%d" % number)
    await trio.sleep(0.02)


async def copy_like_rsync(a, _b, number):
    directory = (await a.walk("/d")).ino
    attr = await a.write_file("/d/new", bytes(100_000))
    await a.setattr(attr.ino, mode=0o600)
    await a.rename(directory, b"new", directory, b"%d" % number)


async def truncate(a, b, number):
    await write(b, a, number)
    await a.setattr((await a.walk(f"/d/{number}")).ino, size=0)


async def publish(a, _b, number):
    directory = (await a.walk("/d")).ino
    await a.write_file("/d/new", b"%d" % number, sync=True)
    await a.rename(directory, b"new", directory, b"current")


async def make_directory(a, _b, number):
    await a.make_directories(f"/d/{number}")
    await a.write_file(f"/d/{number}/f", b"x")


async def make_and_remove_directory(a, _b, number):
    directory = (await a.walk("/d")).ino
    await a.mkdir(directory, b"%d" % number, 0o755)
    await a.sync_names()
    await a.rmdir(directory, b"%d" % number)


async def make_link(a, _b, number):
    await a.symlink((await a.walk("/d")).ino, b"%d" % number, b"target")


async def use_unnamed_file(a, _b, _number):
    fh, _ = await a.create_unnamed((await a.walk("/d")).ino, 0o600, os.O_RDWR)
    await a.write(fh, 0, b"x")
    await a.release(fh)


async def write_for_another_client(a, b, number):
    await write(a, b, number)
    assert await b.read_file(f"/d/{number}") == b"x"


async def consume_files_of_another_client(a, b, number):
    await write_for_another_client(a, b, number)
    await b.unlink((await b.walk("/d")).ino, b"%d" % number)


async def list_files_of_another_client(a, b, number):
    await write(a, b, number)
    if number % 50 == 49:
        for listed in await b.list_directory("/d"):
            await b.getattr(listed.ino)


WORKLOADS = (
    write, write_and_remove, write_and_remove_at_once, copy_like_rsync, truncate, publish,
    make_directory, make_and_remove_directory, make_link, use_unnamed_file,
    write_for_another_client, consume_files_of_another_client, list_files_of_another_client,
)  # fmt: skip


@pytest.mark.parametrize("delegate", [True, False])
@pytest.mark.parametrize("step", WORKLOADS)
def test_neither_client_nor_leader_remembers_every_file(step, delegate):
    async def scenario(world):
        a, b = [await world.client(name, delegate=delegate, **LIMITS) for name in "ab"]
        await a.mkdir(1, b"d", 0o755)
        for number in range(COUNT):
            await step(a, b, number)
        await trio.sleep(10)
        sessions = world.services[1].shard_leader(0).table.sessions
        for client in (a.client, b.client):
            assert len(client.inodes) <= LIMITS["inodes"]
            if (entry := sessions.get(client.session.id)) is not None:
                assert entry.read <= client.inodes.keys()
                assert not entry.opened
            assert len(leases.held_by(world.shared.state, client.session.id)) <= LIMITS["inodes"]

    run(scenario, seeds=1)
