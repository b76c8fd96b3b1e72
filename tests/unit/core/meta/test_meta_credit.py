"""A returning client may exceed any quota, but only by a bounded amount."""

import errno

import pytest

from cfs.core.api.meta import Acquire, Commit, Create, Link, Rename, SetAttr, SuspendLeases
from cfs.core.api.quota import GROUP, TREE, UNLIMITED, USER, Charge, Domain
from cfs.core.errors import from_wire
from cfs.core.ids import ROOT_INO
from cfs.core.meta import quota, read, usage_changes
from cfs.core.meta.commands import (
    ClientOps,
    ExpireSession,
    GrantCredit,
    MarkTree,
    OpenSession,
    RecordChanges,
    RevokeLeases,
    SetCaps,
)
from cfs.core.meta.quota_commands import Cap
from cfs.core.meta.usage_changes import CREDIT_BYTES, EARLY_CREDIT_BYTES
from tests.model.shard_world import DIR, REG, SESSION, World, check

ALICE = Domain(USER, 1000)
OTHER = SESSION + 1


class Shard(World):
    def __init__(self):
        super().__init__()
        self.one(0, OpenSession(session=OTHER))
        self.version = self.names = 0

    def new(self, parent=ROOT_INO, mode=REG):
        self.names += 1
        name = b"%d" % self.names
        return Create(parent=parent, name=name, mode=mode | 0o755, uid=1000, gid=1, lease=2)

    def make(self, session=SESSION, **fields):
        return self.op(self.new(**fields), session=session)[0].ino

    def limit(self, size, inodes=UNLIMITED, domain=ALICE, *, freezes=True):
        self.version += 1
        caps = (Cap(domain=domain, bytes=size, inodes=inodes),)
        self.one(0, SetCaps(term=1, caps=caps, version=self.version, epoch=int(freezes)))

    def revoke(self, ino, session=SESSION):
        inos = (ino,)
        self.apply(
            0,
            GrantCredit(session=session, inos=inos),
            RecordChanges(session=session, inos=inos),
            RevokeLeases(session=session, inos=inos),
        )

    def errno_of(self, op, session=SESSION, *, chained=True):
        seq = self.seqs[0, session] = self.seqs[0, session] + 1
        command = ClientOps(session=session, first_seq=seq, acked=seq, ops=(op,), chained=chained)
        (result,) = self.one(0, command)
        check(self)
        return result.error and from_wire(result.error).errno

    def writes(self, ino, size, session=SESSION):
        self.op(Acquire(ino=ino), session=session)
        error = self.errno_of(
            Commit(ino=ino, extents=(), size=size, ctime_ns=1), session, chained=False
        )
        assert error in {None, errno.EDQUOT}
        return error is None


def filled_after_a_revocation():
    shard = Shard()
    shard.limit(1000)
    ino = shard.make()
    shard.op(Charge(ino=ino, size=400))
    shard.revoke(ino)
    assert shard.writes(shard.make(OTHER), 1000, OTHER)
    return shard, ino


def test_the_credit_is_restored_only_within_the_limit():
    shard, ino = filled_after_a_revocation()
    for _ in range(2):
        assert not shard.writes(ino, CREDIT_BYTES + 1)
        assert shard.writes(ino, 100)
        assert shard.writes(ino, CREDIT_BYTES)
        shard.revoke(ino)
        assert not shard.writes(shard.make(), 1)
        shard.op(SetAttr(ino=ino, size=0))


def test_a_cap_that_follows_the_usage_restores_no_credit():
    shard, ino = filled_after_a_revocation()
    assert shard.writes(ino, CREDIT_BYTES)
    shard.limit(999)
    later = shard.make()
    assert not shard.writes(later, 1)


def test_a_lowered_limit_takes_all_revoked_reservations():
    shard = Shard()
    shard.limit(10_000)
    inos = [shard.make() for _ in range(6)]
    for ino in inos:
        shard.op(Charge(ino=ino, size=400))
    shard.limit(10)
    for ino in inos:
        shard.revoke(ino)
    assert all(shard.writes(ino, 400) for ino in inos)


def test_the_credit_serves_no_new_change_and_no_other_session():
    shard, ino = filled_after_a_revocation()
    shard.op(Acquire(ino=ino))
    fallocate = Commit(ino=ino, extents=(), size=1)
    for op in Charge(ino=ino, size=1), SetAttr(ino=ino, size=1), fallocate:
        assert shard.errno_of(op, chained=False) == errno.EDQUOT
    assert not shard.writes(shard.make(OTHER), 1, OTHER)
    assert shard.errno_of(SetAttr(ino=ino, size=400)) is None


@pytest.mark.parametrize("cap", [1000, 4 * CREDIT_BYTES])
def test_repeated_silences_do_not_add_up_beyond_the_bound(cap):
    shard = Shard()
    shard.limit(cap)
    inos = [shard.make() for _ in range(5)]
    for ino in inos:
        shard.op(Charge(ino=ino, size=cap))
        shard.revoke(ino)
    most = cap + CREDIT_BYTES
    assert not shard.writes(inos[0], most + 1)
    assert shard.writes(inos[0], most)
    shard.revoke(inos[0])
    assert not shard.writes(inos[1], 1)


def test_a_first_limit_leaves_bounded_room_for_an_earlier_loss(monkeypatch):
    monkeypatch.setattr(usage_changes, "CREDIT_INODES", 2)
    shard = Shard()
    early, late = shard.make(), shard.make(OTHER)
    shard.revoke(early)
    shard.limit(0, 0)
    shard.revoke(late, OTHER)
    assert shard.errno_of(shard.new(), chained=False) == errno.EDQUOT
    assert [shard.errno_of(shard.new()) for _ in range(3)] == [None, None, errno.EDQUOT]
    assert not shard.writes(late, CREDIT_BYTES + 1, OTHER)
    assert shard.writes(early, EARLY_CREDIT_BYTES)
    assert shard.writes(late, CREDIT_BYTES, OTHER)
    shard.limit(1, 1)
    assert not shard.writes(early, EARLY_CREDIT_BYTES + 1)
    shard.limit(UNLIMITED)
    assert quota.usage(shard.kvs[0], ALICE).credit is None


@pytest.mark.parametrize("case", ["expired", "suspended", "no grace", "no lease", "unused"])
def test_only_a_client_that_may_have_accepted_changes_gets_credit(case):
    shard = Shard()
    session = OTHER + 1
    shard.one(0, OpenSession(session=session, no_grace=case == "no grace"))
    ino = shard.make(session)
    if case == "suspended":
        shard.op(SuspendLeases(inos=(ino,), before=100), session=session)
    inos = (ROOT_INO,) if case == "no lease" else None
    shard.apply(0, GrantCredit(session=session, inos=inos), ExpireSession(session=session))
    shard.limit(0, freezes=case != "unused")
    shard.one(0, OpenSession(session=session))
    assert shard.writes(ino, 1, session) == (case in {"expired", "unused"})
    assert shard.writes(ino, CREDIT_BYTES + 1, session) == (case == "expired")


@pytest.mark.parametrize("case", ["older loss", "marking", "later loss", "no loss", "not queued"])
def test_only_a_queued_name_of_a_file_crosses_the_boundary_of_a_later_tree(case):
    shard = Shard()
    tree, _, moved, linked = shard.make(mode=DIR), shard.make(mode=DIR), shard.make(), shard.make()
    leaving, kept = shard.make(parent=tree), shard.make(parent=tree)
    shard.revoke(shard.make(OTHER), OTHER)
    if case not in {"later loss", "no loss"}:
        shard.revoke(tree)
    shard.one(0, MarkTree(ino=tree, project=tree, was=0))
    if case != "marking":
        shard.limit(1000, domain=Domain(TREE, tree))
    if case == "later loss":
        shard.revoke(tree)
    is_allowed = case in {"older loss", "marking"}
    for op in (
        Rename(parent=ROOT_INO, name=b"3", new_parent=tree, new_name=b"in"),
        Link(ino=linked, parent=tree, name=b"link"),
        Rename(parent=tree, name=b"5", new_parent=ROOT_INO, new_name=b"out"),
        Link(ino=kept, parent=ROOT_INO, name=b"link"),
    ):
        error = shard.errno_of(op, chained=case != "not queued")
        assert error == (None if is_allowed else errno.EXDEV)
    trees = [read.attr(shard.kvs[0], ino).project for ino in (moved, linked, leaving, kept)]
    assert trees == ([tree, tree, 0, tree] if is_allowed else [0, 0, tree, tree])
    directory = Rename(parent=ROOT_INO, name=b"2", new_parent=tree, new_name=b"directory")
    assert shard.errno_of(directory) == errno.EXDEV


@pytest.mark.parametrize("change", ["rename", "truncate"])
def test_a_large_file_under_a_first_limit_leaves_room_for_later_changes(change):
    shard = Shard()
    tree, large = shard.make(mode=DIR), shard.make()
    small = shard.make(parent=tree)
    shard.op(SetAttr(ino=large, size=100 << 30))
    shard.revoke(tree)
    shard.one(0, MarkTree(ino=tree, project=tree, was=0))
    shard.limit(1000, domain=Domain(TREE, tree))
    rename = Rename(parent=ROOT_INO, name=b"2", new_parent=tree, new_name=b"in")
    truncate = SetAttr(ino=shard.make(parent=tree), size=100 << 30)
    assert shard.errno_of(rename if change == "rename" else truncate) is None
    assert shard.writes(small, 400)


def test_writes_follow_their_file_to_a_group_that_is_above_its_cap():
    shard = Shard()
    shard.limit(0, domain=Domain(GROUP, 2))
    first, second, other = shard.make(), shard.make(), shard.make(OTHER)
    for ino in first, second:
        shard.revoke(ino)
        shard.op(SetAttr(ino=ino, gid=2), session=OTHER)
        assert shard.writes(ino, CREDIT_BYTES // 2)
    assert not shard.writes(second, CREDIT_BYTES // 2 + 1)
    shard.op(SetAttr(ino=second, size=0))
    shard.op(SetAttr(ino=first, size=0))
    shard.op(SetAttr(ino=other, gid=2), session=OTHER)
    assert not shard.writes(other, 1, OTHER)
