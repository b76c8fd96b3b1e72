"""Tests writes that fail or are resent, and the kernel's truncation after a direct one."""

from __future__ import annotations

import errno
import os
import struct
from struct import Struct
from unittest.mock import patch

import msgspec
import pytest

from cfs.core.api.locking import LockKind
from cfs.core.errors import DeadlineExceeded, FsError
from cfs.core.ids import ROOT_INO
from cfs.fs.client import recovery
from cfs.fs.client.recovery_log import Event, Record
from cfs.fs.gateway.fuse.kernel import revival
from cfs.fs.gateway.fuse.kernel.controls import SYNC
from cfs.fs.gateway.fuse.kernel.flags import WRITE_CACHE, WRITE_LOCKOWNER, Fattr, Init
from cfs.fs.gateway.fuse.kernel.handover import State
from cfs.fs.gateway.fuse.kernel.message import HEADER, decode
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.gateway.kernel.test_pages import SPAN, run

RESENT = 1 << 63
DIRECT = os.O_RDWR | os.O_DIRECT


async def truncate(mount, size: int) -> int:
    body = Struct("=IIQQ64x").pack(Fattr.SIZE | Fattr.FH, 0, mount.fh, size)
    return (await mount.kernel.answer(mount.kernel.send(Opcode.SETATTR, body, node=mount.ino)))[0]


def direct_write(mount) -> bytes:
    return SPAN.pack(mount.fh, 0, 1, WRITE_LOCKOWNER, 0, os.O_DIRECT | os.O_DSYNC, 0) + b"x"


async def resend(mount, opcode: int, body: bytes) -> None:
    data = HEADER.pack(HEADER.size + len(body), opcode, RESENT, mount.ino, 0, 0, 9, 0, 0) + body
    table = revival.at_most_once(mount.operations.table(), mount.operations)
    reply = table[opcode](decode(memoryview(data), len(data), None))
    if not isinstance(reply, bytes):
        await reply


async def refused(mount) -> None:
    with patch.object(mount.files, "write", side_effect=FsError(errno.ENOSPC)):
        unique = mount.kernel.send(Opcode.WRITE, direct_write(mount), node=mount.ino)
        assert (await mount.kernel.answer(unique))[0] in {errno.ENOSPC, errno.ETIMEDOUT}


async def refused_while_cut_off(mount) -> None:
    with patch.object(mount.files, "getattr", side_effect=DeadlineExceeded("no leader")):
        await refused(mount)


async def resent(mount) -> None:
    with pytest.raises(FsError):
        await resend(mount, Opcode.WRITE, direct_write(mount))


async def aborted_by_an_old_kernel(mount) -> None:
    files = msgspec.structs.replace(mount.files.state(), unstored=())
    mount.operations.restore(State(files, int(Init.ASYNC_DIO), {mount.ino: 1}, ()))


async def failed_while_the_daemon_read_it(mount) -> None:
    state = State(mount.files.state(), int(Init.HAS_RESEND), {mount.ino: 1}, ())
    checkpoint = Record(Event.CHECKPOINT, 0, 0, 0, msgspec.msgpack.encode(state))
    head = HEADER.pack(0, Opcode.WRITE, 2, mount.ino, 0, 0, 9, 0, 0) + direct_write(mount)
    mount.operations.restore(revival.replay([checkpoint], head))


async def killed_with_dirty_data(mount) -> None:
    files = msgspec.structs.replace(mount.files.state(), unstored=(mount.ino,))
    mount.operations.restore(State(files, int(Init.HAS_RESEND), {mount.ino: 1}, ()))


FAILURES = (
    refused,
    refused_while_cut_off,
    resent,
    aborted_by_an_old_kernel,
    failed_while_the_daemon_read_it,
    killed_with_dirty_data,
)


def test_a_kill_between_writes_leaves_the_next_truncation_alone():
    async def scenario(mount):
        files = msgspec.structs.replace(mount.files.state(), unstored=())
        mount.operations.restore(State(files, int(Init.HAS_RESEND), {mount.ino: 1}, ()))
        assert not await truncate(mount, 10)

    run(scenario, DIRECT)


@pytest.mark.parametrize("fail", FAILURES)
def test_the_clean_up_leaves_the_data_of_another_client(fail):
    async def scenario(mount):
        await fail(mount)
        await mount.other.write(mount.there, 100, b"theirs")
        assert await truncate(mount, 0) == errno.EIO
        assert (await mount.other.read_file("/f"))[100:] == b"theirs"
        assert not await truncate(mount, 0)
        assert await mount.other.read_file("/f") == b""

    run(scenario, DIRECT)


@pytest.mark.parametrize("fail", FAILURES)
@pytest.mark.parametrize(("synced", "error"), [(b"f", 0), (b"other", errno.EIO)])
def test_only_an_fsync_of_the_file_rules_the_clean_up_out(fail, synced, error):
    async def scenario(mount):
        await mount.files.write_file("/other", b"")
        await fail(mount)
        ino = (await mount.files.lookup(ROOT_INO, synced)).ino
        body = Struct("=QII").pack(await mount.files.open(ino, os.O_RDONLY), 0, 0)
        await mount.kernel.answer(mount.kernel.send(Opcode.FSYNC, body, node=ino))
        assert await truncate(mount, 10) == error

    run(scenario, DIRECT)


@pytest.mark.parametrize("size", [2, 4])
def test_a_program_can_take_back_a_failed_append(size):
    async def scenario(mount):
        await mount.write(0, b"data")
        await refused(mount)
        assert not await truncate(mount, size)
        assert await mount.other.read_file("/f") == b"data"[:size]

    run(scenario, DIRECT)


def test_a_repeated_fsync_fails_if_the_dead_daemon_may_have_taken_the_report():
    async def scenario(mount):
        body = Struct("=QII").pack(mount.fh, 0, 0)
        await resend(mount, Opcode.FSYNC, body)
        mount.files.client.ledger.inodes[mount.ino] = True
        with pytest.raises(FsError):
            await resend(mount, Opcode.FSYNC, body)

    run(scenario)


def test_a_failed_synchronous_write_tells_the_writer_that_its_file_was_rolled_back():
    async def scenario(mount):
        await mount.write(0, b"old", os.O_DSYNC)
        recovery.distrust(mount.files.client, [mount.ino])
        await resent(mount)
        assert await mount.read() == b"old"

    run(scenario)


@pytest.mark.parametrize("is_locked", [False, True])
def test_pages_that_the_kernel_would_send_again_do_not_count_as_lost(is_locked):
    async def scenario(mount):
        await mount.write(0, b"old", os.O_DSYNC)
        if is_locked:
            await mount.files.setlk(mount.ino, 1, 0, 0, LockKind.READ, 7, wait=False)
        with patch.object(mount.files.client.recovery_log, "dirtied") as dirtied:
            await mount.write(0, b"new", flags=WRITE_CACHE)
        assert dirtied.called == mount.files.handle(mount.fh).file.unclean == (not is_locked)

    run(scenario)


async def fail_write_back(mount) -> None:
    """Lock the file as LMDB locks its table, and write back a page, which must fail."""
    await mount.files.setlk(mount.ino, 1, 0, 0, LockKind.READ, 7, wait=False)
    body = SPAN.pack(mount.fh, 0, 3, WRITE_CACHE, 0, 0, 0) + b"new"
    assert (await mount.kernel.answer(mount.kernel.send(Opcode.WRITE, body, node=mount.ino)))[0]


def test_a_database_is_fenced_when_a_page_of_its_shared_memory_is_refused():
    async def scenario(mount):
        await mount.write(0, b"old", os.O_DSYNC)
        with patch.object(mount.files, "try_write", side_effect=FsError(errno.ENOSPC)):
            await fail_write_back(mount)
        with pytest.raises(FsError, match="stop all its programs"):
            await mount.files.open(mount.ino, os.O_RDWR)

    run(scenario)


def test_the_next_sync_reports_a_refused_page():
    async def scenario(mount):
        async def sync():
            body = struct.pack("=QIIQII", mount.fh, 0, SYNC, 0, 0, 0)
            return abs((await mount.kernel.answer(mount.kernel.send(Opcode.IOCTL, body)))[0])

        await mount.write(0, b"old", os.O_DSYNC)
        with patch.object(mount.files, "try_write", side_effect=FsError(errno.ENOSPC)):
            await fail_write_back(mount)
        with patch.object(mount.files, "sync", side_effect=FsError(errno.ETIMEDOUT)):
            assert await sync() == errno.ETIMEDOUT
        assert [await sync(), await sync()] == [errno.EIO, 0]
        assert mount.files.state().unreported == (mount.ino,)

    run(scenario)


def test_a_page_that_could_not_be_stored_in_time_is_at_risk():
    async def scenario(mount):
        client = mount.files.client
        await mount.write(0, b"old", os.O_DSYNC)
        with (
            patch.object(client.writeback, "sync", side_effect=DeadlineExceeded("storage")),
            patch.object(client.recovery_log, "dirtied") as dirtied,
        ):
            await fail_write_back(mount)
        dirtied.assert_called_once_with(mount.ino)

    run(scenario)


def test_the_write_back_of_pages_outlasts_timeouts():
    async def scenario(mount):
        await mount.other.write(mount.there, 0, b"old")
        write, errors = mount.files.write, [DeadlineExceeded("shard"), FsError(errno.ETIMEDOUT)]

        async def after_an_outage(*arguments, **options):
            if errors:
                raise errors.pop()
            return await write(*arguments, **options)

        with patch.object(mount.files, "write", after_an_outage):
            await mount.write(0, b"new", flags=WRITE_CACHE)
        assert not errors
        assert await mount.other.read_file("/f") == b"new"

    run(scenario)
