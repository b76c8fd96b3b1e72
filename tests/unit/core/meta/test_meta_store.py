"""The operation that stores a complete file, compared with the steps that it stands for."""

import errno
import itertools

import pytest
from msgspec.structs import replace

from cfs.core.api.meta import (
    Caller,
    Commit,
    Link,
    Protect,
    Rename,
    ReserveInos,
    SetAttr,
    SetXattr,
    Store,
)
from cfs.core.ids import ROOT_INO
from cfs.core.meta import keys, read
from cfs.core.meta.whole_files import XATTRS_MAX
from tests.model.shard_world import DIR, REG, World, check, chunk, inline
from tests.unit.core.meta.test_meta_namespace import make, refusal
from tests.unit.core.meta.test_meta_quota import ALICE, caps, used

OWNER, STRANGER = Caller(1000, 100), Caller(7, 7)
EXTENTS = (chunk(0, 50, 1), inline(50, 9, 2))


def scene(mode=0o777):
    """Return a shard with a file, and an operation that replaces it and keeps it as a version."""
    world = World()
    top, versions = (make(world, name, DIR | mode).ino for name in (b"top", b"versions"))
    old = make(world, b"key", parent=top).ino
    ino = world.ops(ReserveInos(count=1))[0].ino
    return world, Store(
        parent=top, name=b"key", ino=ino, mode=0o640, uid=1000, gid=100, extents=EXTENTS,
        xattrs=((b"user.s3", b"{}"),), mtime_ns=5, kept_as=(versions, b"1"), replaces=old,
    )  # fmt: skip


def seen(world, parent, name):
    kv = world.kvs[0]
    if (entry := read.lookup(kv, parent, name)) is None:
        return None
    attr = entry.attr
    values = {key: read.xattr(kv, attr.ino, key) for key in read.xattr_names(kv, attr.ino)}
    pieces = [e.chunk_id for e in read.layout(kv, attr.ino, 0, 99, 9999)[0]]
    return attr.mode, attr.uid, attr.gid, attr.nlink, attr.size, attr.data_version, values, pieces


def without_replies(world):
    return [(k, v) for k, v in world.kvs[0].scan(b"", b"\xff") if k[:1] in b"idoxU"]


@pytest.mark.parametrize(
    ("name", "is_kept", "extents"),
    list(itertools.product([b"key", b"free"], [False, True], [(), EXTENTS])),
)
def test_the_result_is_that_of_a_temporary_file_and_a_rename(name, is_kept, extents):
    (world, op), (other, _) = scene(), scene()
    kept_as, old = op.kept_as, op.replaces
    op = replace(op, name=name, extents=extents, replaces=-1, kept_as=kept_as if is_kept else None)
    stored = world.op(op)[0]
    ino = make(other, b"temporary", REG | op.mode, op.parent, lease=2).ino
    other.op(SetAttr(ino=ino, uid=op.uid, gid=op.gid))
    other.op(SetXattr(ino=ino, name=b"user.s3", value=b"{}"))
    other.op(Commit(ino=ino, extents=extents))
    if is_kept and name == b"key":
        other.op(Link(ino=old, parent=kept_as[0], name=kept_as[1]))
    other.op(Rename(parent=op.parent, name=b"temporary", new_parent=op.parent, new_name=name))
    for place in ((op.parent, b"key"), (op.parent, b"free"), kept_as, (ROOT_INO, b"top")):
        assert (seen(world, *place) or ())[:5] == (seen(other, *place) or ())[:5]
    assert seen(world, op.parent, name) == seen(other, op.parent, name)
    assert (stored.data_version, stored.mtime_ns) == (1 + bool(extents), 5)
    assert used(world, ALICE) == used(other, ALICE)
    assert world.kvs[0].get(keys.lease(stored.ino)) is None
    check(world)


@pytest.mark.parametrize(
    ("mode", "changes", "number"),
    [
        (0o777, {"replaces": 0}, errno.ESTALE),
        (0o777, {"name": b"free"}, errno.ESTALE),
        (0o777, {"name": b"a/b"}, errno.EINVAL),
        (
            0o777,
            {"parent": ROOT_INO, "name": b"top", "replaces": -1, "kept_as": None},
            errno.EISDIR,
        ),
        (0o777, {"ino": 1 << 30}, errno.EINVAL),
        (0o777, {"mode": 0o4755}, errno.EINVAL),
        (0o777, {"uid": -1}, errno.EINVAL),
        (0o777, {"xattrs": ((b"user.a", b""),) * (XATTRS_MAX + 1)}, errno.EINVAL),
        (0o777, {"xattrs": ((b"system.posix_acl_access", b"odd"),)}, errno.EINVAL),
        (0o777, {"extents": EXTENTS[::-1]}, errno.EINVAL),
        (0o777, {"kept_as": (99, b"1")}, errno.ENOENT),
        (0o755, {"caller": STRANGER}, errno.EACCES),
        (0o1777, {"caller": STRANGER}, errno.EPERM),
    ],
)
def test_a_refusal_changes_nothing(mode, changes, number):
    world, op = scene(mode)
    before = without_replies(world)
    assert refusal(world, replace(op, **changes)).errno == number
    assert without_replies(world) == before
    assert world.op(replace(op, xattrs=op.xattrs * XATTRS_MAX))[0].ino == op.ino


def test_a_file_over_the_quota_leaves_the_old_one():
    world, op = scene()
    caps(world, ALICE, size=58)
    assert refusal(world, op).errno == errno.EDQUOT
    assert read.lookup(world.kvs[0], op.parent, op.name).attr.nlink == 1
    caps(world, ALICE, size=59, version=2)
    assert world.op(op)[0].size == 59


def test_a_file_under_a_legal_hold_is_replaced_only_if_it_stays_as_a_version():
    world, op = scene()
    world.op(Protect(ino=op.replaces, legal_hold=True))
    assert refusal(world, op).errno == errno.EPERM
    assert refusal(world, replace(op, keeps_versions=True, kept_as=None)).errno == errno.EPERM
    assert world.op(replace(op, keeps_versions=True))[2].nlink == 1
