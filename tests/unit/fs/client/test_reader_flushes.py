"""A reader flushes a delegation without taking it: the costs, the fallbacks and the races."""

from __future__ import annotations

import errno
import os
from typing import Any

import msgspec
import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.busy_directories import REPEATS
from cfs.fs.meta.shard.reader_flushes import FLUSH_S
from tests.unit.fs.client.test_compounds import DATA, costs, get, hand_off, is_absent, publish, put
from tests.unit.fs.client.world import World, run

WARM = 12


async def flushing(world: World) -> tuple[Files, Files, int]:
    """Return a writer, a reader and a directory, after `WARM` handoffs."""
    a, b = [await world.client(name) for name in "ab"]
    top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
    await a.sync()
    for number in range(WARM):
        await trio.sleep(0.2)  # the writer's pauses end
        await hand_off(a, b, top, range(number, number + 1))
    assert a.client.delegations.is_delegated(top) == (world.map.level >= levels.READER_FLUSHES)
    world.log.clear()
    return a, b, top


def flushes(world: World) -> int:
    return sum(bool(getattr(request, "flush", 0)) for _, _, request in world.log)


def is_release(_method: str, request: Any) -> bool:
    return any(isinstance(op, meta.Release) for op in getattr(request, "ops", ()))


def test_a_handoff_takes_one_commit() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        with costs(world) as counts:
            await hand_off(a, b, top, range(20, 40))
        assert counts == {"getattr": 20, "recall": 20, "mutate": 20, "commits": 20}
        assert not a.client.leases.given_up
        assert not a.client.ownership.files

    run(scenario)


@pytest.mark.old_level
def test_no_flush_is_requested_below_its_level() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        await hand_off(a, b, top, range(20, 40))
        assert not any(getattr(request, "flushes", False) for _, _, request in world.log)

    run(scenario, seeds=1, level=levels.READER_FLUSHES - 1)


def test_the_messages_keep_their_golden_bytes() -> None:
    messages = {
        "99010203000000c2c304": meta.GetAttr(shard=1, session=2, ino=3, flushes=True, layout=4),
        "9a01020090908090009003": meta.Recall(shard=1, session=2, at=0, leases=(), flush=3),
        "9390c3c4016e": meta.RecallReply(newest=b"n"),
    }
    assert [msgspec.msgpack.encode(m).hex() for m in messages.values()] == list(messages)


@pytest.mark.parametrize("repeats", [REPEATS, REPEATS + 2])
def test_only_one_walk_may_repeat_a_flush(repeats: int) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        await b.list_directory("/")
        for number in range(20, 32):
            await trio.sleep(0.3)
            await hand_off(a, b, top, range(number, number + 1))
        await publish(a, top, b"new")
        assert (await b.lookup(ROOT_INO, b"top")).size == WARM + 13
        for _ in range(repeats):
            await b.getattr(top)
        assert await get(b, top, b"new") == DATA
        assert a.client.delegations.is_delegated(top) == (repeats == REPEATS)

    run(scenario, seeds=1)


def test_a_quiet_directory_is_leased_again() -> None:
    async def scenario(world: World) -> None:
        _, b, top = await flushing(world)
        for _ in range(2):
            assert b.lease_epoch(top) is None
            await b.getattr(top)
        assert b.lease_epoch(top) is not None

    run(scenario, seeds=1)


def test_a_reader_of_other_files_stops_asking_for_flushes() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        for number in range(20, 40):
            await publish(a, top, b"%d" % number)
            await b.getattr(top)
            assert await get(b, top, b"11") == DATA
            await trio.sleep(0.1)
        assert flushes(world) == 2, "the second shows that the first file was not used"

    run(scenario, seeds=1)


def test_a_directory_with_two_writers_is_not_flushed() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        await put(await world.client("c"), top, b"other")
        await trio.sleep(2)
        await publish(a, top, b"new")
        assert a.client.delegations.is_delegated(top)
        assert (await b.getattr(top)).size == WARM + 2
        assert not flushes(world)

    run(scenario, seeds=1)


@pytest.mark.parametrize("state", ["open", "dirty", "committing", "removed"])
def test_without_a_finished_file_the_delegation_is_recalled(state: str) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        fh, attr = await a.create_file(top, b"part", 0o644, os.O_WRONLY)
        await a.rename(top, b"part", top, b"new")
        if state != "open":
            await a.write(fh, 0, DATA)
            await a.release(fh)
        if state == "committing":
            assert a.client.writeback.queue_commit(a.client.inodes.file(attr.ino), awaited=True)
        elif state == "removed":
            await a.unlink(top, b"new")
        assert (await b.getattr(top)).size == WARM + (state != "removed")
        assert flushes(world) == 1
        assert not a.client.delegations.is_delegated(top)

    run(scenario, seeds=1)


def test_a_later_read_does_not_rely_on_an_earlier_flush() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        world.reply_delay = lambda *call: 0.1 * is_release(*call)
        await publish(a, top, b"first")
        world.nursery.start_soon(b.getattr, top)
        await trio.sleep(0.01)
        await a.setattr(top, mode=0o700)
        assert (await b.getattr(top)).mode & 0o777 == 0o700
        assert a.client.delegations.is_delegated(top)

    run(scenario)


def test_the_file_and_its_name_stay_coherent_on_both_clients() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        await a.rename(top, b"11", top, b"moved")
        await b.getattr(top)
        await b.write(await b.open((await b.lookup(top, b"moved")).ino, os.O_WRONLY), 0, b"x")
        assert a.client.delegations.is_delegated(top)
        assert await get(a, top, b"moved") == b"x" + DATA[1:]
        assert await is_absent(b, top, b"11")

    run(scenario)


def test_the_kernel_forgets_the_file_before_its_release() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        released: list[bool] = []

        async def let_go(_inos: Any) -> None:
            await trio.sleep(0.1)
            released.append(any(is_release(method, request) for method, _, request in world.log))

        a.client.kernel.let_go = let_go
        await hand_off(a, b, top, range(20, 21))
        assert released == [False]

    run(scenario, seeds=1)


@pytest.mark.parametrize("fault", ["slow", "stall", "election", "lost reply"])
def test_a_read_sees_the_file_through_a_fault(fault: str) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)

        async def disturb() -> None:
            await trio.sleep(10 if fault == "stall" else 0.01)
            world.cut.clear()
            if fault == "election":
                world.lead(2)

        if fault == "stall":
            world.cut.add("a")
        elif fault == "lost reply":
            world.lose.append(is_release)
        else:
            delay_s = 1.5 * FLUSH_S if fault == "slow" else 0.1
            world.call_delay = lambda *call: delay_s * is_release(*call)
        await publish(a, top, b"new")
        world.nursery.start_soon(disturb)
        assert (await b.getattr(top)).size == WARM + 1
        assert flushes(world)
        assert await get(b, top, b"new") == await get(a, top, b"new") == DATA
        await a.sync()

    run(scenario)


def test_a_repeated_release_does_not_wait_for_the_files_next_writer() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        await publish(a, top, b"new")
        ino = (await a.lookup(top, b"new")).ino
        world.lose.append(is_release)
        world.call_delay = lambda *call: 0.2 * (is_release(*call) and not world.lose)
        world.nursery.start_soon(b.getattr, top)
        await trio.sleep(0.05)
        with trio.fail_after(1):
            await b.write(await b.open(ino, os.O_WRONLY), 0, b"x")

    run(scenario)


@pytest.mark.parametrize("conflicts", [True, False])
def test_a_prefix_remains_if_the_lease_is_revoked_before_its_release(conflicts) -> None:
    async def scenario(world: World) -> None:
        world.lock_grace_s = 0
        a, b, top = await flushing(world)
        ino = await put(a, top, b"part")
        await a.sync()
        await a.rename(top, b"part", top, b"new")
        world.cut.add("a")
        request = meta.Recall(shard=0, session=a.client.session.id, at=0, leases=(), flush=top)
        world.nursery.start_soon(a.on_recall, None, request, b"")
        await trio.sleep(0.01)
        assert a.client.leases.given_up == {ino}
        await a.mknod(top, b"later", 0o644)
        await (b.setattr(ino, mtime_ns=5) if conflicts else b.setattr(ino, mode=0o600))
        world.cut.clear()
        await a.client.queue.drained()
        assert await is_absent(b, top, b"new") == conflicts
        assert await is_absent(b, top, b"later") == conflicts
        assert conflicts or await get(b, top, b"new") == DATA

    run(scenario)


def test_a_file_whose_commit_is_refused_gets_no_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise FsError(errno.EDQUOT)

    async def scenario(world: World) -> None:
        a, b, top = await flushing(world)
        row = OPERATIONS[meta.Commit]._replace(apply=refuse)
        monkeypatch.setitem(OPERATIONS, meta.Commit, row)
        await publish(a, top, b"new")
        await b.getattr(top)
        assert await is_absent(b, top, b"new")
        assert await get(b, top, b"new.part") == b""
        with pytest.raises(FsError):
            await a.sync()

    run(scenario, seeds=1)
