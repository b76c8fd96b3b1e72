"""Tests that no reply leaves attributes in the kernel's cache which an invalidation could miss."""

from __future__ import annotations

import os
from struct import Struct
from typing import Any

import pytest
import trio

from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.fuse.kernel.opcodes import Opcode
from tests.unit.fs.client.world import World, open_world
from tests.unit.fs.gateway.kernel.test_session import ENTRY, OPEN, Kernel, run, serving

ATTRIBUTES = Struct("=QI")


def is_valid(entry: bytes) -> bool:
    _, _, _, seconds, _, nanoseconds = ENTRY.unpack_from(entry)
    return bool(seconds or nanoseconds)


async def create(kernel: Kernel, name: bytes) -> bytes:
    body = Struct("=IIII").pack(os.O_RDWR, 0o100644, 0, 0)
    return await kernel.call(Opcode.CREATE, body + name + b"\0")


async def listed(kernel: Kernel) -> bytes:
    """Return the entry of the only file in a READDIRPLUS."""
    fh = OPEN.unpack(await kernel.call(Opcode.OPENDIR, bytes(8)))[0]
    return await kernel.call(Opcode.READDIRPLUS, Struct("=QQI20x").pack(fh, 2, 4096))


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_reply_that_overwrites_attributes_is_cached_only_without_rivals(is_exclusive) -> None:
    async def scenario(_world: World, kernel: Kernel, operations: Any) -> None:
        operations.replies.inodes.writes_back = is_exclusive
        for number in range(10):  # until the directory is delegated
            await create(kernel, b"%d" % number)
        created = await create(kernel, b"f")
        assert is_valid(created)
        ino = ENTRY.unpack_from(created)[0]
        linked = await kernel.call(Opcode.LINK, Struct("=Q").pack(ino) + b"g\0")
        assert is_valid(linked) == is_exclusive
        assert is_valid(await create(kernel, b"f")) == is_exclusive
        assert is_valid(await kernel.call(Opcode.LOOKUP, b"f\0"))

    run(scenario)


@pytest.mark.parametrize("is_counted", [False, True])
def test_an_entry_is_cached_only_if_its_arrival_can_be_awaited(is_counted) -> None:
    async def scenario(_world: World, kernel: Kernel, operations: Any) -> None:
        ino = ENTRY.unpack_from(await create(kernel, b"f"))[0]
        if not is_counted:
            operations.replies.inodes.lose_count([ino])
        assert is_valid(await kernel.call(Opcode.LOOKUP, b"f\0")) == is_counted
        for _ in range(2):  # the second listing comes from the cache
            assert is_valid(await listed(kernel)) == is_counted
        assert any(ATTRIBUTES.unpack_from(await kernel.call(Opcode.GETATTR, bytes(16), node=ino)))

    run(scenario)


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("mode", [0o100644, 0o40755])
def test_a_recall_that_awaits_an_inode_holds_up_no_lookup_of_it(mode, is_own) -> None:
    """The kernel applies an entry of a listing only after a concurrent LOOKUP of the same name."""
    missed, arrived = trio.Event(), trio.Event()

    def notify(ino: int, _attributes_only: bool) -> None:  # noqa: FBT001
        if ino != ROOT_INO and not arrived.is_set():
            missed.set()
            raise FileNotFoundError

    async def main() -> None:
        async with open_world() as world, serving(world, notify) as (kernel, operations):
            replies, other = operations.replies, await world.client("b")
            replies.files.attach(replies.invalidator)
            maker = replies.files if is_own else other
            attr = await (maker.mkdir if mode == 0o40755 else maker.mknod)(ROOT_INO, b"f", mode)
            if is_own and mode == 0o100644:
                await maker.write_file("/f", b"data")
            while not is_valid(entry := await kernel.call(Opcode.LOOKUP, b"f\0")):
                await trio.lowlevel.checkpoint()
            attr = await replies.files.getattr(ENTRY.unpack_from(entry)[0])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: other.setattr(attr.ino, mode=0o700))
                await missed.wait()
                with trio.fail_after(1):
                    assert not is_valid(await kernel.call(Opcode.LOOKUP, b"f\0"))
                assert replies.inodes.is_counted(attr.ino)
                arrived.set()

    trio.run(main)
