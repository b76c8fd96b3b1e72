"""Tests that a name which is replaced between a LOOKUP and the next request is never missing."""

from __future__ import annotations

import errno
import stat
from struct import Struct

import pytest
import trio

from cfs.fs.gateway.fuse.kernel.flags import Fattr
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from cfs.fs.gateway.fuse.replaced_files import PINS_MAX
from tests.unit.fs.client.world import reclaim_at_once
from tests.unit.fs.gateway.kernel.test_session import ENTRY, init, run

BODIES = {
    Opcode.GETATTR: bytes(16),
    Opcode.STATX: bytes(24),
    Opcode.SETATTR: Struct("=I84x").pack(Fattr.MODE),
    Opcode.OPEN: bytes(8),
    Opcode.LISTXATTR: bytes(8),
    Opcode.READLINK: b"",
}


class Race:
    """A mount's kernel, and another client that replaces the name `f` under a quota."""

    def __init__(self, kernel, other, kind):
        self.kernel, self.other, self.kind = kernel, other, kind

    async def replace(self):
        if self.kind == stat.S_IFLNK:
            await self.other.symlink(1, b"new", b"target")
        elif self.kind == stat.S_IFDIR:
            await self.other.mkdir(1, b"new", 0o755)
        else:
            await self.other.mknod(1, b"new", 0o644)
        await self.other.rename(1, b"new", 1, b"f")
        await self.other.sync()
        await trio.sleep(0.02)  # for the reaper

    async def lookup(self):
        return ENTRY.unpack_from(await self.kernel.call(Opcode.LOOKUP, b"f\0"))[0]

    async def error(self, opcode, ino):
        return (await self.kernel.answer(self.kernel.send(opcode, BODIES[opcode], node=ino)))[0]

    async def attempt(self, opcode):
        ino = await self.lookup()
        await self.replace()
        return await self.error(opcode, ino)


@pytest.fixture
def racing(monkeypatch):
    reclaim_at_once(monkeypatch)

    def start(scenario, kind=stat.S_IFREG):
        async def main(world, kernel, operations):
            await kernel.call(Opcode.INIT, init())
            race = Race(kernel, await world.client("b", delegate=False), kind)
            await race.replace()
            await scenario(race, operations.replies)

        run(main)

    return start


@pytest.mark.parametrize("opcode", BODIES)
def test_the_kernels_only_retry_succeeds_although_the_name_is_replaced_again(racing, opcode):
    async def scenario(race, _replies):
        assert [await race.attempt(opcode) for _ in range(2)] == [errno.ESTALE, 0]

    racing(scenario, stat.S_IFLNK if opcode == Opcode.READLINK else stat.S_IFREG)


def test_a_replaced_directory_needs_no_retry(racing):
    async def scenario(race, _replies):
        assert not await race.attempt(Opcode.GETATTR)

    racing(scenario, stat.S_IFDIR)


def test_a_retry_that_finds_the_same_inode_gets_enoent(racing):
    async def scenario(race, _replies):
        ino = await race.lookup()
        await race.replace()
        for error in (errno.ESTALE, errno.ENOENT):
            for opcode in (Opcode.LISTXATTR, Opcode.SETATTR):
                assert await race.error(opcode, ino) == error

    racing(scenario)


def test_a_thread_that_goes_on_looking_names_up_pins_only_a_few(racing):
    async def scenario(race, replies):
        assert await race.attempt(Opcode.GETATTR) == errno.ESTALE
        inos = [await race.lookup() for _ in range(2 * PINS_MAX)]
        assert replies.files.client.inodes.file(inos[0]).opens == PINS_MAX

    racing(scenario)
