"""NFS locks and the ids of applied requests outlive the session of the gateway that made them."""

import errno

import pytest
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.locking import Lock, LockKind, UnlockHosts
from cfs.core.api.meta import Create, Unlink
from cfs.core.errors import FsError
from cfs.core.lock_hosts import host_id, hosts_at
from cfs.core.meta import file_locks, keys, receipts
from cfs.core.meta.commands import ExpireSession, OpenSession
from cfs.core.meta.records import RANGES, Range, Ranges
from cfs.fs.meta.shard.readers import check_reader
from tests.model.shard_world import REG, SESSION, World

HOST, NEIGHBOUR = host_id("192.0.2.7", b"a"), host_id("192.0.2.8", b"a")


def create(number):
    name = b"%016d" % number
    return Create(parent=1, name=name, mode=REG, uid=0, gid=0, request_id=name)


def errno_of(function, *arguments):
    with pytest.raises(FsError) as raised:
        function(*arguments)
    return raised.value.errno


def test_only_a_successful_request_leaves_a_receipt_and_old_ones_expire():
    world = World()
    unlink = Unlink(parent=1, name=create(0).name, request_id=b"u" * 16)
    assert errno_of(world.op, unlink) == errno.ENOENT
    for op in create(0), unlink, create(1):
        world.op(op)
    assert errno_of(world.op, create(0)) == errno_of(world.op, unlink) == errno.EALREADY
    world.time_ns += receipts.KEEP_NS
    world.ops(create(2), create(3))
    left = [key[-16:] for key, _ in world.kvs[0].scan(b"Q", b"S")]
    assert left == [create(2).name, create(3).name] * 2


@pytest.mark.parametrize("in_receipt", [False, True])
def test_a_receipt_names_the_created_inode_only_if_the_operation_asks(in_receipt):
    world, op = World(), replace(create(0), in_receipt=in_receipt)
    ino = world.op(op)[0].ino
    with pytest.raises(FsError) as raised:
        world.op(op)
    assert raised.value.detail == ({"created": ino} if in_receipt else {})
    assert levels.needed(op) == (15 if in_receipt else 4)


def test_host_locks_end_only_with_their_host():
    world = World()
    ino = world.op(create(0))[0].ino
    for host, boot in (HOST, 1), (HOST, 3), (NEIGHBOUR, 1):
        world.op(Lock(ino=ino, owner=boot, kind=int(LockKind.READ), host=host, boot=boot))
    world.op(Lock(ino=ino, owner=3, kind=int(LockKind.NONE), end=9, host=HOST))
    world.apply(0, ExpireSession(session=SESSION), OpenSession(session=SESSION, name="test"))
    assert errno_of(world.op, Lock(ino=ino, owner=1, kind=int(LockKind.WRITE))) == errno.EAGAIN
    first, last = hosts_at("192.0.2.7")
    world.op(UnlockHosts(first=first, last=last, keep_boot=3))
    left = file_locks.holders(world.kvs[0], ino, flock=False)
    assert [(lock.session, lock.owner) for lock in left] == [(HOST, 3), (NEIGHBOUR, 1)]


def test_host_operations_cannot_reach_sessions_and_need_level_4_and_write_access():
    world = World()
    for op in Lock(ino=1, owner=1, kind=0, host=SESSION), UnlockHosts(first=SESSION, last=HOST):
        assert errno_of(world.op, op) == errno.EINVAL
        assert errno_of(check_reader, [op]) == errno.EROFS
        assert levels.needed(op) == levels.needed(create(0)) == 4


def test_stored_bytes():
    assert RANGES.encode(Ranges((Range(0, 9, 1, 7),), 3), 1).hex() == "01000000019291940009010703"
    assert keys.receipt(b"id") + keys.receipt_by_age(2, b"id") == b"RidQ\0\0\0\0\0\0\0\2id"


def test_a_conditional_unlock_releases_only_the_lock_with_that_pid():
    world = World()
    ino = world.op(create(0))[0].ino
    world.op(Lock(ino=ino, owner=1, kind=int(LockKind.WRITE), pid=7, host=HOST))
    for pid, left in (8, 1), (7, 0):
        unlock = Lock(ino=ino, owner=1, kind=int(LockKind.NONE), host=HOST, only_pid=pid)
        assert levels.needed(unlock) == 7
        world.op(unlock)
        assert len(list(file_locks.holders(world.kvs[0], ino, flock=False))) == left
