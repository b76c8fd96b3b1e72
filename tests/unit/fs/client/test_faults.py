"""Tests the client with lost replies, leader changes, expired sessions and racing recalls."""

from __future__ import annotations

import errno
import os
import random
from contextlib import nullcontext

import pytest
import trio

from cfs.core.api.meta import Attr, Commit
from cfs.core.errors import Condemned, FsError, NoSpace, Unavailable
from cfs.core.meta import read
from cfs.fs.client.files import Files
from tests.unit.fs.client.world import World, run


def test_operations_with_lost_replies_take_effect_once() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        rng = random.Random(3)
        await a.getattr(1)
        for i in range(40):
            if rng.random() < 0.5:
                world.lose.append(lambda method, _: method == "meta.mutate")
            name = b"%d" % (i % 7)
            try:
                await a.mkdir(1, name, 0o755)
            except FsError as error:
                if error.errno != errno.EEXIST:
                    raise
                await a.rmdir(1, name)
        await a.sync()
        entries, _ = read.listing(world.shared.state, 1, 0, 100)
        assert {e.name for e in entries} == {e.name for e in await a.list_directory("/")}
        assert (await a.getattr(1)).nlink == 2 + len(entries)

    run(scenario)


def test_leader_change_keeps_caches_and_dirty_data() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.mkdir(1, b"d", 0o755)
        fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"dirty")
        await b.walk("/d")
        await trio.sleep(0.1)
        world.lead(2)
        await trio.sleep(0.2)
        await a.write(fh, 5, b" more")
        await a.mkdir(1, b"e", 0o755)
        assert (await b.walk("/e")).mode
        assert await b.read_file("/f") == b"dirty more"
        world.lead(None)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.rename, 1, b"e", 1, b"g")
            await trio.sleep(1)
            world.lead(1)
        assert (await b.walk("/g")).mode
        with pytest.raises(FsError):
            await b.walk("/e")
        assert (await a.getattr(attr.ino)).size == 10

    run(scenario)


def test_client_fails_over_from_an_unresponsive_leader() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.mkdir(1, b"d", 0o755)
        world.silent.add(1)
        world.lead(2)
        start = trio.current_time()
        await a.mkdir(1, b"e", 0o755)
        assert trio.current_time() - start < 10
        assert len(await a.list_directory("/")) == 2

    run(scenario)


def test_operations_time_out_at_the_deadline() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a", timeout_s=20.0)
        await a.getattr(1)
        world.silent |= {1, 2}
        start = trio.current_time()
        for op in (lambda: a.mkdir(1, b"x", 0o755), lambda: a.lookup(1, b"x")):
            with pytest.raises(Exception) as caught:
                await op()
            assert caught.value.errno == errno.ETIMEDOUT
        assert trio.current_time() - start < 50
        world.silent.clear()
        await trio.sleep(30)
        assert await a.mkdir(1, b"y", 0o755)
        # The first mkdir was in flight, so it was retried until it got a reply.
        assert (await a.lookup(1, b"x")).mode

    run(scenario)


def test_caches_are_not_trusted_past_the_term() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.mkdir(1, b"d", 0o755)
        assert (await b.walk("/d")).mode
        world.cut.add("b")
        await trio.sleep(1)
        await a.rmdir(1, b"d")  # waits until b's term is over
        got: list[int] = []

        async def walk() -> None:
            try:
                await b.walk("/d")
            except FsError as error:
                got.append(error.errno)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(walk)
            await trio.sleep(5)
            assert not got
            world.cut.clear()
        assert got == [errno.ENOENT]

    run(scenario)


async def cut_off_while_dirty(world: World, a: Files, at: int) -> tuple[int, Attr]:
    """Cut a test client off from the network while one of its files has an unflushed write.

    Sync 20 bytes to /f first, then write one dirty byte at `at`.
    """
    fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
    await a.write(fh, 0, b"x" * 20)
    await a.fsync(fh)
    await a.write(fh, at, b"y")
    world.cut.add("a")
    return fh, attr


def test_dirty_data_is_committed_after_expiry_if_the_file_is_unchanged() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        fh, _ = await cut_off_while_dirty(world, a, 20)
        assert len(await b.read_file("/f")) == 20  # a is expired, its dirty byte is not there
        world.cut.clear()
        await a.fsync(fh)
        assert await b.read_file("/f") == b"x" * 20 + b"y"

    run(scenario)


def test_dirty_data_loss_after_expiry_is_reported() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        fh2 = await a.open(attr.ino, os.O_RDWR)
        await a.write(fh, 0, b"x" * 20)
        await a.fsync(fh)
        await a.write(fh, 0, b"y")
        world.cut.add("a")
        await b.write_file("/f", b"other", sync=True)
        world.cut.clear()
        for h in (fh, fh2):
            with pytest.raises(FsError) as caught:
                await a.fsync(h)
            assert caught.value.errno == errno.EIO
            await a.fsync(h)
        assert await a.read(fh, 0, 100) == b"other"
        await a.write(fh, 0, b"O")
        assert await b.read_file("/f") == b"Other"
        assert a.client.buffer.used == 0

    run(scenario)


def test_blocked_write_reports_the_loss_of_earlier_data() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        fh, _ = await cut_off_while_dirty(world, a, 0)
        await trio.sleep(4)
        other = await b.open((await b.walk("/f")).ino, os.O_RDWR)
        await b.write(other, 2, b"z")
        await b.fsync(other)
        errors: list[int | None] = []

        async def append() -> None:
            with pytest.raises(FsError) as caught:
                await a.write(fh, 20, b"later")
            errors.append(caught.value.errno)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(append)
            await trio.sleep(1)
            assert not errors
            world.cut.clear()
        assert errors == [errno.EIO]
        assert await b.read_file("/f") == b"xxz" + b"x" * 17
        assert await a.write(fh, 20, b"later") == 5  # reported only once

    run(scenario)


@pytest.mark.parametrize("stopped", [True, False])
def test_leader_pause_does_not_expire_sessions(*, stopped: bool) -> None:
    async def scenario(world: World) -> None:
        world.lock_grace_s = 0
        a, b = await world.client("a"), await world.client("b")
        await cut_off_while_dirty(world, a, 20)
        await trio.sleep(4)
        if stopped:  # as the ticker reports after SIGSTOP and SIGCONT
            next(g for g in world.groups.values() if g.is_leader).stopped(4.0)
        world.cut.clear()
        assert len(await b.read_file("/f")) == 20 + stopped

    run(scenario)


@pytest.mark.parametrize("operation", ["read", "getattr"])
def test_dirty_data_lost_after_expiry_is_no_longer_visible(operation: str) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        fh, attr = await cut_off_while_dirty(world, a, 0)
        await b.write_file("/f", b"other", sync=True)
        world.cut.clear()
        if operation == "read":
            assert await a.read(fh, 0, 100) == b"other"
        assert (await a.getattr(attr.ino)).size == 5
        assert await a.read(fh, 0, 100) == b"other"
        with pytest.raises(
            FsError, match="dirty data was discarded because the WRITE lease was lost"
        ):
            await a.fsync(fh)

    run(scenario)


def test_reply_racing_with_a_recall_is_not_cached() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.mkdir(1, b"d", 0o755)
        d = await b.walk("/d")
        slow = True
        world.reply_delay = lambda method, _: 0.5 if slow and method == "meta.lookup" else 0
        async with trio.open_nursery() as nursery:

            async def late() -> None:
                with pytest.raises(FsError):
                    await b.lookup(d.ino, b"f")

            nursery.start_soon(late)
            await trio.sleep(0.01)
            slow = False
            await a.mknod(d.ino, b"f", 0o644)  # recalls b during its negative lookup
        assert (await b.lookup(d.ino, b"f")).mode

    run(scenario)


def test_acquire_racing_with_a_recall_is_retried() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.write_file("/f", b"0" * 64, sync=True)
        ino = (await b.walk("/f")).ino
        ah, bh = await a.open(ino, os.O_RDWR), await b.open(ino, os.O_RDWR)
        rng = random.Random(1)
        world.reply_delay = lambda _m, _r: rng.random() * 0.02

        async def writer(files, h, at: int) -> None:
            for i in range(1, 20):
                await files.write(h, at, bytes([i]))
                assert (await files.read(h, at, 1)) == bytes([i])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(writer, a, ah, 0)
            nursery.start_soon(writer, b, bh, 1)
        assert await a.read(ah, 0, 3) == bytes([19, 19]) + b"0"

    run(scenario)


def test_mutual_recalls_do_not_deadlock() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        created = [await a.write_file(name, b"-" * 10, sync=True) for name in ("/x", "/y")]
        inos = [attr.ino for attr in created]
        ax, ay = [await a.open(i, os.O_RDWR) for i in inos]
        bx, by = [await b.open(i, os.O_RDWR) for i in inos]
        start = trio.current_time()
        for i in range(10):
            await a.write(ax, i, b"a")
            await b.write(by, i, b"b")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(a.write, ay, 9 - i, b"A")
                nursery.start_soon(b.write, bx, 9 - i, b"B")
                nursery.start_soon(a.setattr, inos[1])
                nursery.start_soon(b.setattr, inos[0])
        assert trio.current_time() - start < 5
        assert await a.read(ax, 0, 10) == await b.read(bx, 0, 10)

    run(scenario)


def test_failed_uploads_keep_the_data() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        fh, _ = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        data = random.Random(2).randbytes(300_000)
        await a.write(fh, 0, data)
        world.data.fail = [Unavailable("no nodes"), NoSpace("full")]
        await trio.sleep(0.8)
        assert a.client.buffer.used
        assert await a.read(fh, 0, 400_000) == data
        await a.fsync(fh)  # accepted data is stored once space is freed
        assert await a.read(fh, 0, 400_000) == data
        await trio.sleep(1.1)  # NoSpace blocks writes for a second
        world.data.fail = [Condemned("again", segments=[b"s" * 16])]
        await a.write(fh, 5, b"zz")
        await a.write(fh, 299_999, data)
        await a.fsync(fh)
        assert a.client.buffer.used == 0
        assert (await a.read(fh, 0, 10))[5:7] == b"zz"

    run(scenario)


def test_fsync_reports_a_cluster_that_stays_full() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        fh, _ = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"x" * 300_000)
        world.data.fail = [NoSpace("full")] * 1000
        with pytest.raises(NoSpace):
            await a.fsync(fh)
        world.data.fail = []
        await a.fsync(fh)
        assert await a.read(fh, 0, 3) == b"xxx"

    run(scenario)


@pytest.mark.parametrize("is_open", [False, True])
def test_sync_reports_lost_data_of_a_removed_file_only_while_open(*, is_open: bool) -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        fh, _ = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"x" * 300_000)
        if not is_open:
            await a.release(fh)
        world.data.fail = [FsError(errno.ENOENT)]
        await a.sync_names()
        assert world.data.fail
        with pytest.raises(FsError) if is_open else nullcontext():
            await a.sync()
        assert not world.data.fail

    run(scenario)


def test_size_reverts_to_the_committed_size_after_data_loss() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        await a.write(fh, 0, b"kept")
        await a.fsync(fh)
        await a.write(fh, 4, bytes(100_000))
        world.data.fail = [FsError(errno.EDQUOT)]
        await trio.sleep(2)
        assert (await a.getattr(attr.ino)).size == 4
        with pytest.raises(FsError):
            await a.write(fh, 1, b"E")  # reports the loss
        await a.write(fh, 1, b"E")
        with pytest.raises(FsError):
            await a.fsync(fh)  # only an fsync ends the reports
        await a.fsync(fh)
        assert await a.read(fh, 0, 10) == b"kEpt"

    run(scenario)


@pytest.mark.parametrize("later_ms", range(8))
def test_truncate_on_a_full_cluster_exposes_no_intermediate_size(later_ms: int) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        fh, attr = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        data = random.Random(3).randbytes(140_000)
        await a.write(fh, 0, data[:70_000])
        await a.fsync(fh)
        await b.getattr(attr.ino)  # opens b's session
        await a.write(fh, 70_000, data[70_000:])
        world.data.fail = [NoSpace("full")] * 3
        sizes = []

        async def poll_size() -> None:
            await trio.sleep(later_ms / 1000)
            while not sizes or sizes[-1] != 100:
                sizes.append((await b.getattr(attr.ino)).size)
                await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(poll_size)
            await a.setattr(attr.ino, size=100)
        assert set(sizes) <= {140_000, 100}
        assert await b.read(await b.open(attr.ino, os.O_RDONLY), 0, 200) == data[:100]

    run(scenario)


def test_commits_never_wait_behind_namespace_operations() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await b.make_directories("/d")
        d = (await a.walk("/d")).ino
        await b.list_directory("/d")
        fh, _ = await a.create_file(1, b"f", 0o644, os.O_RDWR)
        world.hold_recall = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.mknod, d, b"n", 0o644)
            await trio.sleep(0.1)
            start = trio.current_time()
            await a.write(fh, 0, b"x")
            await a.fsync(fh)
            assert trio.current_time() - start < 0.1
            world.hold_recall.set()
            world.hold_recall = None
        assert any(type(r.ops[0]) is Commit for m, _, r in world.log if m == "meta.mutate")

    run(scenario)


def test_evicted_leases_are_released() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a", inodes=64, entries=64, writable=16)
        d = await a.mkdir(1, b"d", 0o755)
        for i in range(120):
            await a.write_file(f"/d/{i}", b"x")
        await trio.sleep(10)
        state = world.shared.state
        held = sum(read.write_lease(state, d.ino + i) is not None for i in range(1, 121))
        assert held <= 32
        for i in range(120):
            assert await a.read_file(f"/d/{i}") == b"x"
        await trio.sleep(5)
        leader = world.services[1].shard_leader(0)
        assert len(leader.table.sessions[1].read) <= 80
        assert len(leader.table.sessions[1].opened) == 0

    run(scenario)


def test_cache_reflects_own_mutation_across_a_leader_change() -> None:
    """Test that a client's cache reflects its own changes across a metadata leader change.

    A client gets no recall for its own mutation, so it must never just drop the reply.
    """

    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.mkdir(1, b"d", 0o755)
        await a.list_directory("/")  # complete: absent names are answered from the cache
        for turn, change in enumerate(("make", "move", "remove")):
            world.lead(None)
            async with trio.open_nursery() as nursery:
                if change == "make":
                    nursery.start_soon(a.mkdir, 1, b"new", 0o755)
                elif change == "move":
                    nursery.start_soon(a.rename, 1, b"new", 1, b"moved")
                else:
                    nursery.start_soon(a.rmdir, 1, b"moved")
                await trio.sleep(1)
                world.lead(1 + turn % 2)
            listed = {e.name for e in await a.list_directory("/")}
            stored, _ = read.listing(world.shared.state, 1, 0, 100)
            assert listed == {e.name for e in stored}
            assert (await a.getattr(1)).nlink == 2 + len(stored)

    run(scenario)


def test_cache_reflects_a_cancelled_operation() -> None:
    async def scenario(world: World) -> None:
        a = await world.client("a")
        await a.list_directory("/")
        world.lead(None)
        with trio.move_on_after(0.5):
            await a.mkdir(1, b"late", 0o755)
        world.lead(1)
        await trio.sleep(10)
        stored, _ = read.listing(world.shared.state, 1, 0, 100)
        listed = {e.name for e in await a.list_directory("/")}
        assert listed == {e.name for e in stored}

    run(scenario)


def test_closed_client_does_not_delay_others() -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a"), await world.client("b")
        await a.list_directory("/")
        await b.list_directory("/")
        await b.write_file("/f", b"x")
        await b.close()
        await trio.sleep(0.1)
        assert await a.read_file("/f") == b"x"
        world.lead(2)
        start = trio.current_time()
        await a.mkdir(1, b"d", 0o755)
        assert trio.current_time() - start < 1, "no grace for a session that has ended"

    run(scenario)
