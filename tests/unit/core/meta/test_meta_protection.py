"""A shard enforces retention and chattr flags against both clients and transactions."""

from __future__ import annotations

import errno
from typing import Any

import pytest

from cfs.core import levels
from cfs.core.api.meta import (
    Acquire,
    Caller,
    Commit,
    CopyRange,
    Create,
    Link,
    MakeOrphan,
    Protect,
    Release,
    Rename,
    Rmdir,
    SetAttr,
    SetXattr,
    Unlink,
)
from cfs.core.api.protection import Protection, Retention, RetentionMode
from cfs.core.errors import FsError, Locked, Unavailable
from cfs.core.meta import read
from cfs.core.meta.commands import Adjust, Attach, ClientOp, Detach, Empty, Step, TxnPrepare
from tests.model.shard_world import DIR, REG, World, check, chunk, inline

GOVERNANCE, COMPLIANCE = RetentionMode.GOVERNANCE, RetentionMode.COMPLIANCE
HOUR_NS = 3600 * 10**9


def make(world: World, name: bytes, mode: int = REG | 0o644, parent: int = 1) -> int:
    return world.op(Create(parent=parent, name=name, mode=mode, uid=5, gid=5))[0].ino


def refused(world: World, *ops: ClientOp) -> None:
    for op in ops:
        with pytest.raises(FsError) as raised:
            world.op(op)
        assert raised.value.errno == errno.EPERM, op


def refused_steps(world: World, *steps: Step) -> None:
    for step in steps:
        with pytest.raises(FsError) as raised:
            world.one(0, TxnPrepare(txid=b"tx", coordinator=1, steps=(step,)))
        assert raised.value.errno == errno.EPERM, step


def retain(world: World, ino: int, mode: RetentionMode, hours: int, **more: Any) -> Protect:
    retention = Retention(mode, (world.time_ns // HOUR_NS + 1 + hours) * HOUR_NS)
    return Protect(ino=ino, sets_retention=True, retention=retention, **more)


def move(name: bytes, new_name: bytes, **more: Any) -> Rename:
    return Rename(parent=1, name=name, new_parent=1, new_name=new_name, **more)


@pytest.mark.parametrize("kind", ["immutable", "append_only", "legal_hold", "retention"])
def test_names_and_size_of_a_protected_file_are_fixed(kind: str) -> None:
    world = World()
    ino, other = make(world, b"f"), make(world, b"g")
    flag: dict[str, Any] = {kind: True}
    world.op(retain(world, ino, COMPLIANCE, 1) if kind == "retention" else Protect(ino=ino, **flag))
    world.op(Acquire(ino=other))
    world.op(Commit(ino=other, extents=(chunk(0, 9, 1),)))
    world.op(Acquire(ino=ino))
    refused(
        world,
        Unlink(parent=1, name=b"f", time_ns=world.time_ns + 99 * HOUR_NS),
        Unlink(parent=1, name=b"f", keeps_versions=True),
        Link(ino=ino, parent=1, name=b"h"),
        move(b"f", b"h"),
        move(b"g", b"f"),
        move(b"g", b"f", keeps_versions=True),
        move(b"g", b"f", flags=2),
        SetAttr(ino=ino, size=5),
        SetAttr(ino=ino, mtime_ns=5),
    )
    refused_steps(
        world,
        *(Adjust(ino=ino, nlink_delta=delta) for delta in (-1, 0, 1)),
        Adjust(ino=ino, nlink_delta=-1, keeps_versions=True),
    )
    if kind != "append_only":
        refused(
            world,
            Commit(ino=ino, extents=(chunk(0, 9, 1),)),
            Commit(ino=ino, extents=(), size=9),
            CopyRange(ino=ino, to=0, source=other, start=0, length=9),
        )
    check(world)


@pytest.mark.parametrize("immutable", [True, False])
def test_entries_of_a_protected_directory(*, immutable: bool) -> None:
    world = World()
    top, outside = make(world, b"d", DIR | 0o755), make(world, b"g")
    inner = make(world, b"f", parent=top)
    make(world, b"sub", DIR | 0o755, top)
    world.op(Protect(ino=top, immutable=immutable, append_only=not immutable))
    refused(
        world,
        Unlink(parent=top, name=b"f"),
        Rmdir(parent=top, name=b"sub"),
        Rmdir(parent=1, name=b"d"),
        move(b"d", b"e"),
        Rename(parent=top, name=b"f", new_parent=1, new_name=b"f"),
        Rename(parent=1, name=b"g", new_parent=top, new_name=b"f"),
    )
    refused_steps(
        world,
        Detach(parent=top, name=b"f", ino=inner),
        Attach(parent=top, name=b"f", ino=outside, kind=REG, replaces=inner),
        Empty(ino=top),
    )
    additions: list[ClientOp] = [
        Create(parent=top, name=b"a", mode=REG, uid=0, gid=0),
        MakeOrphan(parent=top, mode=REG, uid=0, gid=0),
        Link(ino=outside, parent=top, name=b"b"),
        Rename(parent=1, name=b"g", new_parent=top, new_name=b"c"),
    ]
    if immutable:
        refused(world, *additions)
        refused_steps(world, Attach(parent=top, name=b"a", ino=outside, kind=REG))
    else:
        assert [result.error for result in world.ops(*additions)] == [None] * 4


def test_a_repeated_commit_changes_no_byte_of_an_append_only_file() -> None:
    world = World()
    ino = make(world, b"f")
    world.op(Protect(ino=ino, append_only=True))
    world.op(Acquire(ino=ino))
    world.op(Commit(ino=ino, extents=(chunk(0, 10, 1),)))
    after = world.op(Commit(ino=ino, extents=(chunk(0, 4, 2), inline(4, 16, 3))))[0]
    assert after.size == 20
    tiles = read.layout(world.kvs[0], ino, 0, 20, 1 << 20)[0]
    assert [(t.offset, t.length, t.skip, t.chunk_id) for t in tiles] == [
        (0, 10, 0, chunk(0, 10, 1).chunk_id),
        (10, 10, 6, inline(4, 16, 3).chunk_id),
    ]
    refused(world, CopyRange(ino=ino, to=10, source=ino, start=0, length=5))
    check(world)


def test_a_gateway_moves_a_locked_version_and_cannot_remove_it() -> None:
    world = World()
    ino = make(world, b"f")
    make(world, b"new")
    world.op(retain(world, ino, COMPLIANCE, 1))
    world.op(Link(ino=ino, parent=1, name=b"kept", keeps_versions=True))
    refused(world, Unlink(parent=1, name=b"kept"))
    world.op(move(b"new", b"f", keeps_versions=True))
    world.op(move(b"kept", b"older", keeps_versions=True))
    world.op(SetXattr(ino=ino, name=b"user.tag", value=b"1"))
    world.op(SetAttr(ino=ino, mode=0o600))
    refused(world, Unlink(parent=1, name=b"older", keeps_versions=True))
    world.time_ns += 2 * HOUR_NS
    world.op(Protect(ino=ino, legal_hold=True))
    refused(world, Unlink(parent=1, name=b"older"))
    world.op(Protect(ino=ino, legal_hold=False))
    world.op(Unlink(parent=1, name=b"older"))


@pytest.mark.parametrize("change", ["shorten", "switch", "remove"])
@pytest.mark.parametrize("bypass", [False, True])
@pytest.mark.parametrize("mode", RetentionMode)
def test_retention_ends_early_only_in_governance_mode_with_a_bypass(
    mode: RetentionMode, change: str, *, bypass: bool
) -> None:
    world = World()
    ino = make(world, b"f")
    other = GOVERNANCE if mode is COMPLIANCE else COMPLIANCE
    weaker = {
        "shorten": retain(world, ino, mode, 2, bypass_governance=bypass),
        "switch": retain(world, ino, other, 5, bypass_governance=bypass),
        "remove": Protect(ino=ino, sets_retention=True, bypass_governance=bypass),
    }[change]
    world.op(retain(world, ino, mode, 1))
    world.op(retain(world, ino, mode, 3))
    if not (bypass and mode is GOVERNANCE):
        refused(world, weaker)
        world.time_ns += 4 * HOUR_NS
    shown = world.op(weaker)[0].protection
    assert (shown and shown.retention) == weaker.retention


def test_retention_follows_neither_a_leap_nor_the_clock_that_it_leaves_behind() -> None:
    world = World()
    ino, true_ns = make(world, b"f"), world.time_ns
    world.op(retain(world, ino, COMPLIANCE, 5))
    world.expiry_ns, world.time_ns = true_ns, true_ns + 1000 * HOUR_NS
    refused(world, Unlink(parent=1, name=b"f"))
    make(world, b"written during the leap")
    world.time_ns = true_ns
    refused(world, Unlink(parent=1, name=b"f"))
    assert (
        world.op(Create(parent=1, name=b"g", mode=REG, uid=5, gid=5))[0].ctime_ns
        < true_ns + HOUR_NS
    )
    world.expiry_ns = world.time_ns = true_ns + 7 * HOUR_NS
    world.op(Unlink(parent=1, name=b"f"))


def test_an_anchored_directory_is_not_renamed_and_goes_when_it_is_empty() -> None:
    world = World()
    ino = make(world, b"d", DIR | 0o755)
    world.op(Protect(ino=ino, anchor=True))
    world.op(Protect(ino=ino, immutable=False))
    refused(world, move(b"d", b"e"))
    refused_steps(world, Adjust(ino=ino, parent=1))
    make(world, b"f", parent=ino)
    world.op(Unlink(parent=ino, name=b"f"))
    world.op(Rmdir(parent=1, name=b"d"))


def test_only_root_sets_attributes_and_only_the_owner_a_lock() -> None:
    world = World()
    ino = make(world, b"f")
    refused(
        world,
        Protect(ino=ino, immutable=True, caller=Caller(5, 5)),
        Protect(ino=ino, append_only=False, caller=Caller(5, 5)),
        Protect(ino=ino, legal_hold=True, caller=Caller(6, 5)),
    )
    world.op(Protect(ino=ino, legal_hold=True, caller=Caller(5, 5)))


def test_protection_waits_for_a_writer_and_for_a_prepared_transaction() -> None:
    world = World()
    ino = make(world, b"f")
    world.op(Acquire(ino=ino))
    with pytest.raises(Unavailable):
        world.op(Protect(ino=ino, immutable=True))
    world.op(Release(inos=(ino,)))
    steps = (Adjust(ino=ino, nlink_delta=-1), Detach(parent=1, name=b"f", ino=ino))
    world.one(0, TxnPrepare(txid=b"tx", coordinator=1, steps=steps))
    for held in (ino, 1):
        with pytest.raises(Locked):
            world.op(Protect(ino=held, immutable=True))


def test_golden_bytes_and_level() -> None:
    protection = Protection(append_only=True, retention=Retention(COMPLIANCE, 7), anchored=True)
    assert levels.pack(protection).hex() == "95c2c3920207c2c3"
    assert levels.needed(Protect(ino=1)) == 4
    assert levels.needed(Unlink(parent=1, name=b"f", keeps_versions=True)) == 4
    assert levels.needed(Unlink(parent=1, name=b"f")) == 1
