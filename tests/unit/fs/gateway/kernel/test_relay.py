"""Tests of mount handover with blocked lock requests, on every FUSE protocol version.

A SOCK_SEQPACKET socket stands in for /dev/fuse. A request that was read is not sent again, unless
the kernel supports RESEND and receives it.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from struct import Struct

import pytest
import trio

from cfs.core.errors import Refused
from cfs.core.levels import Newer
from cfs.fs.client.files import Files
from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway.fuse.attachment import MountOptions
from cfs.fs.gateway.fuse.kernel.flags import Init
from cfs.fs.gateway.fuse.kernel.handover import (
    FORMAT,
    SOCKET,
    HandoverSocket,
    Hello,
    Reply,
    State,
    _receive,
    _send,
)
from cfs.fs.gateway.fuse.kernel.handover import take as take_mount
from cfs.fs.gateway.fuse.kernel.mount import MountTransfer, build
from cfs.fs.gateway.fuse.kernel.notify import RESEND
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.unstored import listen
from cfs.fs.gateway.unstored_query import reachable
from tests.unit.fs.client.test_handover import take
from tests.unit.fs.client.world import World, open_world
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN, Kernel, init

SINCE = {
    32: range(28),
    33: (28, 29),
    36: (30, 32, 33),
    38: (34, 35),
    39: (36,),
    40: (37, 38, 39),
    41: (40,),
    42: (41,),
    43: (42,),
}
"""The INIT flag bits that each FUSE minor version introduced, from linux/fuse.h."""
PROTOCOLS = (32, 34, 36, 37, 38, 39, 40, 41, 45)
"""The FUSE minor versions of Linux 5.10 to 6.18."""
LOCK = Struct("=QQQQIIII")
EXCLUSIVE, UNLOCK = 1, 2
HOLDER, WAITER = 7, 8
NEW = Hello(FORMAT, takes_requests=True, features="idmap")
OLD = Hello(FORMAT)


def offered(minor: int) -> int:
    return sum(1 << bit for since, bits in SINCE.items() if since <= minor for bit in bits)


class Daemon:
    """A mount daemon that serves a FUSE connection until it is paused."""

    def __init__(self, files: Files, device: int) -> None:
        self.files = files
        self.operations, self.session, notifier = build(files, Descriptor(device), MountOptions())
        self.transfer = MountTransfer(files, self.operations, self.session, notifier)
        self._paused = trio.Event()

    async def serve(self) -> None:
        self._paused = trio.Event()
        async with trio.open_nursery() as waiting:
            self.operations.replies.invalidator.start(waiting)
            paused = await self.session.serve(waiting)
            assert paused
            self._paused.set()
            await trio.sleep_forever()

    async def leave(self, successor: Hello) -> State:
        self.session.pause()
        await self._paused.wait()
        return await self.transfer.prepare(successor)


@contextlib.asynccontextmanager
async def blocked_lock(minor: int) -> AsyncIterator[tuple[World, Kernel, Daemon, int, bytes, int]]:
    """Yield a connection on which one program has a lock, and another waits for it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.setblocking(False)
    async with open_world() as world:
        with ours, theirs:
            kernel = Kernel(theirs)
            daemon = Daemon(await world.client("a"), ours.fileno())
            world.nursery.start_soon(daemon.serve)
            await kernel.call(Opcode.INIT, init(minor, offered(minor)))
            created = await kernel.call(
                Opcode.CREATE, Struct("=IIII").pack(2, 0o100644, 0, 0) + b"f\0"
            )
            ino = ENTRY.unpack_from(created)[0]
            fh = OPEN.unpack_from(created, 128)[0]
            held = LOCK.pack(fh, HOLDER, 0, 9, EXCLUSIVE, 40, 0, 0)
            await kernel.call(Opcode.SETLK, held, node=ino)
            wanted = LOCK.pack(fh, WAITER, 0, 9, EXCLUSIVE, 41, 0, 0)
            waits = kernel.send(Opcode.SETLKW, wanted, node=ino)
            await kernel.call(Opcode.GETATTR, bytes(16))  # proves that SETLKW was read
            free = LOCK.pack(fh, HOLDER, 0, 9, UNLOCK, 40, 0, 0)
            yield world, kernel, daemon, ino, free, waits
            world.nursery.cancel_scope.cancel()


@pytest.mark.parametrize("minor", PROTOCOLS)
def test_a_lock_waiter_gets_the_lock_from_the_successor_daemon(minor: int) -> None:
    async def scenario() -> None:
        async with blocked_lock(minor) as (world, kernel, first, ino, free, waits):
            daemon = first
            for _ in range(2):
                state = await daemon.leave(NEW)
                device = daemon.transfer._notifier._device.number
                daemon = Daemon(await take(world, state.files), device)
                daemon.operations.restore(state)
                daemon.transfer.resume(state)
                world.nursery.start_soon(daemon.serve)
                await kernel.call(Opcode.GETATTR, bytes(16))
                assert waits not in kernel.answers
            await kernel.call(Opcode.SETLK, free, node=ino)
            assert await kernel.answer(waits) == (0, b"")
            assert RESEND not in {-error for error, _ in kernel.answers.values()}

    trio.run(scenario)


@pytest.mark.parametrize("minor", PROTOCOLS)
def test_a_lock_waiter_gets_the_lock_after_a_failed_handover(minor: int) -> None:
    """Test that a blocked lock request is still granted after a mount daemon handover fails.

    An older daemon cannot take over a mount if the kernel cannot resend blocked locks.
    """

    async def scenario() -> None:
        async with blocked_lock(minor) as (world, kernel, daemon, ino, free, waits):
            if offered(minor) & Init.ALLOW_IDMAP:
                with pytest.raises(Refused, match="id mappings"):
                    await daemon.leave(OLD)
            elif offered(minor) & Init.HAS_RESEND:
                await daemon.leave(OLD)
            else:
                with pytest.raises(Refused, match="wait for locks"):
                    await daemon.leave(OLD)
            daemon.transfer.abort()
            world.nursery.start_soon(daemon.serve)
            await kernel.call(Opcode.SETLK, free, node=ino)
            assert await kernel.answer(waits) == (0, b"")

    trio.run(scenario)


def test_a_handover_format_mismatch_is_reported_and_the_mount_stays(tmp_path: Path) -> None:
    """A format mismatch in a mount handover is reported, and the mount keeps running.

    Covers both a newer successor and a newer running daemon.
    """
    paused: list[None] = []

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            listener = HandoverSocket(tmp_path, lambda _leave: None)
            await nursery.start(listener.run, lambda: paused.append(None))
            with trio.socket.socket(socket.AF_UNIX) as successor:
                with reachable(tmp_path, SOCKET) as short:
                    await successor.connect(short)
                await _send(successor, [2, True, "more"])
                reply, _ = await _receive(successor, Reply)
            assert "uses handover format 1, but the new daemon uses format 2" in reply.refused
            nursery.cancel_scope.cancel()
        async with listen(tmp_path, SOCKET, 1) as listening, trio.open_nursery() as nursery:

            async def later() -> None:
                successor, _ = await listening.accept()
                with successor:
                    await _send(successor, [["a state of another form"], ""])
                    assert await successor.recv(99)  # the hello
                    assert await successor.recv(99) == b""  # and no confirmation

            nursery.start_soon(later)
            with pytest.raises(Newer, match=r"the state of a mount contains .*install the release"):
                await take_mount(tmp_path)

    trio.run(scenario)
    assert not paused
