"""Tests of caller credentials, root squash, and read-only and subdirectory mounts."""

from __future__ import annotations

import os
import struct

import pytest

from cfs.core.api.meta import Caller
from cfs.core.errors import FsError
from cfs.fs.gateway.fuse.callers import GROUP_CACHE_MAX, GROUPS_MAX, Callers, groups_of
from cfs.fs.gateway.fuse.kernel.controls import ORDER, SYNC
from cfs.fs.gateway.fuse.kernel.message import Request
from cfs.fs.gateway.fuse.kernel.opcodes import LAYOUTS, Opcode
from cfs.fs.gateway.fuse.kernel.replies import DONE, HandlerResult
from cfs.fs.gateway.fuse.kernel.restrictions import read_only, rooted
from cfs.fs.gateway.fuse.known_inodes import Inodes
from cfs.fs.gateway.squashing import NOBODY


def test_groups_of_this_process() -> None:
    assert groups_of(os.getpid()) == tuple(os.getgroups())[:GROUPS_MAX]
    assert groups_of(0) == groups_of(1 << 30) == ()


def test_groups_are_cached_for_a_second() -> None:
    now, lookups = 0.0, []

    def groups(pid: int) -> tuple[int, ...]:
        lookups.append(pid)
        return (pid,)

    callers = Callers(groups=groups, now=lambda: now)
    assert callers.of(0, 0, 7) is None
    assert callers.of(1, 2, 7) == Caller(1, 2, (7,))
    assert callers.of(1, 2, 7) == Caller(1, 2, (7,))
    assert lookups == [7]
    assert callers.of(3, 2, 7) == Caller(3, 2, (7,))  # the same thread with a new uid
    now = 1.5
    callers.of(1, 2, 7)
    assert lookups == [7, 7, 7]
    assert callers.of(1, 2, 0) == Caller(1, 2)  # a process that is not visible
    for pid in range(2 * GROUP_CACHE_MAX):
        callers.of(1, 2, pid + 8)
    assert len(callers._cache) <= GROUP_CACHE_MAX


def test_root_squash_maps_uid_0_and_gid_0() -> None:
    callers = Callers(squash=True, groups=lambda pid: (0, 5))
    assert callers.of(0, 0, 7) == Caller(NOBODY, NOBODY)
    assert callers.of(1, 0, 7) == Caller(1, NOBODY, (5,))


def request_of(opcode: Opcode, node: int, *fields: int, names: tuple[bytes, ...] = ()) -> Request:
    request = Request(opcode, 1, node, 0, 0, 0)
    request.fields, request.names = fields, names
    return request


def echo(request: Request) -> HandlerResult:
    return struct.pack("=Q", request.node) + bytes(request.fields[:1])


TABLE = dict.fromkeys(LAYOUTS, echo) | {Opcode.GETATTR: echo, Opcode.OPEN: echo}


def test_a_subdirectory_mount_serves_only_looked_up_inodes() -> None:
    inodes = Inodes(root=77)
    inodes.looked_up(80)
    table = rooted(TABLE, 77, inodes)
    assert table[Opcode.GETATTR](request_of(Opcode.GETATTR, 1)) == struct.pack("=Q", 77)
    assert table[Opcode.GETATTR](request_of(Opcode.GETATTR, 80)) == struct.pack("=Q", 80)
    moved = request_of(Opcode.RENAME, 80, 1, names=(b"a", b"b"))
    table[Opcode.RENAME](moved)
    assert moved.fields == (77,)
    for bad in (
        request_of(Opcode.GETATTR, 81),
        request_of(Opcode.LINK, 80, 81, names=(b"n",)),
        request_of(Opcode.RENAME2, 80, 81, 0, 0, names=(b"a", b"b")),
        request_of(Opcode.LOOKUP, 80, names=(b"..",)),
        request_of(Opcode.LOOKUP, 81, names=(b".",)),
    ):
        with pytest.raises(FsError, match="ESTALE"):
            table[bad.opcode](bad)
    inodes.forget([(80, 1)])
    with pytest.raises(FsError, match="ESTALE"):
        table[Opcode.GETATTR](request_of(Opcode.GETATTR, 80))


def test_a_read_only_mount_refuses_changes() -> None:
    table = read_only(TABLE)
    assert table[Opcode.OPEN](request_of(Opcode.OPEN, 5, os.O_RDONLY, 0)) != DONE
    for flags in (os.O_WRONLY, os.O_RDWR, os.O_RDONLY | os.O_TRUNC):
        with pytest.raises(FsError, match="EROFS"):
            table[Opcode.OPEN](request_of(Opcode.OPEN, 5, flags, 0))
    for opcode in (Opcode.MKDIR, Opcode.WRITE, Opcode.SETXATTR, Opcode.RENAME2, Opcode.FALLOCATE):
        with pytest.raises(FsError, match="EROFS"):
            table[opcode](request_of(opcode, 5))
    with pytest.raises(FsError, match="EROFS"):
        table[Opcode.IOCTL](request_of(Opcode.IOCTL, 5, 0, 0, ORDER))
    assert table[Opcode.IOCTL](request_of(Opcode.IOCTL, 5, 0, 0, SYNC)) is not None
    assert table[Opcode.LOOKUP](request_of(Opcode.LOOKUP, 5, names=(b"n",))) is not None
