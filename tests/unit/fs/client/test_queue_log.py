"""Tests that a killed process's queued operations survive, or that their programs are fenced."""

from __future__ import annotations

import errno
import os

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.fs.client import recovery_log
from cfs.fs.client.files import Files
from cfs.fs.client.recovery_log import Event
from cfs.fs.client.shards.queue_log import LoggedOp
from tests.unit.fs.client.test_programs import BYSTANDER, JOB, running
from tests.unit.fs.client.test_recovery import Mount, errors_of, memory  # noqa: F401 - a fixture
from tests.unit.fs.client.world import World, run


@pytest.fixture
def mounted(memory):  # noqa: F811
    """A function that runs a scenario with a mount, its delegated directory and another client."""

    def start(scenario) -> None:
        async def main(world: World) -> None:
            mount = Mount(world, memory)
            a, b = await mount.start(), await world.client("b")
            top = (await a.mkdir(1, b"top", 0o755)).ino
            await a.write_file("/top/first", b"old", sync=True)
            await scenario(world, mount, top, b)

        run(main)

    return start


async def take_lock(files: Files, top: int) -> None:
    with running(JOB):
        await files.mkdir(top, b"lock", 0o755)
    assert files.client.queue.concerns(top)


async def fenced(files: Files) -> list[int]:
    programs = []
    for program in (JOB, BYSTANDER):
        with running(program):
            if await errors_of(files.mknod(1, b"%d" % program, 0o644)) == [errno.EIO]:
                programs.append(program)
    return programs


def slow_mutations(method: str, request) -> float:
    return 0.5 * (method == "meta.mutate" and request.session == 1)


@pytest.mark.parametrize("stage", ["queued", "call_delay", "reply_delay"])
@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_lock_file_survives_and_keeps_a_waiting_rival_out(mounted, stage, has_checkpoint):
    async def scenario(world, mount, top, b):
        async def rival():
            assert await errors_of(b.mkdir(top, b"lock", 0o755)) == [errno.EEXIST]

        a = mount.files
        await take_lock(a, top)
        if stage != "queued":
            setattr(world, stage, slow_mutations)
            await trio.sleep(0.1)
        if has_checkpoint:
            a.client.recovery_log.checkpoint(msgspec.msgpack.encode(a.state()))
        state = mount.kill()
        async with trio.open_nursery() as tasks:
            world.call_delay = slow_mutations
            tasks.start_soon(mount.start, state)
            await trio.sleep(0.1)
            await rival()
        assert not await fenced(mount.files)
        await mount.files.rmdir(top, b"lock")
        await mount.files.sync()

    mounted(scenario)


@pytest.mark.old_level
@pytest.mark.parametrize("is_stored", [False, True])
def test_no_operation_survives_without_one_from_before_the_upgrade(memory, is_stored):  # noqa: F811
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a, b = await mount.start(), await world.client("b")
        top = (await a.mkdir(1, b"top", 0o755)).ino
        await a.write_file("/top/first", b"old", sync=True)
        await a.mknod(top, b"earlier", 0o644)
        if is_stored:
            await a.sync()
        world.raise_level()
        await a.mknod(top, b"later", 0o644)
        assert a.client.queue.length == 2 - is_stored
        await mount.replace("kill")
        await trio.sleep(5)
        assert len(await b.list_directory("/top")) == 1 + 2 * is_stored

    run(scenario, seeds=1, level=levels.WRITE_GRACE - 1)


def test_operations_take_effect_once_although_successors_are_killed_too(mounted):
    async def scenario(world, mount, top, b):
        for number in range(150):
            await mount.files.mknod(top, b"new", 0o644)
            await mount.files.rename(top, b"new", top, b"%d" % number)
        world.reply_delay = slow_mutations
        for seconds in (0.2, 0.7):
            with trio.move_on_after(seconds) as life:
                await mount.replace("kill")
            assert life.cancelled_caught
        await (await mount.replace("kill")).sync()
        assert len(await b.list_directory("/top")) == 151

    mounted(scenario)


@pytest.mark.parametrize("size", [3, 100_000])
def test_a_rename_survives_with_the_commit_ahead_of_it(mounted, size):
    async def scenario(world, mount, top, b):
        a = mount.files
        ino = (await a.write_file("/top/new", b"x" * size)).ino
        await a.client.queue.drained()
        world.call_delay = slow_mutations
        if size > a.client.limits.inline_awaited:
            a.client.writeback.flush_soon([a.client.inodes.file(ino)])
            await trio.sleep(0.1)
            assert not a.try_rename(top, b"new", top, b"first"), "this commit is not chained"
            await a.client.commit(ino)
        assert a.try_rename(top, b"new", top, b"first")
        await mount.replace("kill")
        assert await b.read_file("/top/first") == b"x" * size

    mounted(scenario)


def test_a_large_commit_survives_with_the_operation_behind_it(mounted):
    async def scenario(world, mount, top, b):
        a, data = mount.files, b"x" * 100_000
        file = a.client.inodes.file((await a.write_file("/top/new", data)).ino)
        await a.client.queue.drained()
        world.call_delay = slow_mutations
        a.client.writeback.flush_soon([file])
        await trio.sleep(0.1)
        await a.write_file("/top/done", b"")
        assert file.unclean
        await mount.replace("kill")
        assert [await b.read_file(f"/top/{name}") for name in ("new", "done")] == [data, b""]

    mounted(scenario)


@pytest.mark.parametrize("is_released", [False, True])
def test_a_program_is_fenced_if_a_rival_has_taken_its_lock_file_meanwhile(mounted, is_released):
    async def scenario(world, mount, top, b):
        await take_lock(mount.files, top)
        state = mount.kill()
        world.cut.add("a")
        await b.mkdir(top, b"lock", 0o755)
        if is_released:
            await b.rmdir(top, b"lock")
        world.cut.clear()
        await mount.start(state)
        assert await fenced(await mount.replace("kill")) == [JOB]

    mounted(scenario)


def test_a_cancelled_operation_is_not_sent_by_a_successor(mounted):
    async def scenario(_world, mount, top, b):
        await take_lock(mount.files, top)
        mount.files.client.session.data_lane_of(0).cancel(lambda _op: FsError(errno.EIO))
        assert await fenced(await mount.replace("kill")) == [JOB]
        await b.mkdir(top, b"lock", 0o755)

    mounted(scenario)


def test_a_program_whose_lock_expires_between_two_processes_changes_nothing_more(mounted):
    async def scenario(world, mount, top, b):
        a = mount.files
        with running(JOB):
            fh, attr = await a.create_file(1, b"guard", 0o644, os.O_RDWR)
            await a.setlk(attr.ino, 1, 0, 9, meta.LockKind.WRITE, 7, wait=False, fh=fh)
            assert a.try_unlink(top, b"first")
        state = mount.kill()
        await world.services[1].shard_leader(0).revocations.expire(state.session)
        assert await fenced(await mount.start(state)) == [JOB]
        assert await b.read_file("/top/first") == b"old"

    mounted(scenario)


@pytest.mark.parametrize("later", [(), ("kill", "remount")])
def test_the_original_of_a_lost_copy_is_not_removed(mounted, later):
    async def scenario(_world, mount, top, _b):
        with running(JOB):
            await mount.files.write_file("/copy", b"old")
        await mount.files.client.queue.drained()
        a = await mount.replace("kill", *later)
        with running(BYSTANDER):
            await a.rename(top, b"first", top, b"original")
        with running(JOB):
            assert await errors_of(a.unlink(top, b"original")) == [errno.EIO]
        a = await mount.replace(*later)
        with running(JOB):
            await a.unlink(top, b"original")

    mounted(scenario)


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("rival", ["takes the lock", "takes it before the kill", "only lists"])
def test_the_names_of_a_finished_job_are_lost_with_its_lock(mounted, rival, is_local):
    async def scenario(world, mount, top, b):
        async def set_lock(files, fh=None):
            await files.setlk(ino, 1, 0, 1, meta.LockKind.WRITE, 1, wait=True, flock=True, fh=fh)

        a, ino = mount.files, (await b.write_file("/lock", b"", sync=True)).ino
        with running(JOB):
            fh = await a.open(ino, os.O_RDWR)
            for _ in range(6 if is_local else 1):
                await set_lock(a, fh)
        await a.mkdir(top, b"warm", 0o755)
        await a.sync()
        world.cut.add("a")
        with running(BYSTANDER):
            await a.mkdir(top, b"before", 0o755)
        await take_lock(a, top)
        world.nursery.start_soon(a.release, fh)
        await trio.sleep(0.1)
        if rival != "only lists":
            await set_lock(b)
        if rival == "takes it before the kill":
            world.call_delay = lambda method, _: 100 * (method == "meta.mutate")
            world.cut.clear()
            await trio.sleep(10)
            world.cut.add("a")
        state = mount.kill()
        world.call_delay = None
        assert len(await b.list_directory("/top")) == 2
        world.cut.clear()
        await mount.start(state)
        names = {entry.name for entry in await b.list_directory("/top")}
        assert b"before" in names
        assert (b"lock" in names) == (rival == "only lists")

    mounted(scenario)


def test_a_successor_stops_sending_names_whose_lock_it_loses_meanwhile(mounted):
    async def scenario(world, mount, top, b):
        def cut_off(method, request):
            if method == "meta.mutate" and request.chained and request.session == 1:
                world.call_delay = None
                world.cut.add("a")
                return 1000
            return 0

        a, ino = mount.files, (await b.write_file("/lock", b"", sync=True)).ino
        with running(JOB):
            fh = await a.open(ino, os.O_RDWR)
            await a.setlk(ino, 1, 0, 1, meta.LockKind.WRITE, 1, wait=True, flock=True, fh=fh)
        await take_lock(a, top)
        state = mount.kill()
        world.call_delay = cut_off
        async with trio.open_nursery() as tasks:
            tasks.start_soon(mount.start, state)
            await b.setlk(ino, 1, 0, 1, meta.LockKind.WRITE, 1, wait=True, flock=True)
            assert len(await b.list_directory("/top")) == 1
            world.cut.clear()
        assert len(await b.list_directory("/top")) == 1

    mounted(scenario)


@pytest.mark.parametrize("learns", ["the first daemon", "its successor"])
@pytest.mark.parametrize("taken", [b"done", b"other"])
def test_the_lost_rename_of_a_parent_is_reported_after_a_kill(mounted, learns, taken):
    async def scenario(world, mount, top, b):
        a = mount.files
        new = (await a.mkdir(top, b"new", 0o755)).ino
        fh, _ = await a.create_file(new, b"result", 0o644, os.O_RDWR)
        await a.sync()
        world.cut.add("a")
        await a.rename(top, b"new", top, b"done")
        await b.mkdir(top, taken, 0o755)
        if learns == "the first daemon":
            world.cut.clear()
            await trio.sleep(10)
        state = mount.kill()
        world.cut.clear()
        await mount.start(state)
        files = await mount.replace("kill")
        assert await errors_of(files.fsync(fh), files.fsync(fh)) == [
            errno.EIO if taken == b"done" else 0,
            0,
        ]

    mounted(scenario)


@pytest.mark.old_level
def test_the_previous_release_can_read_the_log_until_the_level_is_raised(memory):  # noqa: F811
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a = await mount.start()
        top = (await a.mkdir(1, b"top", 0o755)).ino
        await a.write_file("/top/first", b"")
        await take_lock(a, top)
        assert max(record.event for record in recovery_log.read(memory)) <= Event.SESSION_OPENED

    run(scenario, level=levels.WRITE_GRACE - 1)


def test_golden_bytes():
    op = meta.Unlink(parent=1, name=b"f")
    logged = LoggedOp(2, op, chained=True, program=3, inos=(1, 4), versions={1: 5}, seq=6)
    fields = b"\x02" + msgspec.msgpack.encode(op) + bytes.fromhex("c3 03 920104 810105 06 c2")
    assert msgspec.msgpack.decode(b"\x98" + fields, type=LoggedOp) == logged
    logged.locks, logged.moves_directory = frozenset({7}), True
    assert msgspec.msgpack.encode(logged) == b"\x9a" + fields + bytes.fromhex("9107 c3")
