"""Tests that a silent client loses only what another client has asked for, however long it is."""

from __future__ import annotations

import errno
import math
import os
from contextlib import nullcontext
from typing import Any

import pytest
import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.locking import LOCK_GRACE_S, OFFSET_MAX
from cfs.core.api.meta import Commit
from cfs.core.errors import DeadlineExceeded, FsError, NotFound, Refused, Unavailable
from cfs.core.ledger import UNIDENTIFIED
from cfs.core.meta import read
from cfs.fs.client.buffers.dirty import HOLE_BYTES_MAX
from cfs.fs.client.buffers.writeback import STREAM_BYTES_MIN
from cfs.fs.client.files import Files
from cfs.fs.meta.leases import revocations, silent_sessions
from cfs.fs.meta.leases.holders import holders
from cfs.fs.meta.shard import reaper
from cfs.fs.meta.shard.leader import ShardLeader
from tests.unit.fs.client.test_stalls import READ, WRITE, is_free
from tests.unit.fs.client.test_write_grace import LARGE, heal_after
from tests.unit.fs.client.world import Clock, World, run

PARKED_S = 80
DAY_NS = 86_400 * 10**9


@pytest.fixture(autouse=True)
def virtual_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A served S3 gateway of another module may have replaced it with the real one."""
    monkeypatch.setattr("tests.unit.fs.client.world.Clock", Clock)


async def clients(world: World, **limits: Any) -> tuple[Files, Files, int]:
    """Return a mount, another client, and a directory that is delegated to the first."""
    a, b = await world.client("a", **{"wait_s": math.inf} | limits), await world.client("b")
    a.client.programs.default = UNIDENTIFIED
    for files in (a, b):
        await files.getattr(1)
    return a, b, (await a.mkdir(1, b"work", 0o755)).ino


def leader_of(world: World) -> ShardLeader:
    return world.services[world.shared.leader].shard_leader(0)


async def lock(files: Files, parent: int, name: bytes, kind: int = WRITE) -> tuple[int, int]:
    fh, attr = await files.create_file(parent, name, 0o644, os.O_RDWR)
    await files.setlk(attr.ino, 1, 0, OFFSET_MAX, kind, 1, wait=False, fh=fh)
    return attr.ino, fh


async def temporary(files: Files, parent: int) -> tuple[int, int]:
    fh, attr = await files.create_file(parent, b"temporary", 0o600, os.O_RDWR)
    await files.unlink(parent, b"temporary")
    await files.write(fh, 0, b"scratch")
    await files.fsync(fh)
    return attr.ino, fh


def cut_off(world: World, *, after_a_change: bool) -> None:
    """Cut the first client off, at once or between its next change and the reply."""

    def cut_at_reply(method: str, _request: Any) -> bool:
        if method == "meta.mutate":
            world.cut.add("a")
        return method == "meta.mutate"

    if after_a_change:
        world.lose.append(cut_at_reply)
    else:
        world.cut.add("a")


async def silence(world: World, elections_at: tuple[int, ...] = ()) -> None:
    """Cut the first client off until its session is parked, with elections at some times."""
    began = trio.current_time()
    world.cut.add("a")
    for at in elections_at:
        await trio.sleep_until(began + at)
        world.lead(3 - world.shared.leader)
    await trio.sleep(PARKED_S + 5)
    assert [parked.name for parked in leader_of(world).table.parked.values()] == ["a"]


@pytest.mark.parametrize("elections_at", [(), (10,), (PARKED_S,)], ids=str)
def test_nothing_is_lost_without_a_rival(elections_at: tuple[int, ...]) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        locked, _ = await lock(a, work, b"locked")
        _, scratch = await temporary(a, work)
        await a.write_file("/work/new", b"queued")
        await a.rename(work, b"new", work, b"moved")
        await silence(world, elections_at)
        world.clock.last += 6 * DAY_NS
        await trio.sleep(20)
        world.cut.clear()
        await a.sync()
        await a.write_file("/work/later", b"", sync=True)
        assert await a.read(scratch, 0, 9) == b"scratch"
        assert await b.read_file("/work/moved") == b"queued"
        assert not await is_free(b, locked)
        assert not leader_of(world).table.parked
        assert not read.session(world.shared.state, a.client.session.id).pins

    run(scenario, seeds=1)


def test_calls_wait_through_an_outage() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        await b.write_file("/other", LARGE, sync=True)
        world.cut.add("a")
        async with trio.open_nursery() as calls:
            calls.start_soon(heal_after, world, 130)
            calls.start_soon(lambda: a.write_file("/work/synced", LARGE, sync=True))
            await trio.sleep(5)
            calls.start_soon(a.mkdir, work, b"directory", 0o755)
            calls.start_soon(a.read_file, "/other")
        assert await b.read_file("/work/synced") == LARGE

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_offline", [False, True])
@pytest.mark.parametrize("wait_s", [None, 80.0, math.inf])
def test_a_read_waits_for_storage_nodes_as_long_as_any_call(
    wait_s: float | None, *, is_offline: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b = await world.client("a", wait_s=wait_s), await world.client("b")
        await b.write_file("/f", LARGE, sync=True)
        back_at, read_chunks = trio.current_time() + 90, world.data.read

        async def unreachable(*arguments: Any) -> bytes:
            if trio.current_time() >= back_at:
                return await read_chunks(*arguments)
            world.cut.update(["a"] * is_offline)
            raise Unavailable("too few fragments")

        world.data.read = unreachable
        world.nursery.start_soon(heal_after, world, 90.5)
        tiles, _ = await a._reader.tiles(a.client.ownership.file((await a.walk("/f")).ino), 0, 9)
        with nullcontext() if wait_s == math.inf else pytest.raises(Unavailable):
            assert await a._reader._fetch(tiles, 0, 9) == LARGE[:9]

    run(scenario, seeds=1)


@pytest.mark.parametrize("rival", ["reads", "writes"])
@pytest.mark.parametrize("truncates", [False, True], ids=["overwritten", "truncated"])
def test_queued_data_survives_a_reader_but_not_a_writer(rival: str, *, truncates: bool) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        await a.write_file("/work/f", b"older" if truncates else b"old", sync=True)
        world.cut.add("a")
        fh = await a.open((await a.walk("/work/f")).ino, os.O_WRONLY | os.O_TRUNC * truncates)
        await a.write(fh, 0, b"new")
        await a.release(fh)
        await a.rename(work, b"f", work, b"g")
        await a.write_file("/work/last", b"last")
        await b.read_file("/work/f")
        if rival == "writes":
            await b.write_file("/work/f", b"from b", sync=True)
        world.cut.clear()
        with pytest.raises(FsError) if rival == "writes" else nullcontext():
            await a.sync()
        names = [entry.name.decode() for entry in await b.list_directory("/work")]
        found = {name: await b.read_file(f"/work/{name}") for name in names}
        assert found == ({"f": b"from b"} if rival == "writes" else {"g": b"new", "last": b"last"})

    run(scenario)


@pytest.mark.parametrize("rival", ["reads", "writes"])
@pytest.mark.parametrize("arrives", [False, True], ids=["request lost", "reply lost"])
@pytest.mark.parametrize("sizes", [(0,), (5,), (9, 0)], ids=str)
def test_its_own_resize_costs_a_client_no_dirty_data(
    rival: str, sizes: tuple[int, ...], *, arrives: bool
) -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        await a.write_file("/work/f", b"older", sync=True)
        ino = (await a.walk("/work/f")).ino
        fh = await a.open(ino, os.O_WRONLY)
        cut_off(world, after_a_change=arrives)
        for size in sizes:
            await a.setattr(ino, size=size)
        await a.write(fh, 0, LARGE)
        await trio.sleep(8)
        assert await b.read_file("/work/f") == (b"older"[: sizes[-1]] if arrives else b"older")
        if rival == "writes":
            await b.write_file("/work/f", b"from b", sync=True)
        world.cut.clear()
        with pytest.raises(FsError) if rival == "writes" else nullcontext():
            await a.sync()
        assert await b.read_file("/work/f") == (b"from b" if rival == "writes" else LARGE)

    run(scenario, seeds=2)


@pytest.mark.parametrize("rival", ["absent", "reads", "writes"])
@pytest.mark.parametrize("arrives", [False, True], ids=["request lost", "reply lost"])
@pytest.mark.parametrize("size", [3, STREAM_BYTES_MIN])
def test_a_commit_whose_flush_was_cancelled_is_no_other_clients_write(
    rival: str, size: int, *, arrives: bool
) -> None:
    def delay_commits(_method: str, request: Any) -> float:
        return 0.5 * any(isinstance(op, Commit) for op in getattr(request, "ops", ()))

    async def scenario(world: World) -> None:
        a, b, _ = await clients(world, flush_age_s=20, flush_at=2 * STREAM_BYTES_MIN)
        await a.write_file("/work/f", b"old", sync=True)
        ino = (await a.walk("/work/f")).ino
        fh = await a.open(ino, os.O_WRONLY)
        cut_off(world, after_a_change=arrives)
        await a.write(fh, 0, b"n" * size)
        with trio.move_on_after(0.5):  # as a removal does with another program's file
            await a.client.commit(ino)
        await a.write(fh, 1, b"ew")
        await trio.sleep(8)
        if rival != "absent":
            assert (await b.read_file("/work/f"))[:3] == (b"nnn" if arrives else b"old")
        if rival == "writes":
            await b.write_file("/work/f", b"from b", sync=True)
        world.call_delay = delay_commits
        world.cut.clear()
        with pytest.raises(FsError) if rival == "writes" else nullcontext():
            await a.sync()
        await trio.sleep(5)
        expected = b"from b" if rival == "writes" else b"new".ljust(size, b"n")
        assert await b.read_file("/work/f") == expected

    run(scenario, seeds=2)


@pytest.mark.parametrize("truncates", [False, True], ids=["fallocate", "truncate"])
@pytest.mark.parametrize(("write_at_s", "delay_s"), [(0.5, 1.8), (1.2, 1.8), (1.2, 3)])
@pytest.mark.parametrize(
    ("level", "upgrades"),
    [(levels.LAST_WRITERS - 1, False), (levels.LAST_WRITERS - 1, True), (levels.newest(), False)],
)
def test_a_change_that_timed_out_is_no_other_clients_write(
    write_at_s: float, delay_s: float, level: int, *, truncates: bool, upgrades: bool
) -> None:
    size = HOLE_BYTES_MAX + 1

    def delay_change(_method: str, request: Any) -> float:
        return delay_s * any(getattr(op, "size", 0) == size for op in getattr(request, "ops", ()))

    async def scenario(world: World) -> None:
        def upgrade_at_reply(method: str, request: Any) -> float:
            if delay_change(method, request):
                world.raise_level()
            return 0

        async def change() -> None:
            with pytest.raises(DeadlineExceeded):
                await (a.setattr(ino, size=size) if truncates else a.fallocate(fh, 0, 0, size))

        a, b, _ = await clients(world, flush_age_s=20, wait_s=1)
        await a.write_file("/work/f", b"old", sync=True)
        ino = (await a.walk("/work/f")).ino
        fh = await a.open(ino, os.O_WRONLY)
        a.client.local.try_setattr = lambda _op: None  # as when the extents are not cached
        world.call_delay = delay_change
        if upgrades:  # between the change and its reply
            world.reply_delay = upgrade_at_reply
        async with trio.open_nursery() as nursery:
            nursery.start_soon(change)
            await trio.sleep(write_at_s)
            if delay_s == 3:  # the write waits for the outcome, but not for ever
                with pytest.raises(DeadlineExceeded):
                    await a.write(fh, 0, b"bad")
            await a.write(fh, 0, b"new")
        await trio.sleep(5)
        world.call_delay = None
        await a.sync()
        for files in (a, b):
            assert (await files.getattr(ino)).size == size
            assert await files.read(await files.open(ino, os.O_RDONLY), 0, 4) == b"new\0"

    run(scenario, seeds=2, level=level)


@pytest.mark.parametrize(("how", "lost_replies"), [("waits", 0), ("tries", 1), ("tests", 0)])
def test_a_rival_takes_one_lock_and_nothing_else(how: str, lost_replies: int) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        wanted, fenced = await lock(a, work, b"wanted", READ)
        kept, fh = await lock(a, work, b"kept")
        _, scratch = await temporary(a, work)
        await a.write_file("/work/new", b"queued")
        await a.rename(work, b"new", work, b"moved")
        await silence(world)
        with trio.fail_after(1):
            if how == "tests":
                assert await b.getlk(wanted, 2, 0, 0, WRITE) is None
            else:
                await b.setlk(wanted, 2, 0, 0, WRITE, 2, wait=how == "waits")
        world.lead(2)
        await trio.sleep(5)
        world.lose += [lambda method, r: method == "meta.session" and r.session == 1] * lost_replies
        world.cut.clear()
        with pytest.raises(FsError, match="locks were lost"):
            await a.write(fenced, 0, b"stale")
        await a.write(fh, 0, b"fine")
        await a.fsync(fh)
        assert await a.read(scratch, 0, 9) == b"scratch"
        assert await b.read_file("/work/moved") == b"queued"
        assert not await is_free(b, kept)
        assert not read.session(world.shared.state, a.client.session.id).lost_locks

    run(scenario, seeds=1)


def test_data_written_under_a_lost_lock_is_not_stored_over_an_unchanged_file() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        locked, _ = await lock(a, work, b"lock")
        ino = (await a.write_file("/work/f", b"old", sync=True)).ino
        world.cut.add("a")
        fh = await a.open(ino, os.O_WRONLY)
        await a.write(fh, 0, b"new")
        await a.release(fh)
        await a.rename(work, b"f", work, b"g")
        await b.setlk(locked, 2, 0, 0, WRITE, 2, wait=True)
        assert await b.read_file("/work/f") == b"old"
        world.cut.clear()
        with pytest.raises(FsError):
            await a.sync()
        assert await b.read_file("/work/f") == b"old"

    run(scenario, seeds=1)


def test_a_grant_that_arrives_after_its_revocation_is_not_believed() -> None:
    async def scenario(world: World) -> None:
        world.lock_grace_s = 0
        a, b, _ = await clients(world, attempt_s=30)
        ino = (await b.write_file("/f", b"", sync=True)).ino
        await a.getattr(ino)

        def stall(method: str, request: Any) -> float:
            if method != "meta.mutate" or request.session != a.client.session.id:
                return 0
            world.reply_delay = None
            world.cut.add("a")
            world.nursery.start_soon(heal_after, world, 9)
            world.nursery.start_soon(lambda: b.setlk(ino, 2, 0, 0, WRITE, 2, wait=True))
            return 8

        world.reply_delay = stall
        assert not await is_free(a, ino)

    run(scenario, seeds=1)


def test_a_compatible_lock_takes_nothing() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino, _ = await lock(a, work, b"shared", READ)
        await trio.sleep(3)
        await silence(world)
        fh = await b.open(ino, os.O_RDWR)
        for kind in (READ, 2) * 6:  # often enough to ask for a blanket lock
            await b.setlk(ino, 2, 0, 0, kind, 2, wait=False, fh=fh)
        assert not read.session(world.shared.state, a.client.session.id).lost_locks

    run(scenario, seeds=1)


def test_too_many_lost_locks_end_the_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(revocations, "LOST_LOCKS_MAX", 1)

    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        inos = [(await lock(a, work, name))[0] for name in (b"x", b"y")]
        await a.sync()
        await silence(world)
        for ino, is_open in zip(inos, (True, False), strict=True):
            assert await is_free(b, ino)
            assert read.session(world.shared.state, a.client.session.id).open == is_open

    run(scenario, seeds=1)


def test_only_open_files_outlive_their_removal_and_no_leader_waits() -> None:
    async def scenario(world: World) -> None:
        a, b, _ = await clients(world)
        inos = [(await b.write_file(p, b"data", sync=True)).ino for p in ("/open", "/closed")]
        for path in ("/open", "/closed"):
            await a.read_file(path)
        fh = await a.open(inos[0], os.O_RDONLY)
        await trio.sleep(3)
        assert not a.handle(fh).file.pinned
        await silence(world)
        assert a.client.session.id not in leader_of(world).table.of(inos[1]).readers
        world.lead(2)
        await trio.sleep(0.1)
        with trio.fail_after(1):
            for name in (b"open", b"closed"):
                await b.unlink(1, name)
            await b.sync()
        await trio.sleep(10)
        assert [read.inode(world.shared.state, i) is None for i in inos] == [False, True]
        world.cut.clear()
        assert await a.read(fh, 0, 9) == b"data"
        await a.release(fh)
        await trio.sleep(3)
        assert read.inode(world.shared.state, inos[0]) is None

    run(scenario, seeds=1)


@pytest.mark.parametrize("end", ["a week", "an administrator", "its successor"])
def test_a_session_ends(end: str) -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        await lock(a, work, b"locked")
        ino, _ = await temporary(a, work)
        await trio.sleep(3)
        await silence(world)
        silences, session = leader_of(world).silences, a.client.session.id
        (row,) = silences.report().sessions
        assert (row.session, row.name, row.changing, row.locked) == (session, "a", 0, 1)
        assert (row.opened, row.silent_s) == (2, pytest.approx(PARKED_S + 5, abs=2))
        if end == "a week":
            world.clock.last += 7 * DAY_NS
        elif end == "its successor":
            leader_of(world).revocations.succeeded(world.shared.state, session, "a")
        else:
            with pytest.raises(Refused, match="not silent"):
                await silences.end(b.client.session.id)
            await silences.end(session)
        await trio.sleep(20)
        assert read.inode(world.shared.state, ino) is None
        assert not read.totals(world.shared.state).file_locks
        with pytest.raises(NotFound):
            await silences.end(session)

    run(scenario, seeds=1)


@pytest.mark.parametrize(
    ("client", "is_kept"), [("gateway", False), ("exited", False), ("mount", True)]
)
def test_a_session_is_kept_only_if_a_program_may_rely_on_it(client: str, *, is_kept: bool) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world, serves_programs=client != "gateway")
        world.cut.add("a")
        await trio.sleep(1)
        entry = leader_of(world).table.sessions[a.client.session.id]
        if client != "gateway":
            entry.peer.hung_up_at, entry.restarts = trio.current_time(), client == "mount"
        await trio.sleep(PARKED_S)
        assert (entry.session in leader_of(world).table.parked) == is_kept
        assert entry.session not in leader_of(world).table.sessions

    run(scenario, seeds=1)


def test_the_pins_and_parked_sessions_of_a_member_are_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(silent_sessions, "PINS_MAX", 1)
    monkeypatch.setattr(silent_sessions, "BOUNDS", silent_sessions.BOUNDS._replace(sessions=1))

    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        await (await world.client("a")).getattr(1)
        await lock(a, work, b"named")
        ino, _ = await temporary(a, work)
        await trio.sleep(3)
        await silence(world)
        assert read.session(world.shared.state, a.client.session.id).pins == (ino,)

    run(scenario, seeds=1)


def test_lists_of_open_files_and_of_sessions_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cfs.fs.client.client.UNPINNED_MAX", 1)
    monkeypatch.setattr(silent_sessions, "LISTED_MAX", 1)

    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        first, _ = await lock(a, work, b"first")
        assert a.client.unpinned() == (first,)
        await lock(a, work, b"second")
        assert a.client.unpinned() is None
        world.cut |= {"a", "b"}
        await trio.sleep(10)
        report = leader_of(world).silences.report()
        assert (len(report.sessions), report.omitted) == (1, 1)

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_older", [False, True])
def test_a_silent_clients_software_is_unknown_to_a_new_leader(*, is_older: bool) -> None:
    async def scenario(world: World) -> None:
        def doubted() -> list[str]:
            return sorted(leader_of(world).silences.report().maybe_older.values())

        a, _, work = await clients(world)
        await lock(a, work, b"locked")
        session = a.client.session.id
        leader_of(world).table.sessions[session].peer.newest -= is_older
        assert doubted() == ["a"] * is_older
        await silence(world)
        assert doubted() == ["a"] * is_older
        world.lead(2)
        await trio.sleep(5)
        assert doubted() == ["a"]
        if is_older:
            await leader_of(world).silences.end(session)
        else:
            world.cut.clear()
            await trio.sleep(15)
        assert not doubted()

    run(scenario, seeds=1)


@pytest.mark.parametrize("role", [Role.ADMIN, Role.STORAGE])
@pytest.mark.parametrize("is_older", [False, True])
def test_an_older_mount_is_reported_whatever_its_role(role: Role, *, is_older: bool) -> None:
    async def scenario(world: World) -> None:
        a, _, _ = await clients(world)
        session, leader = a.client.session.id, leader_of(world)
        entry = leader.table.sessions[session]
        entry.peer.role = role
        entry.peer.newest -= is_older
        report = leader.silences.report()
        assert list(report.maybe_older) == list(report.connected) == [session] * is_older
        world.cut.add("a")
        await trio.sleep(10)
        report = leader.silences.report()
        assert (list(report.maybe_older), report.connected) == ([session] * is_older, ())

    run(scenario, seeds=1)


@pytest.mark.parametrize("sign", ["none", "a slow request", "an upload"])
def test_a_client_on_a_slow_link_is_not_called_silent(sign: str) -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        session, leader = a.client.session.id, leader_of(world)
        entry = leader.table.sessions[session]
        entry.note_uploads({"": sign == "an upload"})
        world.cut.add("a")
        await trio.sleep(8)
        if sign == "a slow request":
            entry.peer.trickled_at = trio.current_time()
            assert [holder.silent_s for holder in holders(leader, work).holders] == [0]
        assert len(leader.silences.report().sessions) == (sign == "none")
        if sign != "none":
            with pytest.raises(Refused, match="not silent"):
                await leader.silences.end(session)
        await trio.sleep(8)
        assert [row.name for row in leader.silences.report().sessions] == ["a"]

    run(scenario, seeds=1)


def test_a_session_is_unknown_to_a_new_leader_before_it_counts_as_silent() -> None:
    async def scenario(world: World) -> None:
        await clients(world)
        world.cut.add("a")
        world.lead(2)
        await trio.sleep(3)
        report = leader_of(world).silences.report()
        assert (report.sessions, list(report.maybe_older.values())) == ((), ["a"])

    run(scenario, seeds=1)


def test_the_first_client_back_after_an_outage_of_the_leader_robs_nobody() -> None:
    async def scenario(world: World) -> None:
        a, b, work = await clients(world)
        ino, _ = await lock(a, work, b"locked")
        await trio.sleep(3)
        world.cut |= {"a", "b"}
        await trio.sleep(LOCK_GRACE_S + 5)
        world.cut.remove("b")
        assert not await is_free(b, ino)
        await trio.sleep(revocations.RECONNECT_S)
        assert await is_free(b, ino)

    run(scenario, seeds=1)


@pytest.mark.parametrize("level", [levels.WRITE_GRACE, levels.newest()])
def test_a_pause_of_the_leader_is_no_silence_of_its_clients(level: int) -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        await lock(a, work, b"locked")
        await trio.sleep(3)
        world.cut |= {"a", "b"}
        trio.lowlevel.current_clock().jump(70)
        await trio.sleep(0.05)  # the sweep wakes up before the Raft tick
        world.groups[1].stopped(70)
        await trio.sleep(1)
        record = read.session(world.shared.state, a.client.session.id)
        assert (record.open, record.revocations) == (True, 0)

    run(scenario, seeds=1, level=level)


def test_after_a_suspend_nothing_is_trusted_until_the_kernels_entries_have_timed_out() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        ino = (await a.write_file("/work/f", b"", sync=True)).ino
        dropped: list[int] = []

        async def drop(inos: list[int]) -> None:
            dropped.extend(inos)

        a.client.kernel.drop_attributes = drop
        began = trio.current_time()
        await a.client.woke_up()
        assert {work, ino} <= set(dropped)
        assert a.try_getattr(work) is None
        await a.getattr(work)
        assert trio.current_time() - began >= 1.1

    run(scenario, seeds=1)


def test_a_write_that_waits_for_memory_in_a_full_cluster_fails() -> None:
    async def scenario(world: World) -> None:
        a, _, work = await clients(world, dirty=len(LARGE))
        fh, _ = await a.create_file(work, b"f", 0o644, os.O_WRONLY)
        world.data.fail = [Unavailable("no node takes it")] * 1000
        await a.write(fh, 0, LARGE)
        world.free = 0
        with pytest.raises(FsError) as refused:
            await a.write(fh, len(LARGE), LARGE)
        assert refused.value.errno == errno.ENOSPC

    run(scenario, seeds=1)


def test_a_new_leader_reads_few_unlinked_files_and_protects_and_reclaims_all(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(silent_sessions, "PINS_MAX", 2)
    monkeypatch.setattr(reaper, "ORPHANS_MAX", 2)
    monkeypatch.setattr(reaper, "PAGE", 1)
    monkeypatch.setattr(reaper, "RESCAN_S", 3)

    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        handles = dict([await temporary(a, work) for _ in range(9)])
        world.cut.add("a")
        world.lead(3 - world.shared.leader)
        await trio.sleep(30)
        assert len(leader_of(world).orphans) == 2
        assert not leader_of(world).silences.unprotected(handles)
        world.cut.clear()
        await trio.sleep(5)
        for fh in handles.values():
            assert await a.read(fh, 0, 9) == b"scratch"
            await a.release(fh)
        await trio.sleep(60)
        assert not read.orphans(world.shared.state, 0, 1)

    run(scenario, seeds=1)


def test_a_new_leader_keeps_as_many_unlinked_files_as_a_session_can_pin(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(silent_sessions, "PINS_MAX", 3)
    monkeypatch.setattr(reaper, "ORPHANS_MAX", 1)

    async def scenario(world: World) -> None:
        a, _, work = await clients(world)
        handles = dict([await temporary(a, work) for _ in range(3)])
        await silence(world, (10,))
        assert handles.keys() <= set(read.session(world.shared.state, a.client.session.id).pins)
        world.cut.clear()
        for fh in handles.values():
            assert await a.read(fh, 0, 9) == b"scratch"

    run(scenario, seeds=1)
