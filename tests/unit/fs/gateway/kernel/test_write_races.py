"""Tests that neither a racing READ nor a dirty page makes the page cache contradict the file."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from itertools import count, repeat
from struct import Struct
from unittest.mock import patch

import pytest
import trio
import trio.testing

from cfs.core.errors import FsError
from cfs.fs.gateway.fuse import read_log, write_races
from cfs.fs.gateway.fuse.invalidate import PAGE, RangeDrop
from cfs.fs.gateway.fuse.kernel import notify
from cfs.fs.gateway.fuse.kernel.flags import READ_LOCKOWNER, WRITE_CACHE
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests import idle_clock
from tests.unit.fs.gateway.kernel.test_pages import SPAN, run

WRITER, READER = 9, 8


def send_read(mount, page=0, pid=READER, flags=0):
    head = SPAN.pack(mount.fh, page * PAGE, PAGE, flags, 0, 0, 0)
    return mount.kernel.send(Opcode.READ, head, node=mount.ino, pid=pid)


def send_write(mount, offset, data, flags=0):
    head = SPAN.pack(mount.fh, offset, len(data), flags, 0, 0, 0)
    return mount.kernel.send(Opcode.WRITE, head + data, node=mount.ino, pid=WRITER)


async def is_answered(mount, unique):
    """Return whether a request is answered within many polls of an invalidation."""
    await trio.sleep(0.03)
    await mount.kernel.call(Opcode.STATFS)
    return unique in mount.kernel.answers


@contextlib.contextmanager
def held(mount, name):
    """Make the first call of a method of the client wait; yield the event that ends that."""
    method, go, calls = getattr(mount.files, name), trio.Event(), []

    async def later(*arguments, **options):
        calls.append(arguments)
        if len(calls) == 1:
            await go.wait()
        return await method(*arguments, **options)

    quick = {"write": "try_write", "read_to_end": "try_read"}[name]
    with (
        patch.object(mount.files, name, later),
        patch.object(mount.files, quick, return_value=None),
    ):
        yield go


@contextlib.contextmanager
def locked_page(mount, *, sleeps):
    """Make invalidations wait, and report these sleeps; yield the event that ends that."""
    unlocked, invalidator = threading.Event(), mount.operations.replies.invalidator
    with (
        patch.object(invalidator, "_notify_range", lambda *_: unlocked.wait(20)),
        patch.object(RangeDrop, "current_sleep", side_effect=sleeps),
    ):
        try:
            yield unlocked
        finally:
            unlocked.set()


@pytest.mark.parametrize(
    ("read", "drops"),
    [
        ({}, 1),
        ({"pid": 0}, 1),
        ({"pid": WRITER}, 0),
        ({"page": 1}, 0),
        ({"flags": READ_LOCKOWNER}, 0),
    ],
)
def test_only_a_write_that_a_read_may_have_missed_drops_its_pages(read, drops):
    async def scenario(mount):
        await mount.write(0, b"o" * 2 * PAGE)
        await mount.kernel.answer(send_read(mount, **read))
        for _ in range(2):
            await mount.write(10, b"new")
            assert mount.drops == drops

    run(scenario)


@pytest.mark.parametrize("sleeps", [repeat(None), count()], ids=["running", "at other pages"])
def test_a_write_that_waited_is_answered_after_the_old_page_is_gone(sleeps):
    async def scenario(mount):
        await mount.write(0, b"old")
        with held(mount, "write") as go, locked_page(mount, sleeps=sleeps) as unlocked:
            writing = send_write(mount, 0, b"new")
            assert await mount.kernel.answer(send_read(mount)) == (0, b"old")
            go.set()
            assert not await is_answered(mount, writing)
            unlocked.set()
            assert not (await mount.kernel.answer(writing))[0]

    run(scenario)


def test_a_write_waits_for_a_page_that_a_read_locks_but_not_for_its_own():
    async def scenario(mount):
        await mount.write(0, b"old")
        with held(mount, "read_to_end") as go, locked_page(mount, sleeps=repeat(7)):
            send_read(mount)
            await idle_clock.all_blocked()
            writing = send_write(mount, 0, b"new")
            assert not await is_answered(mount, writing)
            go.set()
            assert not (await mount.kernel.answer(writing))[0]

    run(scenario)


@contextlib.contextmanager
def caching(mount, pages):
    """Answer each RETRIEVE at once, as the kernel does, from pages by offset."""
    encode = notify.retrieve

    def retrieve(ino, offset, size):
        page = pages.get(offset, b"")[:size]
        head = Struct("=QQIIQQ").pack(0, offset, len(page), 0, 0, 0)
        mount.kernel.send(Opcode.NOTIFY_REPLY, head + page, node=ino)
        return encode(ino, offset, size)

    with patch.object(notify, "retrieve", retrieve):
        yield


@pytest.mark.parametrize("end", ["dropped", "read again", "timeout"])
def test_a_write_waits_for_an_old_page_that_an_unknown_process_locks(end):
    async def scenario(mount):
        await mount.write(0, b"o" * 2 * PAGE)
        await mount.kernel.answer(send_read(mount, page=1))
        pages = {PAGE: b"o" * PAGE}
        with (
            locked_page(mount, sleeps=repeat(7)),
            caching(mount, pages),
            patch.object(write_races, "OLD_PAGE_S", 0.5 if end == "timeout" else 60),
        ):
            began, writing = trio.current_time(), send_write(mount, PAGE - 3, b"newnew")
            if end != "timeout":
                assert not await is_answered(mount, writing)
                pages[PAGE] = b"" if end == "dropped" else b"new".ljust(PAGE, b"m")
            assert not (await mount.kernel.answer(writing))[0]
            assert end != "timeout" or trio.current_time() - began >= 0.5

    run(scenario)


def test_the_sleep_of_a_thread_is_read_from_its_status(tmp_path):
    drop, status = RangeDrop(), "Name:\tD\nState:\t{}\nvoluntary_ctxt_switches:\t12\n"
    assert drop.current_sleep() is None
    drop.run(lambda: None)
    assert drop.current_sleep() is None, "this thread is running"
    drop._thread = tmp_path
    assert drop.current_sleep() == 0, "without /proc"
    for state, sleep in ("D (disk sleep)", 12), ("S (sleeping)", None):
        (tmp_path / "status").write_text(status.format(state) + "nonvoluntary_ctxt_switches:\t3\n")
        assert drop.current_sleep() == sleep


class Unflagged:
    """Writes as pyfuse3 delivers them: those of whole pages may be write-backs."""

    def __init__(self, mount, nursery):
        self.mount, self.nursery, self.answered = mount, nursery, []

    async def send(self, offset, data):
        self.nursery.start_soon(self._write, offset, data)
        await trio.testing.wait_all_tasks_blocked()

    async def _write(self, offset, data):
        mount, is_page = self.mount, len(data) == PAGE
        races = mount.operations.replies.page_writes.races

        async def apply():
            if not is_page:
                return await mount.files.write(mount.fh, offset, data)
            with races.write_back(mount.ino, offset, data) as pages:
                return await mount.files.write(mount.fh, offset, pages)

        await races.write(mount.ino, offset, data, 0, apply, may_be_write_back=is_page)
        self.answered.append(data)


@pytest.mark.parametrize("page_is_first", [False, True])
def test_an_unflagged_write_back_of_an_old_page_does_not_undo_a_write(page_is_first):
    async def scenario(mount):
        await mount.write(0, b"o" * PAGE)
        await mount.kernel.answer(send_read(mount))
        page = (0, b"oooo, map".ljust(PAGE, b"o"))
        with locked_page(mount, sleeps=repeat(None)) as unlocked:
            async with trio.open_nursery() as nursery:
                writes = Unflagged(mount, nursery)
                for write in (page, (1, b"new")) if page_is_first else ((1, b"new"), page):
                    await writes.send(*write)
                    await trio.sleep(0.03)
                assert b"new" not in writes.answered, "the write-back must not clear the log"
                unlocked.set()
        assert (await mount.other.read_file("/f")).startswith(b"onew, map")

    run(scenario)


def test_a_write_waits_for_an_earlier_unflagged_write_back_of_its_page():
    async def scenario(mount):
        await mount.write(0, b"o" * PAGE)
        await mount.kernel.answer(send_read(mount))
        drops, is_page_done = {}, False

        def current_sleep(drop):
            return 7 if drops.setdefault(drop, len(drops)) or is_page_done else None

        with locked_page(mount, sleeps=()), patch.object(RangeDrop, "current_sleep", current_sleep):
            async with trio.open_nursery() as nursery:
                writes = Unflagged(mount, nursery)
                await writes.send(0, b"m" * PAGE)
                with trio.fail_after(20):
                    while not drops:  # noqa: ASYNC110 the write-back polls
                        await trio.sleep(0.005)
                await writes.send(1, b"new")
                await trio.sleep(0.05)
                assert not writes.answered
                is_page_done = True
        assert writes.answered == [b"m" * PAGE, b"new"]

    run(scenario)


@pytest.mark.parametrize("page_is_first", [False, True])
def test_a_store_into_an_old_page_does_not_undo_a_write(page_is_first):
    async def scenario(mount):
        await mount.write(0, b"old, old")
        await mount.kernel.answer(send_read(mount))
        page = (mount, 0, b"old, map", WRITE_CACHE)
        if page_is_first:
            with held(mount, "write") as go:
                sent = [send_write(*page)]
                await idle_clock.all_blocked()
                sent.append(send_write(mount, 0, b"new"))
                assert not await is_answered(mount, sent[1])
                go.set()
        else:
            with locked_page(mount, sleeps=repeat(None)):
                sent = [send_write(mount, 0, b"new")]
                assert not await is_answered(mount, sent[0])
                await mount.kernel.answer(send_write(*page))
        for unique in sent:
            await mount.kernel.answer(unique)
        assert await mount.other.read_file("/f") == b"new, map"

    run(scenario)


def test_many_reads_and_the_turns_of_the_engine_stay_in_the_log():
    async def scenario(mount):
        reads, ino = mount.operations.replies.page_writes.reads, mount.ino
        for page in range(0, 6 * read_log.RANGES_MAX, 2):
            reads.note(ino, page * PAGE, PAGE, WRITER if page else READER)
        assert len(reads._records[ino].reads) <= read_log.RANGES_MAX
        assert reads.was_read(ino, 0, 1, WRITER)
        reads.clear(ino)
        reads.shifts += 1
        assert not reads.was_read(ino)
        with patch.object(mount.files.handle(mount.fh).file, "loan", object()):
            reads.note_loan(ino)
        reads.shifts += 1
        assert reads.was_read(ino, 1 << 40, 1 << 41, WRITER)
        mount.operations.replies.inodes.forget([(ino, 1)])
        assert not len(reads)

    run(scenario)


@pytest.mark.parametrize(
    ("offset", "whence", "found"),
    [
        (0, os.SEEK_HOLE, 4 * PAGE),
        (4 * PAGE, os.SEEK_DATA, 6 * PAGE),
        (6 * PAGE, os.SEEK_HOLE, 7 * PAGE),
        (7 * PAGE, os.SEEK_DATA, None),
    ],
)
def test_a_seek_takes_no_dirty_page_for_a_hole(offset, whence, found):
    async def scenario(mount):
        await mount.files.setattr(mount.ino, size=8 * PAGE)
        for page in (0, 2):
            await mount.write(page * PAGE, b"w" * PAGE)

        def write_back(_ino, start, length):
            for page in (1, 3, 6):
                if start <= page * PAGE < start + length:
                    trio.from_thread.run(mount.write, page * PAGE, b"m" * PAGE, 0, WRITE_CACHE)

        page_writes = mount.operations.replies.page_writes
        with patch.object(mount.operations.replies.invalidator, "_notify_range", write_back):
            if found is None:
                with pytest.raises(FsError) as raised:
                    await page_writes.seek(mount.fh, offset, whence)
                assert raised.value.errno == errno.ENXIO
            else:
                assert await page_writes.seek(mount.fh, offset, whence) == found

    run(scenario)


@pytest.mark.parametrize(("opened", "blocks"), [(os.O_RDWR, PAGE // 512), (os.O_WRONLY, 0)])
def test_a_hole_counts_as_allocated_only_if_a_mapping_may_have_filled_it(opened, blocks):
    async def scenario(mount):
        async def st_blocks():
            reply = (await mount.kernel.call(Opcode.LOOKUP, b"f\0"))[24:]
            return Struct("=32xQ").unpack_from(reply)[0]

        await mount.files.setattr(mount.ino, size=8 * PAGE)
        assert await st_blocks() == 0
        await mount.kernel.answer(send_read(mount))
        assert await st_blocks() == blocks
        reply = await mount.kernel.call(Opcode.GETATTR, bytes(16), node=mount.ino)
        assert Struct("=32xQ").unpack_from(reply) == (blocks,)
        assert not mount.drops, "the kernel would discard a reply whose size it does not have yet"
        for_read = Struct("=I4xQ").pack(1, mount.fh)
        await mount.kernel.call(Opcode.GETATTR, for_read, node=mount.ino)
        reply = await mount.kernel.call(Opcode.GETATTR, bytes(16), node=mount.ino)
        assert Struct("=32xQ").unpack_from(reply) == (0,), "stat(2) is exact"
        assert mount.drops == bool(blocks)
        await mount.kernel.answer(send_read(mount))
        await mount.files.release(mount.fh)
        assert await st_blocks() == 0

    run(scenario, opened)
