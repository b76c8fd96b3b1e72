"""Tests that a recovery log describes its client at any moment, and what a successor does."""

from __future__ import annotations

import contextlib
import errno
import math
import operator
import os
import random
from collections.abc import Awaitable, Iterator
from unittest.mock import Mock

import msgspec
import pytest
import trio

from cfs.core.api import meta
from cfs.core.api.meta import LockKind
from cfs.core.errors import FsError
from cfs.core.ledger import How
from cfs.core.levels import Newer
from cfs.core.meta import commands, file_locks
from cfs.fs.client import recovery, recovery_log
from cfs.fs.client.files import Files
from cfs.fs.client.handover import ClientState
from cfs.fs.client.leases.lock_table import USES_MIN
from cfs.fs.client.names import RENAME_EXCHANGE
from cfs.fs.client.recovery_log import Event, RecoveryLog
from cfs.fs.client.shards.lane import PendingOp
from tests.unit.fs.client.world import World, run


@pytest.fixture
def memory() -> Iterator[int]:
    descriptor = recovery_log.create()
    yield descriptor
    os.close(descriptor)


def replayed(memory: int) -> ClientState:
    checkpoint, *events = recovery_log.read(memory)
    return recovery.replay(msgspec.msgpack.decode(checkpoint.body, type=ClientState), events)


def essentials(state: ClientState) -> tuple[object, ...]:
    locks = {(k.ino, k.flock, k.owner): (k.ranges, set(k.fhs)) for k in state.locks if k.ranges}
    return (
        state.numbering,
        set(state.files),
        set(state.directories),
        locks,
        {shard: opened for shard, opened in state.opened.items() if opened},
        state.next_handle,
        set(state.losses),
        set(state.unreported),
        set(state.blocked),
        set(state.due),
        state.barred,
    )


async def random_call(rng: random.Random, files: Files, handles: dict[int, int]) -> None:
    name = b"f%d" % rng.randrange(4)
    if not handles or rng.random() < 0.2:
        fh, attr = await files.create_file(1, name, 0o644, os.O_RDWR)
        handles[fh] = attr.ino
        return
    fh = rng.choice(list(handles))
    start, kind = rng.randrange(9), rng.randrange(3)
    match rng.randrange(11):
        case 0:
            del handles[fh]
            await files.release(fh)
        case 1 | 2:
            await files.write(fh, start, b"data")
        case 3:
            await files.fsync(fh)
        case 4 | 5:
            await files.setlk(handles[fh], fh, start, start + 2, kind, 7, wait=False, fh=fh)
        case 6 if start < 3:
            files.handles.tie(fh, start, is_wal=bool(kind))
        case 6:
            await files.unlink(1, name)
        case 7:
            directory = await files.opendir(1)
            if kind:
                await files.releasedir(directory)
        case 8 if start < 3:
            files.client.ownership.losses.note(1, FsError(errno.EIO), How(bool(kind)))
        case 8 if files.handles.directories:
            await files.fsyncdir(rng.choice(list(files.handles.directories)))
        case 9 if not start:
            files.handles.fence_owner(handles[fh], {fh}, {kind})
        case _:
            files.client.ownership.fail(files.handle(fh).file, FsError(errno.EIO))


@pytest.mark.parametrize("seed", range(4))
def test_the_log_equals_the_client_after_every_call(memory: int, seed: int) -> None:
    async def scenario(world: World) -> None:
        rng, files, handles = random.Random(seed), await world.client("a"), {}
        client, other = files.client, await world.client("b")
        client.recovery_log.start(memory, msgspec.msgpack.encode(files.state()))
        for _ in range(200):
            with contextlib.suppress(FsError):
                await random_call(rng, files, handles)
            if rng.random() < 0.1:
                with contextlib.suppress(FsError):
                    await other.getattr(rng.choice([1, *handles.values()]))
            if rng.random() < 0.05:
                client.recovery_log.checkpoint(msgspec.msgpack.encode(files.state()))
            state = replayed(memory)
            assert essentials(state)[1:] == essentials(files.state())[1:]
            assert state.unstored is not None
            dirty = {file.ino for file in client.ownership.files if file.dirty}
            assert dirty <= set(state.unstored)
            queued = {ino for ino, inode in client.inodes.items() if inode.pending}
            resent = {ino for _, logged in state.operations for ino in logged.inos}
            assert queued <= resent.union(state.unstored)
        await trio.sleep(5)
        assert replayed(memory).unstored == ()
        assert essentials(replayed(memory)) == essentials(files.state())

    run(scenario)


def test_golden_bytes_and_a_writer_that_dies_within_a_record(memory: int) -> None:
    log = RecoveryLog()
    log.start(memory, b"state")
    log.put(Event.OPENED, 1, 2, 3)
    start = 4096 + recovery_log.HALF_BYTES
    golden = bytes.fromhex(
        "0000000000000000 0500000000000000 00000000 000000 01 7374617465"
        "0100000000000000 0200000000000000 03000000 000000 02"
    )
    assert os.pread(memory, 2, 128) == b"\1\1"
    assert os.pread(memory, len(golden), start) == golden
    os.pwrite(memory, golden[-24:-1], start + len(golden))
    os.pwrite(memory, golden * 3, 4096)  # half of a checkpoint
    assert [record.event for record in recovery_log.read(memory)] == [
        Event.CHECKPOINT,
        Event.OPENED,
    ]
    RecoveryLog().start(memory, b"other")
    assert [record.body for record in recovery_log.read(memory)] == [b"other"]
    os.pwrite(memory, b"\2", 128)
    with pytest.raises(Newer):
        list(recovery_log.read(memory))


def test_checkpoints_bound_the_memory(memory: int) -> None:
    log = RecoveryLog()
    log.start(memory, b"state")
    for ino in range(200_000):
        log.cached(ino)
        if log.checkpoint_is_due:
            log.checkpoint(b"state")
    assert os.fstat(memory).st_blocks * 512 <= 4 * recovery_log.EVENT_BYTES_MIN


@pytest.mark.parametrize(
    ("last_call", "owners"),
    [("close", []), ("unlock", []), ("lock by another owner", [1]), ("checkpoint", [])],
)
def test_a_successor_releases_a_lock_that_only_the_shard_still_records(
    memory: int, last_call: str, owners: list[int]
) -> None:
    def holders(world: World, ino: int) -> list[int]:
        held = file_locks.holders(world.shared.state, ino, flock=False)
        return [lock.owner for lock in held if lock.start == 0]

    async def until_killed(world: World) -> tuple[int, ClientState]:
        old = await world.client("a")
        old.client.recovery_log.start(memory, msgspec.msgpack.encode(old.state()))
        fh, attr = await old.create_file(1, b"f", 0o644, os.O_RDWR)
        await old.fsync(fh)

        async def lock(owner: int, kind: LockKind, start: int = 0) -> None:
            await old.setlk(attr.ino, owner, start, start + 9, kind, 7, wait=False, fh=fh)

        if owners:
            await lock(1, LockKind.READ, start=20)  # this owner's locks are reported first
        for _ in range(USES_MIN + 1):
            await lock(2, LockKind.WRITE)
        assert old.client.locks.is_local(attr.ino)
        assert 2 in holders(world, attr.ino)
        await lock(2, LockKind.NONE)
        if last_call == "close":
            await old.release(fh)
        elif last_call == "lock by another owner":
            await lock(1, LockKind.WRITE)
        elif last_call == "checkpoint":  # the unlock is reported, but never arrives
            old.client.locks.report(attr.ino, Mock(enqueue=PendingOp))
            old.client.recovery_log.checkpoint(msgspec.msgpack.encode(old.state()))
        return attr.ino, replayed(memory)

    async def scenario(world: World) -> None:
        lasting = world.nursery
        async with trio.open_nursery() as world.nursery:
            ino, state = await until_killed(world)
            world.nursery.cancel_scope.cancel()
        world.nursery = lasting
        new = await world.client("a", session=state.session)
        new.take_over(state)
        await new.recover()
        assert holders(world, ino) == owners
        assert new.client.locks.locked() == [ino for _ in owners]

    run(scenario)


class Mount:
    """A client whose process can be killed or handed over; `files` is the current process."""

    def __init__(self, world: World, memory: int) -> None:
        self._world, self._memory = world, memory

    async def start(self, state: ClientState | None = None) -> Files:
        async def process(task_status: trio.TaskStatus[Files]) -> None:
            async with trio.open_nursery() as nursery:
                self._process = nursery.cancel_scope
                lasting, self._world.nursery = self._world.nursery, nursery
                files = await self._world.client("a", session=state and state.session)
                self._world.nursery = lasting
                task_status.started(files)

        files = self.files = await self._world.nursery.start(process)
        if state is not None:
            files.take_over(msgspec.convert(msgspec.to_builtins(state), ClientState))
        files.client.recovery_log.start(self._memory, msgspec.msgpack.encode(files.state()))
        if state is not None and state.unstored is not None:
            await files.recover()
        return files

    def kill(self) -> ClientState:
        state = replayed(self._memory)
        self.files.client.recovery_log._memory = None
        self._process.cancel()
        return state

    async def replace(self, *ways: str) -> Files:
        """Replace the process once for each way: `kill` or `remount`."""
        for way in ways:
            handed = await self.files.hand_over(math.inf) if way == "remount" else None
            killed = self.kill()
            await self.start(handed or killed)
        return self.files


async def errors_of(*calls: Awaitable[object]) -> list[int]:
    numbers = []
    for call in calls:
        try:
            await call
            numbers.append(0)
        except FsError as error:
            numbers.append(error.errno)
    return numbers


LATER = [(), ("kill",), ("remount",), ("kill", "remount", "kill")]
"""The replacements of a mount's process between a loss and its report."""


@pytest.mark.parametrize("later", LATER)
def test_every_descriptor_of_a_directory_hears_of_a_lost_rename_once(memory, later) -> None:
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a = await mount.start()
        top = (await a.mkdir(1, b"top", 0o755)).ino
        await a.write_file("/top/new", b"x", sync=True)
        first, second, other = await a.opendir(top), await a.opendir(top), await a.opendir(1)
        await a.rename(top, b"new", top, b"done")
        a.client.session.queue_log.doubt()
        a = await mount.replace("kill")
        before_report = await a.opendir(top)
        assert await errors_of(a.fsyncdir(first)) == [errno.EIO]
        after_report = await a.opendir(top)
        a = await mount.replace(*later)
        handles = first, second, before_report, after_report, other
        assert await errors_of(*map(a.fsyncdir, handles)) == [0, errno.EIO, errno.EIO, 0, 0]
        a = await mount.replace(*later)
        assert not any(await errors_of(*map(a.fsyncdir, handles)))

    run(scenario, seeds=1)


@pytest.mark.parametrize("later", LATER)
def test_later_processes_make_every_report_that_a_kill_has_made_due(memory, later) -> None:
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a = await mount.start()
        top = (await a.mkdir(1, b"top", 0o755)).ino
        await a.write_file("/top/first", b"", sync=True)  # the second change is queued
        good, renamed, swapped, table = [
            (await a.write_file(f"/{name}", b"old", sync=True)).ino for name in "grst"
        ]
        for ino in (renamed, swapped):
            await a.write(fh := await a.open(ino, os.O_RDWR), 0, b"new")
            await a.release(fh)
        await a.write(early := await a.open(table, os.O_RDWR), 0, b"new")
        locked = await a.open(good, os.O_RDWR)
        await a.setlk(good, 1, 0, 9, LockKind.WRITE, 7, wait=False, fh=locked)
        await a.fsync(locked)
        await a.mknod(top, b"lock", 0o644)
        assert a.client.queue.concerns(top)
        a = await mount.replace("kill")
        late = await a.open(table, os.O_RDWR), await a.open(table, os.O_RDONLY)
        a = await mount.replace(*later)
        errors = await errors_of(
            a.rename(1, b"r", 1, b"g"),
            a.rename(1, b"g", 1, b"s", RENAME_EXCHANGE),
            a.mkdir(top, b"next", 0o755),
            a.read(early, 0, 3),
            *map(a.fsync, (*late, early)),
            a.setlk(good, 1, 0, 9, LockKind.NONE, 7, wait=False, fh=locked),
        )
        assert errors == [errno.EIO] * 8
        assert (await a.lookup(1, b"g")).ino == good
        a = await mount.replace(*later)
        assert not any(
            await errors_of(
                a.link(renamed, 1, b"again"),
                a.mkdir(top, b"next", 0o755),
                a.read(early, 0, 3),
                *map(a.fsync, (*late, early)),
            )
        )

    run(scenario, seeds=1)


@pytest.mark.parametrize("later", LATER[1:])
def test_a_process_that_has_lost_a_lock_stays_barred_from_its_journal(memory, later) -> None:
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a = await mount.start()
        fh, attr = await a.create_file(1, b"db", 0o644, os.O_RDWR)
        await a.fsync(fh)
        a.handles.fence_owner(attr.ino, {fh}, {7})
        a = await mount.replace(*later)
        a.handles.is_elsewhere = operator.ne
        assert [a.handles.is_barred(pid, attr.ino) for pid in (7, 8)] == [True, False]

    run(scenario, seeds=1)


@pytest.mark.parametrize("later", LATER)
@pytest.mark.parametrize(
    ("lock", "is_fenced"),
    [
        pytest.param(None, True, id="SQLite's log"),
        pytest.param((0x40000002, 0x400001FF, LockKind.READ), True, id="SQLite's database"),
        pytest.param((127, 128, LockKind.READ), True, id="SQLite's index"),
        pytest.param((0, 0, LockKind.READ), True, id="LMDB's lock table"),
        pytest.param((0x40000000, 0x400001FF, LockKind.WRITE), False, id="rollback journal mode"),
        pytest.param((100, 101, LockKind.READ), False, id="another program"),
    ],
)
def test_a_database_that_lost_data_fails_until_all_have_closed_it(memory, later, lock, is_fenced):
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        a = await mount.start()
        ino = (await a.write_file("/f", b"old", sync=True)).ino
        writer, idle = await a.open(ino, os.O_RDWR), await a.open(ino, os.O_RDONLY)
        if lock is None:
            a.handles.tie(writer, 0, is_wal=True)
        else:
            await a.setlk(ino, 1, *lock, 7, wait=False, fh=writer)
        a = await mount.replace(*later)
        await a.write(writer, 0, b"new")
        a = await mount.replace("kill", *later)
        lasting = errno.EIO if is_fenced else 0
        assert await errors_of(a.fsync(writer), a.fsync(writer)) == [errno.EIO, lasting]
        await a.release(writer)
        assert await errors_of(a.read(idle, 0, 3), a.read_file("/f")) == [lasting] * 2
        await a.release(idle)
        assert await a.read_file("/f") == b"old"

    run(scenario, seeds=1)


@pytest.mark.parametrize("rival", ["lease", "read lock"])
def test_a_successor_keeps_its_locks_whatever_another_client_holds(memory, rival) -> None:
    async def scenario(world: World) -> None:
        mount, b = Mount(world, memory), await world.client("b")
        a = await mount.start()
        ino = (await b.write_file("/f", b"old", sync=True)).ino
        fh, theirs = await a.open(ino, os.O_RDWR), await b.open(ino, os.O_RDWR)
        for start in (0, 10):
            await a.setlk(ino, start, start, start + 9, LockKind.WRITE, 7, wait=False, fh=fh)
        if rival == "lease":
            await b.write(theirs, 50, b"new")
            world.hold_recall = trio.Event()  # or it has the lease again at once
        state = mount.kill()
        if rival == "read lock":  # the shard has applied a downgrade, whose reply is lost
            op = meta.Lock(ino=ino, owner=10, kind=LockKind.READ, start=10, end=19, pid=7)
            await (
                world.services[1]
                .shard_leader(0)
                .propose(
                    commands.ClientOps(
                        session=state.session, first_seq=state.numbering[0], acked=0, ops=(op,)
                    )
                )
            )
            state.numbering[0] += 1
            await b.setlk(ino, 2, 10, 19, LockKind.READ, 8, wait=False)
        with trio.fail_after(1):
            a = await mount.start(state)
        world.hold_recall = None
        await a.write(fh, 0, b"x")
        for start in (0, 10):
            taking = b.setlk(ino, 2, start, start, LockKind.WRITE, 8, wait=False)
            assert await errors_of(taking) == [errno.EAGAIN]

    run(scenario, seeds=1)


@pytest.mark.parametrize("is_reported", [False, True])
def test_a_sync_reports_a_loss_once_across_a_remount(memory, is_reported) -> None:
    async def scenario(world: World) -> None:
        mount = Mount(world, memory)
        files = await mount.start()
        files.client.ownership.losses.note(1, FsError(errno.EIO))
        if is_reported:
            assert await errors_of(files.sync()) == [errno.EIO]
        files = await mount.replace("remount")
        assert await errors_of(files.sync(), files.sync()) == [0 if is_reported else errno.EIO, 0]

    run(scenario)
