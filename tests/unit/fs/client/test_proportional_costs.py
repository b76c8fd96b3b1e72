"""Sorted listings and trash searches read only their result, once the cluster is at level 5."""

from __future__ import annotations

import json

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.errors import FsError
from cfs.core.meta.keys import name_hash
from cfs.fs.client import sorted_names, trash
from cfs.fs.client.leases import drops
from cfs.fs.client.shards import session
from cfs.fs.client.trash import TRASH
from cfs.fs.gateway.s3.objects import order
from cfs.fs.meta.shard import trash as shard_trash
from cfs.fs.meta.shard.leader import LINGERING_MAX
from cfs.net.tasks import run_all
from tests.unit.fs.client.test_trash_directory import fill_trash, trash_entries
from tests.unit.fs.client.world import run


async def children(files, query):
    entries, position = [], f"0.0.0.{query}"
    while position:
        page = json.loads(await files.getxattr(TRASH, trash.CHILDREN + position.encode()))
        entries += page["entries"]
        position = page["next"]
    return sorted(entry["entry"] for entry in entries)


def test_an_existing_trash_is_indexed_when_the_level_is_raised(monkeypatch):
    monkeypatch.setattr(trash, "REPLY_BYTES_MAX", 1000)

    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 300)
        await trio.sleep(20)
        everything = await trash_entries(files)
        with pytest.raises(FsError, match="ENODATA"):
            await files.getxattr(TRASH, trash.INDEX)
        assert (world.calls("meta.find_trash"), world.shared.state.get(b"Y")) == (0, None)
        world.map = replace(world.map, level=levels.newest())
        files = await world.client("b")
        await trio.sleep(20)
        scans, one = world.calls("meta.trash"), everything[77]
        parent = one["parent"]
        assert await children(files, f"{parent}.{name_hash(one['name'].encode())}") == [
            one["entry"]
        ]
        assert world.calls("meta.find_trash") == 1
        siblings = [entry["entry"] for entry in everything if entry["parent"] == parent]
        assert await children(files, parent) == siblings
        assert world.calls("meta.trash") == scans

    run(scenario, seeds=1, level=levels.SHARD_INDEXES - 1)


def test_paths_in_the_trash_survive_an_overflow_of_their_cache(monkeypatch):
    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 10, b"one")
        await fill_trash(world, files, 10, b"two")
        await fill_trash(world, files, 10, b"three")
        expected = await trash_entries(files)
        monkeypatch.setattr(trash, "PATHS_MAX", 2)
        assert await trash_entries(files) == expected

    run(scenario, seeds=1)


def test_a_changed_directory_is_listed_without_another_scan(monkeypatch):
    monkeypatch.setattr(order, "INDEXED_NAMES", 10)
    monkeypatch.setattr(sorted_names, "PAGE", 4)

    async def scenario(world):
        writer, gateway = await world.client("a"), await world.client("b")
        top = (await writer.make_directories("/d")).ino
        hidden = [f".s3~{number}" for number in range(8)]
        for name in [*hidden, *"cdefghij"]:
            await writer.write_file(f"/d/{name}", b"")
        windows = order.Order(gateway)
        assert (await windows.names(top, b"", continued=False))[0].whole
        await trio.sleep(1)
        await writer.write_file("/d/b", b"")
        await gateway.make_directories("/d/a")
        await writer.unlink(top, b"c")
        scans = world.calls("meta.readdir")
        window, _, _ = await windows.names(top, b"", continued=False)
        assert (window.names, window.whole) == ([b"a/", b"b", b"d", b"e"], False)
        window, _, _ = await windows.names(top, b"h\0", continued=True)
        assert (window.names, window.whole) == ([b"i", b"j"], True)
        assert world.calls("meta.readdir") == scans

    run(scenario, seeds=1)


def test_sorted_listings_of_empty_directories_count_against_the_cache(monkeypatch):
    monkeypatch.setattr(order, "KEPT_NAMES", 80)

    async def scenario(world):
        gateway = await world.client("a")
        windows = order.Order(gateway)
        inos = [(await gateway.make_directories(f"/{number}")).ino for number in range(30)]
        listed = [(await windows.names(ino, b"", continued=False))[0] for ino in inos]
        for ino, old in zip(inos[-10:], listed[-10:], strict=True):
            assert (await windows.names(ino, b"", continued=False))[0] is old
        assert (await windows.names(inos[-11], b"", continued=False))[0] is not listed[-11]

    run(scenario, seeds=1)


def test_concurrent_callers_create_the_same_parents():
    async def scenario(world):
        files = await world.client("a", delegate=False)
        await run_all(files.make_directories, ["/a/b/1", "/a/b/2", "/a/b/3"])
        assert len(await files.list_directory("/a/b")) == 3

    run(scenario, seeds=1)


def test_a_purge_slows_down_for_a_stalled_reaper_but_finishes(monkeypatch):
    monkeypatch.setattr(shard_trash, "BACKLOG_MAX", 0)
    monkeypatch.setattr(shard_trash, "PURGE_RATE_MIN", 1)

    async def scenario(world):
        files = await world.client("a")
        await fill_trash(world, files, 10)
        inos = [b"%d" % entry["ino"] for entry in await trash_entries(files)]
        world.services[1].shard_leader(0).table.opened = lambda _ino: True
        await files.setxattr(TRASH, trash.PURGE, inos.pop())
        began = trio.current_time()
        await files.setxattr(TRASH, trash.PURGE, b" ".join(inos))
        assert trio.current_time() - began >= shard_trash.BACKLOG_WAIT_S
        assert (await trash_entries(files), world.calls("meta.purge")) == ([], 2)

    run(scenario, seeds=1)


def test_mass_deletions_do_not_pile_up_in_front_of_the_reaper():
    async def scenario(world):
        await fill_trash(world, await world.client("a"), 10)
        leader = world.services[1].shard_leader(0)
        assert (len(leader.lingering), len(leader.orphans)) == (0, 0), "the trash keeps them"
        for ino in range(LINGERING_MAX + 10):
            leader.orphaned(10**6 + ino, lingers=True)
        assert (len(leader.lingering), len(leader.orphans)) == (LINGERING_MAX, 10)

    run(scenario, seeds=1)


def test_leases_are_released_as_fast_as_a_walk_evicts_them(monkeypatch):
    for module in (drops, session):
        monkeypatch.setattr(module, "DROPS_MAX", 4)

    async def scenario(world):
        writer = await world.client("a")
        for number in range(300):
            await writer.mkdir(1, b"%d" % number, 0o755)
        await writer.close()
        files = await world.client("b", inodes=32)
        await files.list_directory("/")
        held = world.services[1].shard_leader(0).table.sessions[files.client.session.id].read
        assert len(held) >= 300
        await trio.sleep(6)
        assert len(held) <= 40

    run(scenario, seeds=1)
