"""The data that write-back has stored when a call returns, or a later change takes effect."""

import errno
import math
import os
from contextlib import nullcontext
from unittest import mock

import pytest
import trio

from cfs.core.errors import Condemned, FsError, NoSpace, Unavailable
from cfs.core.meta import commands, read
from cfs.fs.client.buffers import writeback
from cfs.fs.client.buffers.writeback import RETRY_S
from tests.unit.fs.client.test_ordering import NO_TIMER, stored_size
from tests.unit.fs.client.test_programs import JOB, running
from tests.unit.fs.client.test_write_grace import LARGE, clients
from tests.unit.fs.client.world import CHUNK, run


async def until(condition):
    with trio.fail_after(5):
        while not condition():  # noqa: ASYNC110 - virtual time
            await trio.sleep(0.0002)


def test_a_rename_follows_the_data_written_since_an_earlier_commit_was_queued():
    async def scenario(world):
        a, _, work = await clients(world, **NO_TIMER)
        fh, attr = await a.create_file(work, b"first", 0o644, os.O_WRONLY)
        await a.write(fh, 0, b"old")
        await a.rename(work, b"first", work, b"second")
        await a.write(fh, 3, b"new")
        await a.rename(work, b"second", work, b"third")
        await until(lambda: read.lookup(world.shared.state, work, b"third"))
        assert stored_size(world, attr.ino) == 6

    run(scenario)


class Open:
    """A stored, empty file that a client has open."""

    def __init__(self, world, a, work, fh):
        self.world, self.a, self.work, self.fh = world, a, work, fh
        self.client, self.writeback, self.file = a.client, a.client.writeback, a.handle(fh).file

    async def append(self, data=b"data"):
        await self.a.write(self.fh, self.file.size, data)

    async def flush(self, **options):
        await self.writeback.flush(self.file, trio.current_time() + 2, **options)

    async def begin_flush(self):
        self.world.nursery.start_soon(self.flush)
        await until(lambda: self.file.flushing is not None)

    def queues(self, *, awaited=True):
        return self.writeback.queue_commit(self.file, awaited=awaited)

    def lend(self):
        """Let the native engine acknowledge one more byte."""
        size = self.file.size
        self.file.intake = lambda: self.a.try_write(self.fh, size, b"x")
        return size + 1

    def stored(self):
        return stored_size(self.world, self.file.ino)


def with_file(test, **limits):
    async def scenario(world):
        a, _, work = await clients(world, **NO_TIMER | limits)
        fh, _ = await a.create_file(work, b"file", 0o644, os.O_RDWR)
        await a.sync()
        await test(Open(world, a, work, fh))

    run(scenario, seeds=1)


def test_every_flush_includes_the_writes_of_the_native_engine():
    async def test(f):
        size = f.lend()
        await f.flush()
        assert (f.stored(), list(f.client.ownership.unclean)) == (size, [])
        size = f.lend()
        async with f.file.flush_lock:
            await f.writeback.flush_held(f.file, math.inf)
        assert f.stored() == size
        size = f.lend()
        assert f.queues()
        await until(lambda: f.stored() == size and not f.file.unclean)
        await f.append()
        await f.begin_flush()
        f.lend()
        await until(lambda: f.file.flushing is None)
        assert f.file.dirty
        assert f.file in f.client.ownership.unclean

    with_file(test)


def test_an_operation_is_queued_only_behind_a_commit_of_all_the_data():
    async def test(f):
        applied = f.world.shared.state.applied
        await f.writeback.flush_held(f.file, math.inf)
        assert f.queues()
        assert (f.file.unclean, f.world.shared.state.applied) == (False, applied)
        await f.append(bytes(f.client.limits.inline + 1))
        assert not f.queues(awaited=False)
        with mock.patch.object(f.client.session, "trusted_lane", return_value=None):
            assert not f.queues()
        async with f.file.flush_lock:
            assert not f.queues()
        assert f.queues()
        assert f.queues()
        f.file.inode.attr = None
        with trio.fail_after(f.client.limits.linger_s / 2):
            await f.flush()
        assert f.stored() == f.file.size
        assert f.file.inode.attr == read.attr(f.world.shared.state, f.file.ino)
        assert f.client.replies.oldest > f.client.replies.newest
        await f.append(LARGE)
        await f.begin_flush()
        assert not f.queues(awaited=False)
        await until(lambda: f.file.commit_queued)
        assert (f.queues(awaited=False), f.queues()) == (True, False)

    with_file(test)


def test_data_without_a_lease_is_not_committed_until_the_lease_is_back():
    async def test(f):
        await f.append()
        f.client.cache.forget(f.file.ino)
        assert not f.queues()
        await f.writeback.flush_held(f.file, math.inf)
        await f.flush(for_recall=True)
        assert f.stored() == 0
        await f.flush()
        assert f.stored() == 4

    with_file(test)


@pytest.mark.parametrize("is_queued", [False, True])
def test_a_commit_that_finds_its_lease_gone_is_repeated_under_a_new_one(is_queued):
    async def test(f):
        await f.append()
        drop = commands.DropLeases(session=f.client.session.id, inos=(f.file.ino,))
        await f.world.services[1].shard_leader(0).propose(drop)
        assert not is_queued or f.queues()
        await f.flush()
        assert f.stored() == 4

    with_file(test)


def test_a_flush_ends_although_the_file_is_written_all_the_time():
    async def test(f):
        async def write():
            for _ in range(100):
                await f.append()
                await trio.sleep(0.001)

        await f.append()
        f.world.nursery.start_soon(write)
        with trio.fail_after(0.02):
            await f.flush()

    with_file(test)


def test_a_stream_takes_only_gapless_data_and_keeps_its_tail_only_on_request(monkeypatch):
    monkeypatch.setattr(writeback, "STREAM_BYTES_MIN", CHUNK)

    async def test(f):
        await f.append(LARGE + b"tail")
        await f.flush(hold_tail=True)
        assert f.stored() == len(LARGE)
        await f.append(LARGE)
        await f.flush()
        assert f.stored() == f.file.size
        for offset in (0, 2 * len(LARGE)):
            await f.a.write(f.fh, offset, LARGE)
        await f.flush()
        assert (f.stored(), f.file.unclean) == (3 * len(LARGE), False)

    with_file(test)


def test_a_condemned_segment_is_avoided_by_the_next_upload():
    async def test(f):
        data = f.world.data
        data.write, data.forget = mock.AsyncMock(wraps=data.write), mock.Mock()
        data.fail = [Condemned("again", segments=[b"s" * 16])]
        await f.append(LARGE)
        await f.flush()
        assert data.write.call_args.kwargs["avoid"] == data.forget.call_args.args[0] == (b"s" * 16,)

    with_file(test)


@pytest.mark.parametrize(
    ("error", "synced", "attempts"),
    [(NoSpace("full"), False, 1), (NoSpace("full"), True, 4), (FsError(errno.ENOSPC), True, 1)],
)
def test_only_a_sync_waits_for_space_and_further_writes_are_held_back(error, synced, attempts):
    async def test(f):
        await f.append(LARGE)
        f.world.data.fail = [error] * 10
        with mock.patch.object(f.client.space, "refused") as refused, pytest.raises(type(error)):
            await f.flush(synced=synced)
        assert refused.call_count == 10 - len(f.world.data.fail) == attempts
        assert f.file.dirty.size == len(LARGE)

    with_file(test)


def test_a_sync_without_a_deadline_does_not_wait_for_space_forever():
    async def test(f):
        await f.append(LARGE)
        f.world.data.fail = [NoSpace("full")] * 10
        with pytest.raises(NoSpace):
            await f.writeback.flush(f.file, math.inf, synced=True)

    with_file(test, timeout_s=1.0)


def test_the_timer_pauses_after_a_failure():
    async def test(f):
        f.world.data.fail = [Unavailable("too few storage nodes")]
        await f.append(LARGE)
        for size in (0, len(LARGE)):
            await trio.sleep(RETRY_S * 0.75)
            assert f.stored() == size

    with_file(test, flush_age_s=0.0, flush_every_s=RETRY_S / 8)


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("number", [errno.ENOENT, errno.EDQUOT])
def test_a_loss_is_reported_unless_the_file_is_closed_and_deleted(number, is_open):
    async def test(f):
        await f.append(LARGE)
        if not is_open:
            await f.a.release(f.fh)
        f.world.data.fail, is_reported = [FsError(number)], is_open or number != errno.ENOENT
        f.client.leases.let_go = let_go = mock.AsyncMock()
        with pytest.raises(FsError) if is_reported else nullcontext():
            await f.writeback.flush_all(math.inf)
        await until(lambda: let_go.called)
        if is_open:
            with pytest.raises(FsError):
                await f.a.fsync(f.fh)

    with_file(test)


def test_a_removal_that_needs_no_waiting_fails_after_a_lost_copy_too():
    async def test(f):
        with running(JOB):
            await f.a.write_file("/work/copy", LARGE)
            f.world.data.fail = [FsError(errno.EDQUOT)]
            with pytest.raises(FsError):
                await f.writeback.flush_all(math.inf)
            with pytest.raises(FsError):
                f.client.ordering.try_before_removal(0, 0)

    with_file(test)


@pytest.mark.parametrize("which", ["locked", "closed", "written", "unrelated"])
def test_an_unlock_follows_the_locked_file_the_closed_ones_and_those_of_its_program(which):
    async def test(f):
        with running(JOB if which == "written" else JOB + 1):
            await f.a.release(f.fh)
            f.fh = await f.a.open(f.file.ino, os.O_WRONLY)
            await f.append()
        if which == "closed":
            await f.a.release(f.fh)
        await f.a.mkdir(f.work, b"done", 0o755)
        await f.client.ordering.before_unlock(f.file.ino * (which == "locked"), (JOB,), math.inf)
        assert f.stored() == (0 if which == "unrelated" else 4)
        assert read.lookup(f.world.shared.state, f.work, b"done")

    with_file(test)
