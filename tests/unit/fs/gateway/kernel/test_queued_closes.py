"""Tests that another client finds a lock free although its RELEASE has not been read yet."""

from __future__ import annotations

import errno
import os
from struct import Struct

import pytest
import trio

from cfs.core.api.locking import OFFSET_MAX, LockKind
from cfs.fs.gateway.fuse.kernel import session
from cfs.fs.gateway.fuse.kernel.flags import LOCK_FLOCK
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.client.test_recovery import errors_of
from tests.unit.fs.client.world import open_world
from tests.unit.fs.gateway.kernel.test_session import OPEN, init, serving

WRITE = int(LockKind.WRITE)


class Lag:
    """While it is on, the daemon reads no request until it looks for unread ones."""

    is_on = False

    def __init__(self, monkeypatch):
        readv, has_unread = os.readv, session.Session._has_unread

        def read_late(device, buffers):
            if self.is_on:
                raise BlockingIOError
            return readv(device, buffers)

        def look(served):
            self.is_on = False
            return has_unread(served)

        monkeypatch.setattr(os, "readv", read_late)
        monkeypatch.setattr(session.Session, "_has_unread", look)


async def is_free(other, ino, call):
    if call == "F_OFD_GETLK":
        return await other.getlk(ino, 2, 0, 0, WRITE) is None
    taking = other.setlk(ino, 2, 0, 0, WRITE, 1, wait=False, flock=call == "flock")
    return await errors_of(taking) != [errno.EAGAIN]


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("call", ["flock", "F_OFD_SETLK", "F_OFD_GETLK"])
def test_a_lock_is_free_once_its_last_descriptor_is_closed(monkeypatch, is_local, call):
    lag, flags = Lag(monkeypatch), LOCK_FLOCK if call == "flock" else 0

    async def main():
        async with open_world() as world:
            other = await world.client("b")
            ino = (await other.write_file("/f", b"", sync=True)).ino
            async with serving(world) as (kernel, operations):
                await kernel.call(Opcode.INIT, init())
                fh = OPEN.unpack(await kernel.call(Opcode.OPEN, bytes(8), node=ino))[0]
                lock = Struct("=QQQQIIII").pack(fh, 1, 0, OFFSET_MAX, WRITE, 9, flags, 0)
                for _ in range(8 if is_local else 1):
                    await kernel.call(Opcode.SETLK, lock, node=ino)
                await kernel.call(Opcode.FLUSH, Struct("=QIIQ").pack(fh, 0, 0, 77), node=ino)
                if not is_local:  # only a duplicate was closed
                    assert not await is_free(other, ino, call)
                    assert not operations.replies.files.client.locks.is_local(ino)
                lag.is_on = True
                kernel.send(Opcode.RELEASE, Struct("=QIIQ").pack(fh, 0, 0, 0), node=ino)
                assert await is_free(other, ino, call)

    trio.run(main)
