"""Compound requests: the RPCs, recalls and log entries that they save, and their races."""

from __future__ import annotations

import errno
import os
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.errors import FsError
from cfs.core.ids import ROOT_INO
from cfs.core.meta import read
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.files import Files
from tests.unit.fs.client.test_batched_recalls import names_in
from tests.unit.fs.client.world import World, run

DATA = b"0123456789"


async def pair(world: World) -> tuple[Files, Files, int]:
    """Return two clients and a directory that is delegated to neither."""
    a, b = [await world.client(name, delegate=False) for name in "ab"]
    top = (await a.mkdir(ROOT_INO, b"top", 0o755)).ino
    await b.getattr(top)  # the reply that opens a session is not cached
    return a, b, top


@contextmanager
def costs(world: World) -> Iterator[Counter[str]]:
    """Count the messages of a block by method, and its log entries as `commits`."""
    counts: Counter[str] = Counter()
    first, applied = len(world.log), world.shared.state.applied
    yield counts
    counts.update(method.partition(".")[2] for method, _, _ in world.log[first:])
    counts["commits"] = world.shared.state.applied - applied
    for periodic in ("renew", "space", "status", "accessed"):
        del counts[periodic]


async def put(files: Files, directory: int, name: bytes, data: bytes = DATA) -> int:
    handle, attr = await files.create_file(directory, name, 0o644, os.O_WRONLY)
    await files.write(handle, 0, data)
    await files.release(handle)
    return attr.ino


async def get(files: Files, directory: int, name: bytes) -> bytes:
    handle = await files.open((await files.lookup(directory, name)).ino, os.O_RDONLY)
    data = await files.read(handle, 0, 1 << 20)
    await files.release(handle)
    return data


async def is_absent(files: Files, directory: int, name: bytes) -> bool:
    try:
        await files.lookup(directory, name)
    except FsError as error:
        assert error.errno == errno.ENOENT  # noqa: PT017 - either outcome is allowed
        return True
    return False


async def publish(files: Files, directory: int, name: bytes) -> None:
    """Write a file and rename it, with the lookups that the kernel makes."""
    assert await is_absent(files, directory, name + b".part")
    await put(files, directory, name + b".part")
    assert await is_absent(files, directory, name)
    await files.rename(directory, name + b".part", directory, name)


async def hand_off(a: Files, b: Files, directory: int, numbers: range) -> None:
    for number in numbers:
        await publish(a, directory, b"%d" % number)
        await b.getattr(directory)
        assert await get(b, directory, b"%d" % number) == DATA


async def ready_to_publish(world: World) -> tuple[Files, Files, int, int]:
    """Return a client whose next rename of `new.part` to `new` is sent with data and release."""
    a, b, top = await pair(world)
    await hand_off(a, b, top, range(4))
    ino = await put(a, top, b"new.part")
    assert await is_absent(a, top, b"new")
    return a, b, top, ino


def is_compound(method: str, request: object) -> bool:
    return method == "meta.mutate" and bool(request.tentative)


# --- counts


@pytest.mark.parametrize(
    ("level", "expected"),
    [
        (6, {"lookup": 3, "getattr": 1, "layout": 1, "mutate": 3, "recall": 2, "commits": 4}),
        (7, {"lookup": 1, "getattr": 1, "mutate": 2, "recall": 1, "commits": 2}),
        (levels.newest(), {"lookup": 1, "getattr": 1, "mutate": 2, "commits": 2}),
    ],
)
def test_the_cost_of_a_handoff(level: int, expected: dict[str, int]) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        await hand_off(a, b, top, range(8))
        with costs(world) as counts:
            await hand_off(a, b, top, range(8, 28))
        assert counts == {name: 20 * count for name, count in expected.items()}

    run(scenario, level=level)


def test_a_data_set_is_read_with_one_request_for_each_file() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        names = [b"%d" % number for number in range(300)]
        for name in names:
            await put(a, top, name)
        await a.sync()
        with costs(world) as counts:
            for name in random.Random(0).sample(names, len(names)):
                assert await get(b, top, name) == DATA
        assert (counts["lookup"], counts["layout"]) == (300, 1)
        assert counts["recall"] <= 15
        assert counts["commits"] <= 20

    run(scenario, seeds=1)


def test_lookups_without_reads_soon_fetch_no_layouts() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        for number in range(30):
            await put(a, top, b"%d" % number)
        await get(b, top, b"0")
        for number in range(1, 30):
            await b.lookup(top, b"%d" % number)
        lookups = [request for method, _, request in world.log if method == "meta.lookup"]
        assert sum(request.layout > 0 for request in lookups) == 8

    run(scenario, seeds=1)


def test_a_busy_directory_is_listed_with_attributes_in_few_requests() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        for number in range(300):
            await put(a, top, b"%d" % number)
        for lookups_max in (10, 0):
            names = await names_in(b, top)
            with costs(world) as counts:
                for position, name in enumerate(names):
                    if position % 10 == 0:  # recalls the directory's lease
                        await put(a, top, b"passing")
                        await a.unlink(top, b"passing")
                    assert (await b.lookup(top, name)).size == len(DATA)
            assert counts["lookup"] - 30 <= lookups_max  # `a` looks up what it removes

    run(scenario, seeds=1)


# --- names that the lease of their file covers


@pytest.mark.parametrize("change", ["unlink", "rename", "replace", "exchange"])
@pytest.mark.parametrize("by", ["a", "b", "b, without a reply"])
def test_a_remembered_name_ends_with_any_change_of_it(change: str, by: str) -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        ino, other = await put(a, top, b"f"), await put(a, top, b"g")
        await a.link(ino, top, b"link")
        await a.sync()
        await b.lookup(top, b"f")
        await put(a, top, b"h")
        with costs(world) as counts:
            assert (await b.lookup(top, b"f")).ino == ino
        assert not counts["lookup"]
        files = world.clients[by[0]]
        world.reply_delay = lambda method, _: 0.5 * (method == "meta.mutate" and len(by) > 1)
        with trio.move_on_after(0.2):
            if change == "unlink":
                await files.unlink(top, b"f")
            elif change == "rename":
                await files.rename(top, b"f", top, b"moved")
            else:
                await files.rename(top, b"g", top, b"f", 2 * (change == "exchange"))
        for _ in range(2):  # before and after the late reply
            if change in {"unlink", "rename"}:
                assert await is_absent(b, top, b"f")
            else:
                assert (await b.lookup(top, b"f")).ino == other
            await put(a, top, b"%f" % trio.current_time())
            await trio.sleep(1)

    run(scenario, seeds=1)


def test_a_late_listing_does_not_bring_back_a_name_that_the_client_removed() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        await a.link(await put(a, top, b"f"), top, b"link")
        await b.lookup(top, b"link")
        handle = await b.opendir(top)
        world.reply_delay = lambda method, _: 0.5 * (method == "meta.readdir")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(b.readdir, handle, 0)
            await trio.sleep(0.1)
            await b.unlink(top, b"f")
            await put(a, top, b"g")
        assert await is_absent(b, top, b"f")

    run(scenario)


def test_a_stalled_writer_does_not_delay_the_lookup_of_another_file() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        for number in range(40):
            await put(b, top, b"%d" % number)
        await b.sync()
        c = await world.client("c")
        names = await names_in(c, top)
        await a.write(await a.open((await a.lookup(top, names[6])).ino, os.O_WRONLY), 10, b"x")
        world.cut.add("a")
        with trio.fail_after(0.2):
            for name in names[:6]:
                await c.lookup(top, name)
        world.cut.clear()
        assert (await c.lookup(top, names[6])).size == 11

    run(scenario)


# --- a rename with data and release


def test_a_rename_that_would_wait_is_withdrawn_and_sent_again() -> None:
    async def scenario(world: World) -> None:
        a, b, top, _ = await ready_to_publish(world)
        assert await is_absent(b, top, b"new")
        with costs(world) as counts:
            await a.rename(top, b"new.part", top, b"new")
        assert (counts["mutate"], counts["recall"]) == (2, 1)
        assert await get(b, top, b"new") == DATA

    run(scenario)


@pytest.mark.parametrize("delay_ms", range(-2, 5))
@pytest.mark.parametrize("rival", ["unlink", "write"])
def test_a_rival_for_the_file_neither_deadlocks_nor_misses_data(rival: str, delay_ms: int) -> None:
    async def scenario(world: World) -> None:
        a, b, top, ino = await ready_to_publish(world)
        outcomes = {}

        async def attempt(name, delay_s, call) -> None:
            await trio.sleep(max(0, delay_s))
            try:
                await call()
                outcomes[name] = 0
            except FsError as error:
                outcomes[name] = error.errno

        async def compete() -> None:
            if rival == "unlink":
                op = meta.Unlink(parent=top, name=b"new.part")
                await b.client.session.mutate(0, op, deadline=600)
            else:
                await b.write(await b.open(ino, os.O_WRONLY | os.O_APPEND), 0, b"x")

        delay_s = delay_ms / 2000
        with trio.fail_after(0.5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(attempt, "b", delay_s, compete)
                nursery.start_soon(
                    attempt, "a", -delay_s, lambda: a.rename(top, b"new.part", top, b"new")
                )
        assert sorted(outcomes.values()) == [0, errno.ENOENT * (rival == "unlink")]
        if not outcomes["a"]:
            assert await get(a, top, b"new") == DATA + b"x" * (rival == "write")

    run(scenario)


@pytest.mark.parametrize("new_leader", [False, True])
def test_the_cache_stays_coherent_while_the_reply_is_late(*, new_leader: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, top, ino = await ready_to_publish(world)
        world.reply_delay = lambda *call: 1.5 * is_compound(*call)
        world.lose += [is_compound] * new_leader
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.rename, top, b"new.part", top, b"new")
            await trio.sleep(0.1)
            assert read.write_lease(world.shared.state, ino) is None
            if new_leader:
                world.lead(2)
            assert await get(b, top, b"new") == DATA
            await b.write(await b.open(ino, os.O_WRONLY), 0, b"x")
            assert a.lease_epoch(ino) is None, "the write has waited for the recall of READ"
            assert await get(a, top, b"new") == b"x" + DATA[1:]
        assert await is_absent(a, top, b"new.part")

    run(scenario)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_a_refused_commit_stops_the_rename_and_the_release(number: int, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise FsError(number)

    async def scenario(world: World) -> None:
        a, b, top, ino = await ready_to_publish(world)
        with monkeypatch.context() as patched:
            row = OPERATIONS[meta.Commit]
            patched.setitem(OPERATIONS, meta.Commit, row._replace(apply=refuse))
            with pytest.raises(FsError) as caught:
                await a.rename(top, b"new.part", top, b"new")
        assert caught.value.errno == number
        assert read.write_lease(world.shared.state, ino) == a.client.session.id
        assert await is_absent(b, top, b"new")
        assert await get(b, top, b"new.part") == DATA * (number == errno.ENOSPC)

    run(scenario)


def test_a_writer_that_has_lost_its_lease_unnoticed_renames_with_its_data() -> None:
    async def scenario(world: World) -> None:
        a, b, top, ino = await ready_to_publish(world)
        world.call_delay = lambda *call: 0.01 * is_compound(*call)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.rename, top, b"new.part", top, b"new")
            await trio.sleep(0.005)
            world.cut.add("a")
            world.lead(2)
            assert (await b.getattr(ino)).size == 0
            world.cut.clear()
        assert await get(b, top, b"new") == DATA

    run(scenario)


def test_an_interrupted_rename_still_updates_the_cache() -> None:
    async def scenario(world: World) -> None:
        a, _, top, ino = await ready_to_publish(world)
        world.reply_delay = lambda *call: 0.5 * is_compound(*call)
        with trio.move_on_after(0.1):
            await a.rename(top, b"new.part", top, b"new")
        for _ in range(2):
            assert (await a.lookup(top, b"new")).ino == ino
            assert await is_absent(a, top, b"new.part")
            await trio.sleep(1)
        assert not a.client.inodes[ino].refs

    run(scenario)


def test_a_lookup_succeeds_while_its_directory_is_recalled() -> None:
    async def scenario(world: World) -> None:
        a, b, top = await pair(world)
        made = await a.mknod(top, b"file", 0o644)
        await b.getattr(top)
        async with b.client.leases.recalled(top, writes=False):
            assert (await b.lookup(top, b"file")).ino == made.ino

    run(scenario)
