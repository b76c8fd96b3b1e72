"""Tests that a zero-padded page is invalidated before the kernel learns a larger file size.

The fake kernel behaves like Linux: it pads a short READ with zeroes, and applies the size in any
reply immediately, regardless of its cached pages.
"""

from __future__ import annotations

import os
import threading
from struct import Struct

import pytest
import trio

from cfs.fs.gateway.fuse.kernel import message
from cfs.fs.gateway.fuse.kernel.flags import Fattr
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests import idle_clock
from tests.unit.fs.client.world import open_world
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN, Kernel, init, serving

SPAN = Struct("=QQIIQII")
SIZE_IN_ATTRS, SIZE_IN_ENTRY, SIZE_IN_STATX = 24, 48, 72
MODE = Struct("=IIQQQqqqIIIIIIII").pack(
    Fattr.MODE, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0o100600, 0, 0, 0, 0
)


class Pages:
    """A fake page cache whose last page of a file stays locked until the test unlocks it."""

    def __init__(self) -> None:
        self.zeroes_from: int | None = None
        self.locked, self.unlocked = threading.Event(), threading.Event()
        self.drops = 0

    def notify(self, _ino: int, attributes_only: bool) -> None:  # noqa: FBT001 the port's shape
        if attributes_only:
            return
        self.drops += 1
        self.locked.set()
        assert self.unlocked.wait(20)
        self.zeroes_from = None


async def opened(kernel: Kernel, ino: int, flags: int) -> int:
    handle: int = OPEN.unpack(
        await kernel.call(Opcode.OPEN, Struct("=II").pack(flags, 0), node=ino)
    )[0]
    return handle


async def begin(kernel: Kernel, pages: Pages, how: int, *, reads: int = 8) -> tuple[int, int, int]:
    """Create and read a 100-byte file; return its inode, a write handle and a read handle."""
    await kernel.call(Opcode.INIT, init())
    created = await kernel.call(Opcode.CREATE, Struct("=IIII").pack(2, 0o100644, 0, 0) + b"f\0")
    ino = ENTRY.unpack_from(created)[0]
    writer, reader = await opened(kernel, ino, how), await opened(kernel, ino, os.O_RDONLY)
    await kernel.call(Opcode.WRITE, write(writer, 0, how), node=ino)
    page_of = SPAN.pack(reader, 0, 4096, 0, 0, 0, 0)
    error, page = await kernel.answer(kernel.send(Opcode.READ, page_of, node=ino, pid=reads))
    assert (error, page) == (0, b"x" * 100)
    pages.zeroes_from = len(page)
    return ino, writer, reader


def write(fh: int, offset: int, how: int) -> bytes:
    return SPAN.pack(fh, offset, 100, 0, 0, how, 0) + b"x" * 100


SIZE_REQUESTS = {
    "getattr": (Opcode.GETATTR, Struct("=IIQ").pack(0, 0, 0), SIZE_IN_ATTRS),
    "statx": (Opcode.STATX, Struct("=IIQII").pack(0, 0, 0, 0, 0), SIZE_IN_STATX),
    "setattr": (Opcode.SETATTR, MODE, SIZE_IN_ATTRS),
    "lookup": (Opcode.LOOKUP, b"f\0", SIZE_IN_ENTRY),
    "link": (Opcode.LINK, b"g\0", SIZE_IN_ENTRY),
}


@pytest.mark.parametrize("how", [os.O_WRONLY | os.O_APPEND, os.O_WRONLY | os.O_DIRECT])
def test_no_reply_reports_a_larger_size_before_the_padded_page_is_dropped(how: int) -> None:
    async def main() -> None:
        pages = Pages()
        async with open_world() as world, serving(world, pages.notify) as (kernel, _):
            ino, writer, _ = await begin(kernel, pages, how)
            pending = {"write": kernel.send(Opcode.WRITE, write(writer, 100, how), node=ino)}
            for name, (opcode, body, _) in SIZE_REQUESTS.items():
                inside = opcode in {Opcode.LOOKUP, Opcode.LINK}
                more = Struct("=Q").pack(ino) if opcode == Opcode.LINK else b""
                pending[name] = kernel.send(opcode, more + body, node=1 if inside else ino)
            await trio.to_thread.run_sync(pages.locked.wait, 20)
            await idle_clock.all_blocked()
            sentinel = kernel.send(Opcode.STATFS)
            await kernel.answer(sentinel)
            assert not kernel.answers, "a size was reported while the kernel had a zero-padded page"
            pages.unlocked.set()
            for name, (_, _, at) in SIZE_REQUESTS.items():
                error, body = await kernel.answer(pending[name])
                assert not error
                assert pages.zeroes_from is None
                assert Struct("=Q").unpack_from(body, at)[0] == 200, name
            assert await kernel.answer(pending["write"]) == (0, Struct("=II").pack(100, 0))
            assert pages.drops == 1

    trio.run(main)


def test_buffered_writes_need_no_invalidation() -> None:
    async def main() -> None:
        pages = Pages()
        async with open_world() as world, serving(world, pages.notify) as (kernel, _):
            ino, writer, _ = await begin(kernel, pages, os.O_WRONLY, reads=9)
            for number in range(1, 5):
                await kernel.call(Opcode.WRITE, write(writer, 100 * number, 1), node=ino)
                reply = await kernel.call(Opcode.GETATTR, Struct("=IIQ").pack(0, 0, 0), node=ino)
                assert Struct("=Q").unpack_from(reply, SIZE_IN_ATTRS)[0] == 100 * (number + 1)
            assert not pages.drops

    trio.run(main)


def test_a_thread_that_alternates_reads_and_appends_needs_no_invalidation() -> None:
    """Test that one thread alternating reads and appends causes no page cache invalidation.

    The kernel drops the page before sending the write, and no other thread has read it.
    """

    async def main() -> None:
        pages = Pages()
        async with open_world() as world, serving(world, pages.notify) as (kernel, _):
            how = os.O_WRONLY | os.O_APPEND
            ino, writer, _ = await begin(kernel, pages, how, reads=9)
            await kernel.call(Opcode.WRITE, write(writer, 100, how), node=ino)
            reply = await kernel.call(Opcode.GETATTR, Struct("=IIQ").pack(0, 0, 0), node=ino)
            assert Struct("=Q").unpack_from(reply, SIZE_IN_ATTRS)[0] == 200
            assert not pages.drops

    trio.run(main)


def test_readdirplus_omits_attributes_while_the_padded_page_is_cached() -> None:
    async def main() -> None:
        pages = Pages()
        async with open_world() as world, serving(world, pages.notify) as (kernel, _):
            how = os.O_WRONLY | os.O_APPEND
            ino, writer, _ = await begin(kernel, pages, how)
            written = kernel.send(Opcode.WRITE, write(writer, 100, how), node=ino)
            await trio.to_thread.run_sync(pages.locked.wait, 20)
            handle = OPEN.unpack(await kernel.call(Opcode.OPENDIR, Struct("=II").pack(0, 0)))[0]
            body = SPAN.pack(handle, 0, 4096, 0, 0, 0, 0)
            listed = await kernel.call(Opcode.READDIRPLUS, body)
            assert b"f" in listed
            assert all(
                listed[at : at + message.ENTRY_SIZE] == message.NO_ENTRY
                for at in range(0, len(listed), message.ENTRY_SIZE + 32)
            )
            pages.unlocked.set()
            await kernel.answer(written)

    trio.run(main)
