"""Tests the FUSE request loop on a real CFS client, with a socket in place of /dev/fuse."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import functools
import os
import random
import resource
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from struct import Struct
from typing import Any
from unittest import mock

import pytest
import trio

from cfs.core.errors import Malformed
from cfs.fs.gateway.fuse.invalidate import Invalidator
from cfs.fs.gateway.fuse.kernel import message, session
from cfs.fs.gateway.fuse.kernel.entries import Entries
from cfs.fs.gateway.fuse.kernel.flags import Init
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.kernel.operations import Operations
from cfs.fs.gateway.fuse.kernel.session import WANTED, Session, negotiate
from cfs.fs.gateway.fuse.known_inodes import Inodes
from tests.unit.fs.client.world import World, open_world

ENTRY = Struct("=QQQQII")
OPEN = Struct("=QII")


class Kernel:
    """The kernel's end of a fake FUSE connection."""

    def __init__(self, end: socket.socket) -> None:
        end.setblocking(False)
        self._end = end
        self._unique = 0
        self.answers: dict[int, tuple[int, bytes]] = {}

    def send(self, opcode: int, body: bytes = b"", *, node: int = 1, pid: int = 9) -> int:
        self._unique += 2
        size = message.HEADER.size + len(body)
        self._end.send(
            message.HEADER.pack(size, opcode, self._unique, node, 0, 0, pid, 0, 0) + body
        )
        return self._unique

    def send_raw(self, data: bytes) -> None:
        self._end.send(data)

    async def answer(self, unique: int) -> tuple[int, bytes]:
        with trio.fail_after(20):
            while unique not in self.answers:
                await trio.lowlevel.wait_readable(self._end)
                data = self._end.recv(1 << 21)
                size, error, replied_to = message.OUT.unpack_from(data)
                assert size == len(data)
                self.answers[replied_to] = (-error, data[message.OUT.size :])
        return self.answers.pop(unique)

    async def call(self, opcode: int, body: bytes = b"", *, node: int = 1) -> bytes:
        error, answer = await self.answer(self.send(opcode, body, node=node))
        assert not error, errno.errorcode[error]
        return answer


@contextlib.asynccontextmanager
async def serving(
    world: World, notify: Callable[[int, bool], None] = lambda ino, only: None
) -> AsyncIterator[tuple[Kernel, Any]]:
    files = await world.client("a")
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 22)
    theirs.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 22)
    ours.setblocking(False)
    inodes = Inodes()
    invalidator = Invalidator(inodes, notify)
    entries = Entries(lambda parent, names: None)
    operations = Operations(files, inodes, invalidator, entries)
    served = Session(
        ours.fileno(),
        operations.table(),
        files.client.receive_buffer,
        wanted=WANTED,
        agreed=operations.agreed,
    )
    files.handles.finish_closes = functools.partial(operations.finish_closes, served.catch_up)
    served.release_write_backs = operations.replies.page_writes.release
    operations.replies.page_writes.races.cached_pages = served.cached_pages
    with ours, theirs:
        async with trio.open_nursery() as nursery:
            invalidator.start(nursery)
            nursery.start_soon(served.serve, nursery)
            yield Kernel(theirs), operations
            nursery.cancel_scope.cancel()


def run(scenario: Callable[[World, Kernel, Any], Awaitable[None]]) -> None:
    async def main() -> None:
        async with open_world() as world, serving(world) as (kernel, operations):
            await scenario(world, kernel, operations)

    trio.run(main)


def init(minor: int = 45, flags: int = (1 << 64) - 1) -> bytes:
    low, high = flags & 0xFFFFFFFF, flags >> 32
    return Struct("=IIIII44x").pack(7, minor, 1 << 17, low, high)


def test_init() -> None:
    body = memoryview(init())
    answer, agreed = negotiate((7, 45, 1 << 17, 0xFFFFFFFF), body[16:], WANTED)
    assert len(answer) == 64
    major, minor, readahead, flags, _, _, write_max, gran, pages, _, flags2 = Struct(
        "=IIIIHHIIHHI"
    ).unpack_from(answer)
    assert (major, minor, readahead, write_max, gran) == (7, 45, 1 << 17, 1 << 20, 1)
    assert pages * os.sysconf("SC_PAGE_SIZE") == write_max
    assert flags | flags2 << 32 == agreed == WANTED
    assert not flags & Init.WRITEBACK_CACHE
    old, _ = negotiate(
        (7, 31, 1 << 17, int(Init.ASYNC_READ | Init.WRITEBACK_CACHE)), body[:0], WANTED
    )
    assert Struct("=IIII").unpack_from(old) == (7, 31, 1 << 17, Init.ASYNC_READ)
    with pytest.raises(Malformed):
        negotiate((7, 30, 0, 0), body[:0], WANTED)


@pytest.mark.parametrize("descriptor_min", [3, 1024])
def test_the_wait_after_a_burst_ends_and_takes_any_descriptor(descriptor_min, monkeypatch) -> None:
    async def scenario(world: World, kernel: Kernel, operations: Any) -> None:
        await kernel.call(Opcode.INIT, init())
        for _ in range(3):
            for unique in [kernel.send(Opcode.GETATTR, bytes(16)) for _ in range(3)]:
                assert (await kernel.answer(unique))[0] == 0

    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    _, hard = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with ours:
        moved = socket.socket(fileno=fcntl.fcntl(ours, fcntl.F_DUPFD_CLOEXEC, descriptor_min))
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    pair, waits = socket.socketpair, mock.Mock(wraps=session.select)
    monkeypatch.setattr(socket, "socketpair", lambda *kind: (moved, theirs) if kind else pair())
    monkeypatch.setattr(session, "select", waits)
    can_select = moved.fileno() < 1024
    run(scenario)
    assert waits.select.called == can_select


def test_a_file_from_create_to_forget() -> None:
    async def scenario(world: World, kernel: Kernel, operations: Any) -> None:
        await kernel.call(Opcode.INIT, init())
        created = await kernel.call(Opcode.CREATE, Struct("=IIII").pack(2, 0o100644, 0, 0) + b"f\0")
        ino = ENTRY.unpack_from(created)[0]
        fh = OPEN.unpack_from(created, message.ENTRY_SIZE)[0]
        span = Struct("=QQIIQII")
        for number in range(4):
            body = span.pack(fh, number * 5, 5, 0, 0, 2, 0) + b"%05d" % number
            assert await kernel.call(Opcode.WRITE, body, node=ino) == Struct("=II").pack(5, 0)
        read = span.pack(fh, 0, 4096, 0, 0, 2, 0)
        assert await kernel.call(Opcode.READ, read, node=ino) == b"00000000010000200003"
        await kernel.call(Opcode.FSYNC, Struct("=QII").pack(fh, 0, 0), node=ino)
        mutations = world.calls("meta.mutate", "a")
        assert await kernel.call(Opcode.READ, read, node=ino) == b"00000000010000200003"
        handle = Struct("=QIIQ").pack(fh, 0, 0, 0)
        await kernel.call(Opcode.FLUSH, handle, node=ino)
        await kernel.call(Opcode.RELEASE, handle, node=ino)
        entry = await kernel.call(Opcode.LOOKUP, b"f\0")
        assert ENTRY.unpack_from(entry)[0] == ino
        assert world.calls("meta.mutate", "a") == mutations
        kernel.send(Opcode.BATCH_FORGET, Struct("=II").pack(1, 0) + Struct("=QQ").pack(ino, 2))
        absent = await kernel.call(
            Opcode.LOOKUP, b"g\0"
        )  # a negative entry, cached under the lease
        assert ENTRY.unpack_from(absent)[:3] == (0, 0, 1)
        assert not operations.replies.inodes.is_cached(ino)

    run(scenario)


def test_listing_in_small_pages() -> None:
    async def scenario(_world: World, kernel: Kernel, operations: Any) -> None:
        names = {b"name%04d" % number for number in range(300)}
        for name in names:
            await operations.replies.files.mknod(1, name, 0o644)
        for opcode in (Opcode.READDIR, Opcode.READDIRPLUS):
            fh = OPEN.unpack(await kernel.call(Opcode.OPENDIR, bytes(8)))[0]
            listed: list[bytes] = []
            cookie = 0
            while page := await kernel.call(
                opcode, Struct("=QQIIQII").pack(fh, cookie, 1000, 0, 0, 0, 0)
            ):
                assert len(page) <= 1000
                at = 0
                while at < len(page):
                    at += message.ENTRY_SIZE if opcode == Opcode.READDIRPLUS else 0
                    _, cookie, length, _ = Struct("=QQII").unpack_from(page, at)
                    listed.append(page[at + 24 : at + 24 + length])
                    at += (24 + length + 7) & ~7
            assert len(listed) == len(set(listed))
            assert set(listed) == names | {b".", b".."}
            await kernel.call(Opcode.RELEASEDIR, Struct("=QIIQ").pack(fh, 0, 0, 0))

    run(scenario)


@pytest.mark.slow
def test_the_session_survives_arbitrary_requests() -> None:
    async def scenario(_world: World, kernel: Kernel, _operations: Any) -> None:
        rng = random.Random(20261124)
        # one shard only: no inode of another one may be named
        excluded = {Opcode.INIT, Opcode.LINK, Opcode.RENAME, Opcode.RENAME2}
        harmless = [code for code in map(int, Opcode) if code not in excluded]
        for _ in range(2_000):
            opcode = rng.choice([*harmless, 0, 7, 4096])
            body = rng.randbytes(rng.choice((0, 1, 8, 16, 40, 88, 130)))
            node = rng.choice((1, 1, 0, 2))
            kernel.send(opcode, body + rng.choice((b"", b"\0", b"\0\0")), node=node)
            if rng.random() < 0.2:
                kernel.send_raw(rng.randbytes(rng.randrange(1, 60)))
            if rng.random() < 0.1:
                await trio.lowlevel.checkpoint()
                await kernel.call(Opcode.STATFS)
        assert (await kernel.answer(kernel.send(4242)))[0] == errno.ENOSYS
        assert await kernel.call(Opcode.GETATTR, bytes(16))

    run(scenario)


def test_a_killed_caller_is_released_from_work_that_cannot_be_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session, "INTERRUPT_S", 0.05)
    monkeypatch.setattr(session, "is_killed", lambda _pid: True)

    async def scenario(_world: World, kernel: Kernel, operations: Any) -> None:
        async def statfs(_node: int) -> None:
            with trio.CancelScope(shield=True):
                await cluster_is_back.wait()
            await trio.lowlevel.checkpoint()

        cluster_is_back = trio.Event()
        monkeypatch.setattr(operations.replies.files, "statfs", statfs)
        unique = kernel.send(Opcode.STATFS, pid=os.getpid())
        kernel.send(Opcode.INTERRUPT, Struct("=Q").pack(unique))
        try:
            assert await kernel.answer(unique) == (errno.EINTR, b"")
        finally:
            cluster_is_back.set()

    run(scenario)


@pytest.mark.slow
def test_a_request_is_cancelled_when_its_caller_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "INTERRUPT_S", 0.05)
    caller = subprocess.Popen(["sleep", "60"])

    async def scenario(world: World, kernel: Kernel, _operations: Any) -> None:
        await kernel.call(Opcode.GETATTR, bytes(16))
        world.silent |= {1, 2}  # no metadata node answers
        body = Struct("=II").pack(0o755, 0)
        waiting = [
            kernel.send(Opcode.MKDIR, body + b"d\0", pid=os.getpid()),
            kernel.send(Opcode.MKDIR, body + b"e\0", pid=caller.pid),
        ]
        for unique in waiting:
            kernel.send(Opcode.INTERRUPT, Struct("=Q").pack(unique))
        with trio.move_on_after(0.3):
            await kernel.answer(waiting[1])
        assert not kernel.answers, "a non-fatal signal must not cancel a request"
        caller.kill()
        caller.wait()
        assert await kernel.answer(waiting[1]) == (errno.EINTR, b"")
        assert not kernel.answers
        world.silent.clear()
        assert (await kernel.answer(waiting[0]))[0] == 0
        assert await kernel.call(Opcode.STATFS)

    try:
        run(scenario)
    finally:
        caller.kill()
        caller.wait()
