"""Counts the requests of clients that share files and directories, on virtual time."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from cfs.core import levels
from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client.files import Files
from cfs.fs.client.leases.turns import PAUSE_S_MAX
from cfs.fs.meta.leases.turns import PASSED_S_MAX
from tests.unit.fs.client.world import World, run

STEP_S = 0.004
"""The time that a program needs between two operations."""
Step = Callable[[Files, bytes], Awaitable[object]]


@dataclass
class Outcome:
    counts: list[int]
    slowest_s: float = 0.0
    names: set[bytes] = field(default_factory=set)
    commits: float = 0.0
    recalls: float = 0.0
    """These two are per operation."""

    @property
    def least_share(self) -> float:
        return min(self.counts) * len(self.counts) / sum(self.counts)


async def clients_of(world: World, count: int) -> list[Files]:
    return [await world.client(f"c{n}") for n in range(count)]


async def compete(
    world: World, clients: list[Files], step: Step, seconds: float, step_s: float = STEP_S
) -> Outcome:
    """Repeat a step on every client, each time with a new name."""
    outcome, end = Outcome([0] * len(clients)), trio.current_time() + seconds
    commits, recalls = world.shared.state.applied, world.calls("client.recall")

    async def repeat(number: int) -> None:
        while (began := trio.current_time()) < end:
            name = b"%d-%d" % (number, outcome.counts[number])
            await step(clients[number], name)
            outcome.counts[number] += 1
            outcome.names.add(name)
            outcome.slowest_s = max(outcome.slowest_s, trio.current_time() - began)
            await trio.sleep(step_s)

    async with trio.open_nursery() as nursery:
        for number in range(len(clients)):
            nursery.start_soon(repeat, number)
    outcome.commits = (world.shared.state.applied - commits) / sum(outcome.counts)
    outcome.recalls = (world.calls("client.recall") - recalls) / sum(outcome.counts)
    return outcome


async def create(files: Files, name: bytes) -> None:
    """Make the calls with which the kernel creates a file."""
    await files.getattr(ROOT_INO)
    with pytest.raises(FsError) as absent:
        await files.lookup(ROOT_INO, name)
    assert absent.value.errno == errno.ENOENT
    await files.mknod(ROOT_INO, name, stat.S_IFREG | 0o644)


async def names_in(files: Files) -> set[bytes]:
    handle = await files.opendir(ROOT_INO)
    listed = await files.readdir(handle, 0)
    while page := listed and await files.readdir(handle, listed[-1].cookie):
        listed += page
    await files.releasedir(handle)
    return {entry.name for entry in listed}


async def new_file(files: Files) -> int:
    return (await files.mknod(ROOT_INO, b"file", stat.S_IFREG | 0o644)).ino


async def lock(files: Files, ino: int, fh: int, *, wait: bool = True) -> None:
    await files.setlk(ino, 1, 0, OFFSET_MAX, LockKind.WRITE, 1, wait=wait, fh=fh)


def incrementing(ino: int, *, wait: bool = True) -> Step:
    async def increment(files: Files, _name: bytes) -> None:
        fh = await files.open(ino, os.O_RDWR)
        for _ in range(1000):
            try:
                await lock(files, ino, fh, wait=wait)
                break
            except FsError as error:
                if wait or error.errno != errno.EAGAIN:
                    raise
                await trio.sleep(0.01)
        value = int.from_bytes(await files.read(fh, 0, 8))
        await trio.sleep(STEP_S / 4)
        await files.write(fh, 0, (value + 1).to_bytes(8))
        await files.flush(fh, 1)
        await files.release(fh)

    return increment


@pytest.mark.parametrize("count", [2, 8])
def test_creators_take_turns_in_a_directory(count: int) -> None:
    async def scenario(world: World) -> None:
        clients = await clients_of(world, count)
        outcome = await compete(world, clients, create, 0.5 * count)
        assert outcome.commits < 0.5, outcome.commits
        assert outcome.recalls < 0.2, outcome.recalls
        assert world.calls("meta.readdir") <= count
        assert outcome.least_share > 0.5, outcome.counts
        assert outcome.slowest_s < 1
        assert await names_in(clients[0]) == outcome.names

    run(scenario, seeds=1)


@pytest.mark.parametrize(("count", "wait"), [(2, True), (8, True), (2, False)])
def test_locks_travel_with_the_lease(count: int, *, wait: bool) -> None:
    async def scenario(world: World) -> None:
        clients = await clients_of(world, count)
        ino = await new_file(clients[0])
        outcome = await compete(world, clients, incrementing(ino, wait=wait), max(2, count / 2))
        assert outcome.commits < 0.7, outcome.commits
        assert outcome.least_share > 0.5, outcome.counts
        assert outcome.slowest_s < 1
        assert int.from_bytes(await clients[0].read_file("/file")) == sum(outcome.counts)

    run(scenario, seeds=1)


@pytest.mark.old_level
def test_below_level_7_no_turn_is_offered() -> None:
    async def scenario(world: World) -> None:
        outcome = await compete(world, await clients_of(world, 2), create, 0.3)
        assert outcome.commits > 0.9
        recalls = [request for method, _, request in world.log if method == "client.recall"]
        assert not any(r.turns_ms or r.downgraded or r.reads_only for r in recalls)
        assert not world.calls("meta.entry_changes")

    run(scenario, seeds=1, level=levels.STALLS)


def test_one_client_alone_pays_nothing_for_turns() -> None:
    requests: dict[int, int] = {}

    async def scenario(world: World, level: int) -> None:
        (files,) = await clients_of(world, 1)
        await compete(world, [files], create, 0.2)
        await compete(world, [files], incrementing(await new_file(files)), 0.2)
        await names_in(files)
        requests[level] = len(world.log)
        assert not files.client.turns.shared

    for level in (levels.STALLS, levels.newest()):
        run(partial(scenario, level=level), seeds=1, level=level)
    assert requests[levels.newest()] <= requests[levels.STALLS]


def test_turns_grow_on_a_slow_cluster() -> None:
    async def scenario(world: World) -> None:
        world.shared.commit_s = 0.015
        outcome = await compete(world, await clients_of(world, 2), create, 12, step_s=0.04)
        assert outcome.recalls < 0.2, outcome.recalls
        assert outcome.slowest_s < 1

    run(scenario, seeds=1)


def test_clients_that_wait_for_each_other_stop_waiting_for_turns() -> None:
    seconds: dict[int, float] = {}

    async def scenario(world: World, level: int) -> None:
        clients = await clients_of(world, 2)
        ino = await new_file(clients[0])
        handles = [await files.open(ino, os.O_RDWR) for files in clients]
        for _ in ("learning", "measured"):
            began = trio.current_time()
            for number in range(100):
                await clients[number % 2].write(handles[number % 2], 0, b"ping")
            seconds[level] = trio.current_time() - began

    for level in (levels.STALLS, levels.newest()):
        run(partial(scenario, level=level), seeds=1, level=level)
    assert seconds[levels.newest()] < 1.1 * seconds[levels.STALLS], seconds


def test_a_reader_does_not_wait_for_a_turn() -> None:
    async def scenario(world: World) -> None:
        *writers, reader = await clients_of(world, 3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compete, world, writers, create, 1.5)
            outcome = await compete(world, [reader], lambda f, _: f.getattr(ROOT_INO), 1.5, 0.17)
        assert outcome.slowest_s < 0.02

    run(scenario, seeds=1)


def test_a_client_that_takes_no_turns_is_not_starved() -> None:
    async def scenario(world: World) -> None:
        (busy,) = await clients_of(world, 1)
        plain = await world.client("plain", delegate=False)
        await compete(world, [busy, plain], create, PASSED_S_MAX + 0.5, step_s=0.01)
        outcome = await compete(world, [busy, plain], lambda f, n: create(f, n + b"+"), 1, 0.01)
        assert outcome.least_share > 0.5, outcome.counts

    run(scenario, seeds=1)


@pytest.mark.parametrize("pause_s", [0.001, 0.2])
def test_a_listing_and_a_creator_both_make_progress(pause_s: float) -> None:
    async def list_long(files: Files, _name: bytes) -> None:
        for name in await names_in(files):
            await files.lookup(ROOT_INO, name)
            await trio.sleep(0.0005)

    async def scenario(world: World) -> None:
        creator, lister = await clients_of(world, 2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compete, world, [lister], list_long, 1.5, pause_s)
            outcome = await compete(world, [creator], create, 1.5)
        assert sum(outcome.counts) > 0.25 * 1.5 / STEP_S
        assert world.calls("meta.lookup", "c1") < sum(outcome.counts) / 2

    run(scenario, seeds=1)


def test_a_lister_starves_none_of_seven_creators() -> None:
    async def list_names(files: Files, _name: bytes) -> None:
        await names_in(files)

    async def scenario(world: World) -> None:
        lister, *creators = await clients_of(world, 8)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(compete, world, [lister], list_names, 3, 0.07)
            outcome = await compete(world, creators, create, 3)
        assert outcome.least_share > 0.7, outcome.counts
        assert outcome.slowest_s < 1

    run(scenario, seeds=1)


def test_a_watched_writer_keeps_its_attributes() -> None:
    async def scenario(world: World) -> None:
        writer, watcher, other = await clients_of(world, 3)
        ino = await new_file(writer)
        fh = await writer.open(ino, os.O_WRONLY | os.O_APPEND)
        for size in range(1, 21):
            await writer.write(fh, 0, b"x")
            assert (await watcher.getattr(ino)).size == size
            assert (await writer.getattr(ino)).size == size
        assert world.calls("meta.getattr", "c0") <= 3
        await other.setattr(ino, size=3)
        assert (await writer.getattr(ino)).size == 3

    run(scenario)


@pytest.mark.parametrize(("stall_s", "is_kept"), [(30, True), (70, False)])
def test_a_lock_of_a_turn_survives_a_stall_or_is_reported(stall_s: float, *, is_kept: bool) -> None:
    async def scenario(world: World) -> None:
        stalled, other = clients = await clients_of(world, 2)
        ino = await new_file(stalled)
        await compete(world, clients, incrementing(ino), 0.5)
        await incrementing(ino)(other, b"")
        await trio.sleep(PAUSE_S_MAX)
        own, others = [await files.open(ino, os.O_RDWR) for files in clients]
        await lock(stalled, ino, own)
        await stalled.flush(own, 1)
        await lock(stalled, ino, own)  # the shard does not learn of this one
        assert stalled.client.locks.is_local(ino)
        world.cut.add("c0")
        with trio.move_on_after(stall_s) as waiting:
            await lock(other, ino, others)
        assert waiting.cancelled_caught == is_kept
        world.cut.clear()
        await trio.sleep(10)
        if is_kept:
            await stalled.write(own, 0, b"still mine")
            with pytest.raises(FsError, match="has locked"):
                await lock(other, ino, others, wait=False)
        else:
            with pytest.raises(FsError) as refused:
                await stalled.write(own, 0, b"too late")
            assert refused.value.errno == errno.EIO

    run(scenario, seeds=1)


def test_a_pause_that_begins_in_the_lock_queue_does_not_cost_the_turn() -> None:
    async def scenario(world: World) -> None:
        holder, waiter = await clients_of(world, 2)
        ino = await new_file(holder)
        held, wanted = [await files.open(ino, os.O_RDWR) for files in (holder, waiter)]
        await lock(holder, ino, held)
        with pytest.raises(FsError):
            await lock(waiter, ino, wanted, wait=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lock, waiter, ino, wanted)
            await trio.sleep(0.1)
            shared = waiter.client.turns.shared[ino]
            shared.pause_s = PAUSE_S_MAX
            shared.pause()  # as at the recall of a lease from before the request
            await holder.setlk(ino, 1, 0, OFFSET_MAX, LockKind.NONE, 1, wait=False, fh=held)
        assert waiter.client.locks.is_local(ino)

    run(scenario)
