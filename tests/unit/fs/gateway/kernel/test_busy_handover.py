"""Tests of a mount handover while requests wait for the kernel's pages."""

import contextlib
import errno
import threading
from struct import pack
from unittest.mock import patch

import pytest
import trio

from cfs.core.errors import DeadlineExceeded
from cfs.fs.gateway.fuse import unread_requests
from cfs.fs.gateway.fuse.invalidate import PAGE
from cfs.fs.gateway.fuse.kernel import mount, relay
from cfs.fs.gateway.fuse.kernel.message import HEADER
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.client.test_handover import take
from tests.unit.fs.gateway.kernel.test_pages import SPAN
from tests.unit.fs.gateway.kernel.test_relay import LOCK, NEW, Daemon, blocked_lock
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN


class Busy:
    """A mount with two open files and a lock waiter. The first file's pages are locked."""

    def __init__(self, world, kernel, daemon, ino, free, waits):
        self.world, self.kernel, self.daemon, self.lock_wait = world, kernel, daemon, waits
        self.ino, self.fh = ino, LOCK.unpack(free)[0]
        self.unlocked = threading.Event()

    async def pause(self):
        """Stop reading while a GETATTR waits for the first file's invalidation."""
        created = await self.kernel.call(Opcode.CREATE, pack("=4I", 2, 0o100644, 0, 0) + b"g\0")
        self.second = ENTRY.unpack_from(created)[0], OPEN.unpack_from(created, 128)[0]
        replies = self.daemon.operations.replies
        replies.invalidator._notify = lambda _ino, only: only or self.unlocked.wait(20)
        replies.inodes.tainted.add(self.ino)
        self.kernel.send(Opcode.GETATTR, bytes(16), node=self.ino)
        await self.kernel.call(Opcode.STATFS)
        self.daemon.session.pause()
        await self.daemon._paused.wait()

    def write_second(self, data):
        ino, fh = self.second
        head = SPAN.pack(fh, 0, len(data), 0, 0, 0, 0)
        return self.kernel.send(Opcode.WRITE, head + data, node=ino)

    def read(self):
        head = SPAN.pack(self.fh, 0, PAGE, 0, 0, 0, 0)
        return self.kernel.send(Opcode.READ, head, node=self.ino)

    async def hand_over(self, locker):
        """Replace the daemon, with pages that stay locked until a request is answered."""

        async def unlock():
            assert not (await self.kernel.answer(locker))[0]
            self.unlocked.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(unlock)
            state = await self.daemon.transfer.prepare(NEW)
        self.daemon = Daemon(await take(self.world, state.files), self.daemon.session._device)
        self.daemon.operations.restore(state)
        self.daemon.transfer.resume(state)
        self.world.nursery.start_soon(self.daemon.serve)
        await self.kernel.call(Opcode.STATFS)
        return [HEADER.unpack_from(request)[2] for request in state.unanswered]


def run(scenario, stall_s=60):
    async def main():
        async with blocked_lock(45) as parts:
            busy = Busy(*parts)
            with contextlib.ExitStack() as stack:
                stack.callback(busy.unlocked.set)
                await busy.pause()
                await scenario(busy)

    with patch.object(relay, "STALL_S", stall_s):
        trio.run(main)


def test_only_the_request_that_locks_a_page_is_served_and_the_successor_gets_the_others():
    async def scenario(busy):
        data = bytes(range(256)) * 300
        write = busy.write_second(data)
        stat = busy.kernel.send(Opcode.GETATTR, bytes(16), node=busy.ino)
        assert await busy.hand_over(busy.read()) == [busy.lock_wait, write, stat]
        assert await busy.kernel.answer(write) == (0, pack("=II", len(data), 0))
        assert not (await busy.kernel.answer(stat))[0]
        assert await busy.daemon.files.read_file("/g") == data

    run(scenario)


def test_a_request_on_another_inode_is_served_if_the_invalidation_goes_on():
    async def scenario(busy):
        assert await busy.hand_over(busy.write_second(b"data")) == [busy.lock_wait]

    run(scenario, stall_s=0.05)


def test_a_suspended_interrupt_reaches_its_lock_wait():
    async def scenario(busy):
        busy.kernel.send(Opcode.INTERRUPT, pack("=Q", busy.lock_wait), node=0)
        await busy.hand_over(busy.read())
        assert await busy.kernel.answer(busy.lock_wait) == (errno.EINTR, b"")

    run(scenario)


def test_a_failed_handover_resumes_the_suspended_requests():
    async def scenario(busy):
        write = busy.write_second(b"data")
        with patch.object(mount, "DRAIN_TIMEOUT_S", 0.5), pytest.raises(DeadlineExceeded):
            await busy.daemon.transfer.prepare(NEW)
        assert busy.daemon.session.unanswered
        busy.daemon.transfer.abort()
        busy.world.nursery.start_soon(busy.daemon.serve)
        assert not (await busy.kernel.answer(write))[0]

    run(scenario)


def test_the_successor_expects_old_pages_until_a_files_first_write():
    async def scenario(busy):
        await busy.hand_over(busy.read())
        invalidator = busy.daemon.operations.replies.invalidator
        with patch.object(invalidator, "_notify_range") as dropped:
            for data in b"one", b"two":
                await busy.kernel.answer(busy.write_second(data))
                dropped.assert_called_once_with(busy.second[0], 0, PAGE)

    run(scenario)


def test_a_page_whose_retrieval_is_unread_does_not_count_as_absent():
    async def scenario(busy):
        session = busy.daemon.session
        reply = pack("=QQIIQQ", 0, 0, 3, 0, 0, 0) + b"old"
        busy.kernel.send(Opcode.NOTIFY_REPLY, reply, node=busy.ino)

        async def retrieve():
            assert await session.cached_pages(busy.ino, 0, PAGE) == {0: b"old"}

        with patch.object(unread_requests, "POLLS", 1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(retrieve)
                await trio.sleep(0.05)
                await busy.hand_over(busy.read())

    run(scenario)
