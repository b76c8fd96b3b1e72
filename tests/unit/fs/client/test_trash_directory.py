"""Tests that the trash directory lists all entries, in order and at linear cost."""

from __future__ import annotations

import contextlib
import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands
from cfs.fs.client import numbers, trash
from cfs.fs.client.files import Files
from cfs.fs.client.trash import TRASH
from cfs.fs.meta.shard.trash import set_retention
from cfs.fs.trash.entries import horizon_ns
from tests.unit.fs.client.world import World, run


async def fill_trash(world: World, files: Files, count: int, name: bytes = b"top") -> None:
    """Fill the trash with deleted test files and directories.

    Create and remove `count` files in 10 directories, and every third directory.
    """
    keep = commands.Batch(world.clock.time_ns(), (commands.SetTrash(keep_s=3600),))
    await world.groups[1].propose(commands.encode_batch(keep))
    top = await files.mkdir(ROOT_INO, name, 0o755)
    for number in range(10):
        folder = await files.mkdir(top.ino, b"d%d" % number, 0o755)
        for index in range(count // 10):
            fh, _ = await files.create_file(folder.ino, b"f%d" % index, 0o644, os.O_RDWR)
            await files.release(fh)
        await files.sync()
        for index in range(count // 10):
            await files.unlink(folder.ino, b"f%d" % index)
        if number % 3 == 0:
            await files.rmdir(top.ino, b"d%d" % number)
    await files.sync()


async def trash_entries(files: Files, among: str = "") -> list[dict[str, Any]]:
    """Read all trash entries, as `cfs trash list` does."""
    entries: list[dict[str, Any]] = []
    position = "0.0.0" + among
    while position:
        attribute = b"user.cfs.entries." + position.encode()
        value = await files.getxattr(TRASH, attribute)
        if len(value) > 128:  # like Python, which retries if its first buffer is too small
            assert await files.getxattr(TRASH, attribute) == value
        assert len(value) <= 65_536
        page = json.loads(value)
        entries += page["entries"]
        position = page["next"]
    return entries


async def listed(files: Files, limit: int) -> list[bytes]:
    """List the trash like a kernel whose buffer holds only part of each batch of entries."""
    handle, cookie, names = await files.opendir(TRASH), 0, []
    while page := await files.readdir(handle, cookie, limit):
        taken = page[: max(1, len(page) * 2 // 3)]
        names += [listed_entry.name for listed_entry in taken]
        cookie = taken[-1].cookie
    await files.releasedir(handle)
    return names


@pytest.fixture(autouse=True)
def small_pages(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(trash, "PAGE", 40)
    monkeypatch.setattr(trash, "MERGED", 16)
    monkeypatch.setattr(trash, "REPLY_BYTES_MAX", 6000)
    return


def test_entries_are_listed_with_paths_and_purged_in_bulk() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        assert await trash_entries(files) == []
        await fill_trash(world, files, 200)
        entries = await trash_entries(files)
        wanted = {f"/top/d{n}/f{index}" for n in range(10) for index in range(20)}
        wanted |= {f"/top/d{n}" for n in range(0, 10, 3)}
        assert {e["directory"].rstrip("/") + "/" + e["name"] for e in entries} == wanted
        assert [os.fsencode(e["entry"]) for e in entries] == await listed(files, 30)
        assert entries == sorted(entries, key=lambda e: e["removed_ns"]), "the newest comes last"
        listed_entry = entries[77]
        same = await files.getxattr(TRASH, b"user.cfs.entry." + os.fsencode(listed_entry["entry"]))
        assert json.loads(same) == {
            name: listed_entry[name] for name in listed_entry if name != "entry"
        }
        parent = listed_entry["parent"]
        among = await trash_entries(files, f".{parent}")
        assert among == [e for e in entries if e["parent"] == parent]
        numbers = b" ".join(b"%d" % e["ino"] for e in among)
        await files.setxattr(TRASH, b"user.cfs.purge", numbers)
        assert await trash_entries(files) == [e for e in entries if e["parent"] != parent]
        with pytest.raises(FsError):
            await files.setxattr(TRASH, b"user.cfs.purge", b"all")

    run(scenario, seeds=1)


def test_listing_cost_is_linear() -> None:
    calls: list[int] = []

    async def scenario(world: World) -> None:
        files = await world.client("a")
        for count in (100, 1000):
            await fill_trash(world, files, count, b"%d" % count)
            before = len(world.log)
            entries = await trash_entries(files)
            assert len(entries) >= count
            calls.append(len(world.log) - before)
            purged = world.calls("meta.purge")
            numbers = b" ".join(b"%d" % e["ino"] for e in entries)
            await files.setxattr(TRASH, b"user.cfs.purge", numbers)
            assert world.calls("meta.purge") == purged + 1
        assert calls[1] < 11 * calls[0]

    run(scenario, seeds=1)


def test_invalid_positions_and_inode_numbers_are_refused() -> None:
    """Test that corrupted trash requests, sent as xattrs, yield a result or a POSIX error."""
    rng = random.Random(9)

    def changed(value: bytes) -> bytes:
        damaged = bytearray(value)
        for _ in range(rng.choice((1, 1, 3))):
            damaged[rng.randrange(len(damaged))] ^= 1 << rng.randrange(8)
        return bytes(damaged)

    async def scenario(world: World) -> None:
        files = await world.client("a")
        await fill_trash(world, files, 10)
        last = (await trash_entries(files))[-1]
        refused = 0
        for _ in range(200):
            position = b"0.%d.%d.%d" % (last["removed_ns"], last["ino"], last["parent"])
            with contextlib.suppress(FsError):
                await files.getxattr(TRASH, b"user.cfs.entries." + changed(position))
                refused -= 1
            with contextlib.suppress(FsError):
                await files.setxattr(TRASH, b"user.cfs.purge", changed(b"%d 5" % (1 << 62)))
                refused -= 1
            refused += 2
        assert refused > 100

    run(scenario, seeds=1)


def test_queued_removal_appears_in_the_trash() -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        await fill_trash(world, files, 10)
        before = len(await trash_entries(files))
        top = await files.mkdir(ROOT_INO, b"more", 0o755)
        await files.readdir(await files.opendir(top.ino), 0)
        fh, _ = await files.create_file(top.ino, b"f", 0o644, os.O_RDWR)
        await files.release(fh)
        await files.sync()
        await files.unlink(top.ino, b"f")  # applied locally and queued
        assert len(await trash_entries(files)) == before + 1

    run(scenario)


@pytest.mark.parametrize("client", ["running", "cut off", "new"])
def test_every_client_keeps_removed_bytes_once_the_trash_is_turned_on(client: str) -> None:
    async def scenario(world: World) -> None:
        files = await world.client("a")
        await files.make_directories("/d")
        await files.sync()
        if client == "cut off":
            world.cut.add("a")
        await set_retention(world.services[1].shard_leader(0), commands.SetTrash(keep_s=3600))
        world.cut.clear()
        if client == "new":
            files = await world.client("b")
        await files.write_file("/d/f", b"text")
        await files.unlink((await files.walk("/d")).ino, b"f")
        await trio.sleep(5)
        (entry,) = await trash_entries(files)
        assert await files.read_file(f"/.snapshots/.trash/{entry['entry']}") == b"text"

    run(scenario)


@pytest.mark.parametrize("delegate", [True, False])
def test_a_removed_hard_link_is_listed_and_restored(*, delegate: bool) -> None:
    async def scenario(world: World) -> None:
        await set_retention(world.services[1].shard_leader(0), commands.SetTrash(keep_s=3600))
        files = await world.client("a", delegate=delegate)
        top = (await files.make_directories("/d")).ino
        file = await files.write_file("/d/stays", b"text")
        await files.link(file.ino, top, b"goes")
        assert files.try_unlink(top, b"goes") is None
        await files.unlink(top, b"goes")
        assert [listed_entry.name for listed_entry in await files.list_directory("/d")] == [
            b"stays"
        ]
        (entry,) = await trash_entries(files, f".{top}")
        assert (entry["name"], entry["file"], entry["size"]) == ("goes", file.ino, 4)
        await files.rename(TRASH, os.fsencode(entry["entry"]), top, b"goes")
        back = await files.walk("/d/goes")
        assert (back.ino, back.nlink, await trash_entries(files)) == (file.ino, 2, [])

    run(scenario)


@pytest.mark.parametrize("error_ns", [10**17, -(10**17)])
def test_the_age_of_entries_counts_from_the_earlier_clock(
    error_ns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(world: World) -> None:
        value = await (await world.client("a")).getxattr(TRASH, trash.NOW)
        now_ns = int(value)
        assert abs(now_ns - world.clock.time_ns()) < 10**6
        local = SimpleNamespace(time_ns=lambda: now_ns + error_ns)
        monkeypatch.setattr("cfs.fs.trash.entries.time", local)
        calls: Any = SimpleNamespace(root=Path("/"), getxattr=lambda _path, _name: value)
        assert horizon_ns(calls, 1) == now_ns + min(0, error_ns) - 10**9

    run(scenario, seeds=1)


@pytest.mark.parametrize("root", [ROOT_INO, 2, 127 << 47 | 12345])
def test_each_volume_s_trash_has_an_inode_number_of_its_own(root: int) -> None:
    ino = trash.trash_ino(root)
    assert (trash.is_trash(ino), trash.root_of(ino, 0)) == (True, root)
    assert numbers.inode_of(numbers.reported(ino)) == ino
    others = root, *(numbers.snapshot_ino(slot, root) for slot in (0, 1, numbers.SLOTS + 1))
    assert not any(map(trash.is_trash, others))
