"""One suite for a run of FUSE writes, received by Python or by the native engine.

A socket stands in for /dev/fuse. An intake has no time limit here, so each event meets an open one.
"""

from __future__ import annotations

import errno
import os
import random
import socket
import struct

import pytest
import trio

from cfs.core.errors import FsError
from cfs.fs.client import intake, recovery_log
from cfs.fs.client.recovery_log import Event
from cfs.fs.data.native_reader import NativeReader
from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway.fuse.attachment import MountOptions
from cfs.fs.gateway.fuse.kernel import mount, streaming
from cfs.fs.gateway.fuse.kernel.metering import Meter
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.contract.native_storage import Storage
from tests.unit.fs.client.world import open_world
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN, Kernel, init

cfs_engine = pytest.importorskip("cfs_engine")

BLOCK = 100_000
DIRTY_MAX = 12 << 20


class Writer:
    """A program that writes one file, and remembers what was acknowledged."""

    def __init__(self, world, files, kernel, meter):
        self.world, self.files, self.kernel, self.meter = world, files, kernel, meter
        self.client = files.client
        self.expected = bytearray()
        self.rng = random.Random(1)

    async def begin(self):
        await self.kernel.call(Opcode.INIT, init())
        body = struct.pack("=IIII", os.O_RDWR, 0o100644, 0, 0) + b"f\0"
        created = await self.kernel.call(Opcode.CREATE, body)
        self.ino, self.fh = ENTRY.unpack_from(created)[0], OPEN.unpack_from(created, 128)[0]
        self.file = self.files.handle(self.fh).file
        await self.files.sync()
        for _ in range(4):
            assert not await self.write()

    async def write(self, at=None, how=0):
        """Write a block, and return the errno."""
        at, data = len(self.expected) if at is None else at, self.rng.randbytes(BLOCK)
        body = struct.pack("=QQII8xI4x", self.fh, at, BLOCK, 0, how) + data
        error, _ = await self.kernel.answer(self.kernel.send(Opcode.WRITE, body, node=self.ino))
        if not error:
            self.expected[at : at + BLOCK] = data
        return error

    async def verify(self):
        other = self.world.clients.get("b") or await self.world.client("b")
        fh = await other.open(self.ino, os.O_RDONLY)
        assert await other.read_to_end(fh, 0, len(self.expected) + 1) == self.expected


@pytest.fixture(params=["python", "engine"])
def run(request, monkeypatch):
    is_native = request.param == "engine"
    monkeypatch.setattr(intake, "DURATION_S", 60)
    monkeypatch.setattr(intake, "IDLE_S", 60)
    monkeypatch.setattr(streaming, "RUN_BYTES_MIN", BLOCK)
    monkeypatch.setattr(streaming, "RUN_BYTES_MAX", BLOCK)

    async def main(test, ours, theirs):
        async with open_world() as world:
            files = await world.client("a", dirty=DIRTY_MAX, flush_age_s=600)
            if is_native:
                trust = cfs_engine.Trust(Storage(None).identity("client", "a"), ())
                world.data.native = NativeReader(trust, lambda: None)
                monkeypatch.setattr(mount, "Fetcher", type(world.data))
            files.client.recovery_log.start(log, b"")
            writer = Writer(world, files, Kernel(theirs), Meter())
            writer.log = log
            device = Descriptor(ours.fileno())
            operations, session, _ = mount.build(files, device, MountOptions(), writer.meter)
            operations.replies.invalidator.start(world.nursery)
            world.nursery.start_soon(session.serve, world.nursery)
            await writer.begin()
            assert (writer.file.size < len(writer.expected)) == is_native
            with trio.fail_after(120):
                await test(writer)

    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    log = recovery_log.create()
    with ours, theirs:
        yield lambda test: trio.run(main, test, ours, theirs)
    os.close(log)


def is_at_risk(writer):
    events = [r.event for r in recovery_log.read(writer.log) if r.subject == writer.ino]
    return [event for event in events if event in (Event.DIRTY, Event.CLEAN)][-1] == Event.DIRTY


def test_a_long_run_keeps_within_the_dirty_limit_and_is_metered(run):
    async def test(writer):
        for _ in range(300):
            assert not await writer.write()
            assert len(writer.expected) - writer.file.base_size <= DIRTY_MAX
            assert is_at_risk(writer) or writer.file.base_size == len(writer.expected)
        await writer.verify()
        assert writer.meter.written_bytes == len(writer.expected)
        assert sum(writer.meter.operations["write"].counts) == 304

    run(test)


def test_a_recall_gets_every_acknowledged_write(run):
    async def test(writer):
        await writer.verify()
        assert not await writer.write()
        await writer.verify()

    run(test)


def test_the_next_request_sees_the_writes(run):
    async def test(writer):
        attr = await writer.kernel.call(Opcode.GETATTR, bytes(16), node=writer.ino)
        assert struct.unpack_from("=Q", attr, 24) == (len(writer.expected),)

    run(test)


def test_an_overwrite_comes_after_the_earlier_writes(run):
    async def test(writer):
        for at in 3 * BLOCK - 1, None, None, 5, 5 + BLOCK:
            assert not await writer.write(at)
        await writer.verify()

    run(test)


def test_a_synchronous_write_is_durable(run):
    async def test(writer):
        assert not await writer.write(how=os.O_DSYNC)
        assert writer.file.base_size == len(writer.expected)
        assert not is_at_risk(writer)

    run(test)


def test_writes_during_and_after_a_flush_stay_at_risk(run, monkeypatch):
    async def test(writer):
        upload = writer.world.data.write

        async def write_meanwhile(*args, **options):
            for _ in range(4):
                assert not await writer.write()
            return await upload(*args, **options)

        with monkeypatch.context() as patch:
            patch.setattr(writer.world.data, "write", write_meanwhile)
            await writer.files.sync()
        assert (writer.file.base_size, writer.file.dirty.size) == (4 * BLOCK, 4 * BLOCK)
        assert is_at_risk(writer)
        await writer.files.sync()
        assert not is_at_risk(writer)
        assert not await writer.write()
        assert is_at_risk(writer)

    run(test)


@pytest.mark.parametrize("loss", ["data", "lock"])
def test_the_next_write_reports_a_loss(run, loss):
    async def test(writer):
        if loss == "data":
            writer.client.ownership.fail(writer.file, FsError(errno.EIO))
        else:
            writer.files.handles.fence(writer.fh)
        assert await writer.write() == errno.EIO

    run(test)


def test_a_write_after_the_loss_of_the_lease_acquires_it_again(run):
    async def test(writer):
        writer.client.cache.forget(writer.ino)
        assert not await writer.write()
        assert writer.file.inode.writable
        await writer.verify()

    run(test)


def test_the_engine_stops_when_the_lease_would_expire(run, monkeypatch):
    async def test(writer):
        monkeypatch.setattr(writer.client.session, "trust_left_s", lambda _shard: 0.0)
        writer.file.end_intake()
        before = writer.client.writeback.native_bytes
        for _ in range(6):
            assert not await writer.write()
        await writer.verify()
        assert writer.client.writeback.native_bytes == before

    run(test)


def test_a_panic_leaves_the_write_to_python(run):
    async def test(writer):
        is_native = writer.file.intake is not None
        cfs_engine.set_failpoint("intake", True)
        assert not await writer.write()
        assert cfs_engine.set_failpoint("intake", False) != is_native
        await writer.verify()

    run(test)
