"""Tests of write flags and of the page cache's coherence, through the FUSE request loop."""

from __future__ import annotations

import os
from struct import Struct

import pytest
import trio

from cfs.fs.client.buffers.split_append import WAIT_S
from cfs.fs.gateway.fuse import page_reads
from cfs.fs.gateway.fuse.invalidate import PAGE
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE, Init
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.client.world import open_world
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN, init, serving

SPAN = Struct("=QQIIQII")


class Mount:
    """One open file on a fake mount, and another client."""

    async def start(self, world, kernel, operations, opened):
        self.kernel, self.operations, self.files = kernel, operations, operations.replies.files
        await kernel.call(Opcode.INIT, init(flags=~int(Init.WRITEBACK_CACHE) % (1 << 64)))
        head = Struct("=IIII").pack(opened, 0o100644, 0, 0)
        reply = await kernel.call(Opcode.CREATE, head + b"f\0")
        self.ino, self.fh = ENTRY.unpack_from(reply)[0], OPEN.unpack(reply[-OPEN.size :])[0]
        self.other = await world.client("b")
        self.there = await self.other.open(self.ino, os.O_RDWR)

    async def write(self, offset, data, how=0, flags=0):
        head = SPAN.pack(self.fh, offset, len(data), flags, 0, how, 0)
        await self.kernel.call(Opcode.WRITE, head + data, node=self.ino)

    async def read(self):
        head = SPAN.pack(self.fh, 0, PAGE, 0, 0, 0, 0)
        return await self.kernel.call(Opcode.READ, head, node=self.ino)

    async def dropped(self):
        with trio.fail_after(10):
            while not self.drops:  # noqa: ASYNC110 a thread makes the call
                await trio.sleep(0.005)

    def notify(self, ino, attributes_only):
        self.drops += ino == self.ino and not attributes_only

    drops = ino = 0


def run(scenario, opened=os.O_RDWR):
    async def main():
        mount = Mount()
        async with open_world() as world, serving(world, mount.notify) as (kernel, operations):
            await mount.start(world, kernel, operations, opened)
            await scenario(mount)

    trio.run(main)


@pytest.mark.parametrize("opened", [0, os.O_APPEND])
def test_the_request_decides_whether_a_write_appends(opened):
    async def scenario(mount):
        await mount.other.write(mount.there, 0, b"theirs")
        await mount.write(0, b"+", os.O_APPEND)
        await mount.write(0, b"T")
        assert await mount.other.read_file("/f") == b"Theirs+"

    run(scenario, os.O_RDWR | opened)


@pytest.mark.parametrize("how", [0, os.O_DSYNC, os.O_SYNC])
def test_the_request_decides_whether_a_write_is_durable(how):
    async def scenario(mount):
        await mount.write(0, b"data", how | os.O_DIRECT)
        assert bool(mount.files.handle(mount.fh).file.dirty) == (not how)

    run(scenario)


def test_an_append_that_the_kernel_cached_at_another_offset_is_dropped():
    async def scenario(mount):
        await mount.write(0, b"first", os.O_APPEND)
        mount.drops = 0
        await mount.write(2, b"second", os.O_APPEND)
        await mount.dropped()

    run(scenario)


def test_no_other_append_comes_between_the_parts_of_a_split_one():
    async def scenario(mount):
        theirs = await mount.other.open(mount.ino, os.O_WRONLY | os.O_APPEND)
        await mount.write(0, b"a" * PAGE, os.O_APPEND)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.other.write, theirs, 0, b"B")
            await trio.sleep(WAIT_S / 5)
            await mount.write(PAGE, b"a", os.O_APPEND)
        assert (await mount.other.read_file("/f"))[PAGE:] == b"aB"

    run(scenario)


@pytest.mark.parametrize("size", [0, 3])
def test_the_write_back_of_a_mapping_does_not_undo_a_truncate(size):
    async def scenario(mount):
        await mount.write(0, b"o" * PAGE)
        await mount.other.setattr(mount.ino, size=size)
        await mount.write(0, b"n" * PAGE, flags=WRITE_CACHE)
        assert await mount.other.read_file("/f") == b"n" * size

    run(scenario)


@pytest.mark.parametrize("withheld", [2, 1000])
def test_a_page_is_read_under_a_lease_or_dropped_unprompted(withheld, monkeypatch):
    async def scenario(mount):
        await mount.other.write(mount.there, 0, b"data")
        lease_epoch, calls = mount.files.lease_epoch, iter(range(1000))
        monkeypatch.setattr(
            mount.files, "lease_epoch", lambda n: None if next(calls) < withheld else lease_epoch(n)
        )
        mount.drops = 0
        assert await mount.read() == b"data"
        if withheld > 2 * len(page_reads.PAUSES_S):
            await mount.dropped()
        else:
            assert next(calls) > withheld, "the read was repeated"

    run(scenario)
