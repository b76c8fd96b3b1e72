"""Tests that quotas and key rotations lose nothing that a silent client has accepted."""

from __future__ import annotations

import errno
import os

import pytest
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.quota import TREE, USER, Domain
from cfs.core.errors import FsError
from cfs.core.meta import commands, read
from cfs.core.meta.quota_commands import Cap
from cfs.fs.client.files import Files
from cfs.fs.meta.leases import early_losses
from tests.unit.fs.client.test_quotas import ALICE, MIB, ExhaustedRoot, limit
from tests.unit.fs.client.world import World, run


async def apply(world: World, *batch: commands.Command) -> None:
    await world.services[world.shared.leader].shard_leader(0).propose(*batch)


async def clients(world: World) -> tuple[Files, Files]:
    for service in world.services.values():
        service.transactions.call = ExhaustedRoot().call
    a, b = await world.client("a", flush_age_s=1000.0), await world.client("b")
    await a.getattr(1)  # a reply that opens the session grants no lease
    return a, b


def first_limit(domain: Domain, size: int, inodes: int) -> commands.SetCaps:
    cap = Cap(domain=domain, bytes=size, inodes=inodes)
    return commands.SetCaps(term=1, caps=(cap,), version=1, epoch=1)


@pytest.mark.parametrize("case", ["filled", "lowered", "set", "filled after the session's end"])
def test_accepted_writes_are_stored_beyond_the_quota(case: str) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        if case != "set":
            await limit(world, MIB)
        ino = (await a.write_file("/thesis", b"s", sync=True)).ino
        handle = await a.open(ino, os.O_WRONLY)
        await a.write(handle, 1, b"u" * 100_000)
        world.cut.add("a")
        if "end" in case:
            world.silent_session_s = 100
            await trio.sleep(200)
        assert (await b.getattr(ino)).size == 1
        if case == "set":
            await apply(world, first_limit(ALICE, 1, 1))
        elif case == "lowered":
            await limit(world, 1, version=2)
        else:
            await b.write_file("/other", bytes(MIB - 10), sync=True)
        world.cut.clear()
        await a.fsync(handle)
        assert await b.read_file("/thesis") == b"s" + b"u" * 100_000
        with pytest.raises(FsError) as refusal:
            await a.write(handle, 100_001, b"more")
        assert refusal.value.errno == errno.EDQUOT
        with pytest.raises(FsError) as refusal:
            await a.fallocate(handle, 0, 100_001, 4)
        assert refusal.value.errno == errno.EDQUOT

    run(scenario, seeds=1)


@pytest.mark.parametrize("was_limited", [False, True])
def test_accepted_writes_follow_their_file_to_a_full_quota(*, was_limited: bool) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        full = Cap(domain=Domain(USER, 7), bytes=10, inodes=10)
        await apply(world, commands.SetCaps(term=1, caps=(full,), version=1))
        if was_limited:
            await limit(world, MIB, version=2)
        ino = (await a.write_file("/thesis", b"s", sync=True)).ino
        handle = await a.open(ino, os.O_WRONLY)
        await a.write(handle, 1, b"u" * 100_000)
        world.cut.add("a")
        await b.setattr(ino, uid=7)
        await b.sync()
        world.cut.clear()
        await a.fsync(handle)
        assert await b.read_file("/thesis") == b"s" + b"u" * 100_000
        with pytest.raises(FsError) as refusal:
            await a.write(handle, 100_001, b"more")
        assert refusal.value.errno == errno.EDQUOT

    run(scenario, seeds=1)


async def queue_names(world: World, a: Files, b: Files) -> int:
    """Let `a` queue a file that it moves to `/out`, and a later one. Return that directory."""
    inside, out = [(await a.mkdir(1, name, 0o755)).ino for name in (b"in", b"out")]
    await a.write_file("/in/first", b"1")  # fetches inode numbers and the free space
    await a.sync()
    await a.list_directory("/")
    await a.walk("/in")
    world.cut.add("a")
    await a.write_file("/in/moved", b"moved")
    await a.rename(inside, b"moved", out, b"moved")
    await a.write_file("/in/later", b"later")
    assert a.client.queue.length >= 3
    for directory in inside, out:
        await b.setattr(directory, mtime_ns=5)  # takes the delegation
    return out


@pytest.mark.parametrize("room", [0, MIB])
def test_a_new_directory_quota_takes_the_queued_names(room: int) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        out = await queue_names(world, a, b)
        mark = commands.MarkTree(ino=out, project=out, was=0)
        await apply(world, mark, first_limit(Domain(TREE, out), room, room))
        world.cut.clear()
        await a.sync()
        assert await b.read_file("/out/moved") == b"moved"
        assert await b.read_file("/in/later") == b"later"
        assert (await b.walk("/out/moved")).project == out

    run(scenario, seeds=1)


def test_a_retired_key_loses_no_name_behind_a_queued_commit() -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        await queue_names(world, a, b)
        await apply(world, commands.RetireKeys(below=2))
        world.cut.clear()
        await trio.sleep(10)  # the client learns of the new key late
        inline = world.data.inline
        world.data.inline = lambda *data: replace(inline(*data), key_version=2)
        await a.sync()
        for files in a, b:
            assert await files.read_file("/out/moved") == b"moved"
            assert await files.read_file("/in/later") == b"later"

    run(scenario, seeds=1)


@pytest.mark.old_level
@pytest.mark.parametrize("case", ["create", "election", "quota", "lock before", "lock after"])
def test_a_client_that_sleeps_through_an_upgrade_is_protected(case: str) -> None:
    async def scenario(world: World) -> None:
        async def use_the_name() -> None:
            await b.write_file("/in/report", b"lock", sync=True)
            await b.unlink(work, b"report")
            await b.sync()

        a, b = await clients(world)
        work = (await a.mkdir(1, b"in", 0o755)).ino
        await a.write_file("/in/first", b"1")
        await a.sync()
        await a.list_directory("/")
        await a.walk("/in")
        world.cut.add("a")
        await a.write_file("/in/report", b"queued")
        await b.list_directory("/in")  # takes the delegation
        if case == "lock before":
            await use_the_name()
        world.raise_level()
        if case == "election":
            await trio.sleep(15)
            world.lead(2)
        elif case == "quota":
            await apply(world, first_limit(ALICE, 1, 1))
        elif case == "lock after":
            await use_the_name()
        if case != "quota":
            await b.write_file("/in/unrelated", b"x", sync=True)
        world.cut.clear()
        if "lock" in case:
            with pytest.raises(FsError):
                await a.sync()
            assert b"report" not in [entry.name for entry in await b.list_directory("/in")]
        else:
            await a.sync()
            assert await b.read_file("/in/report") == b"queued"

    run(scenario, seeds=1, level=levels.LOST_DELEGATIONS - 1)


@pytest.mark.old_level
@pytest.mark.parametrize("has_election", [False, True])
def test_a_lease_that_was_revoked_before_an_upgrade_earns_credit(*, has_election: bool) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        await limit(world, MIB)
        ino = (await a.write_file("/thesis", b"s", sync=True)).ino
        handle = await a.open(ino, os.O_WRONLY)
        await a.write(handle, 1, b"u" * 100_000)
        world.cut.add("a")
        await b.getattr(ino)
        if has_election:
            world.lead(2)
            await trio.sleep(15)
        world.raise_level()
        await b.write_file("/other", bytes(MIB - 10), sync=True)
        world.cut.clear()
        await a.fsync(handle)
        assert await b.read_file("/thesis") == b"s" + b"u" * 100_000
        sessions = read.sessions(world.services[world.shared.leader].shard_leader(0).group.state)
        assert sum(bool(session.first_loss) for session in sessions.values()) == 1

    run(scenario, seeds=1, level=levels.RETURNING_CLIENTS - 1)


@pytest.mark.old_level
def test_only_the_latest_early_losses_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: World) -> None:
        a, b = await clients(world)
        inos = [(await a.write_file(f"/{name}", b"s", sync=True)).ino for name in "xyz"]
        for ino in inos:
            await a.write(await a.open(ino, os.O_WRONLY), 1, b"unsynced")
        world.cut.add("a")
        for ino in inos:
            await b.getattr(ino)
        losses = world.services[world.shared.leader].shard_leader(0)._early_losses._losses
        assert len(losses) == 2
        assert inos[-1] in {ino for _, ino in losses}
        world.cut.clear()

    monkeypatch.setattr(early_losses, "LOSSES_MAX", 2)
    run(scenario, seeds=1, level=levels.RETURNING_CLIENTS - 1)
