"""Tests that the dispatch table of client metadata operations is complete and consistent."""

from __future__ import annotations

from typing import Any, get_args

import pytest

from cfs.core.api import meta
from cfs.core.api.quota import Charge
from cfs.core.meta.commands import ClientOp
from cfs.core.meta.operations import OPERATIONS, Operation

SAMPLES = [
    meta.Create(parent=2, name=b"a", mode=0o100644, uid=0, gid=0, ino=5),
    meta.Unlink(parent=2, name=b"a"),
    meta.Rmdir(parent=2, name=b"a"),
    meta.Link(ino=5, parent=2, name=b"a"),
    meta.Rename(parent=2, name=b"a", new_parent=3, new_name=b"b"),
    meta.SetAttr(ino=5, mode=0o600),
    meta.SetXattr(ino=5, name=b"user.a", value=bytes(1000)),
    meta.RemoveXattr(ino=5, name=b"user.a"),
    meta.Commit(ino=5, extents=(meta.Extent(offset=0, length=9, inline=bytes(50)),)),
    meta.Acquire(ino=5, more=(6,)),
    meta.Release(inos=(5,)),
    meta.SuspendLeases(inos=(5,), before=2),
    meta.ResumeLeases(inos=(5,)),
    meta.ReserveInos(count=9),
    meta.Lock(ino=1, owner=1, kind=0),
    meta.CopyRange(ino=5, to=0, source=6, start=0, length=9),
    meta.MakeOrphan(parent=2, mode=0o100600, uid=0, gid=0),
    Charge(ino=5, size=9),
    meta.Protect(ino=5, immutable=True),
    meta.UnlockHosts(first=1 << 63, last=1 << 63),
    meta.MakeAnnex(parent=2),
    meta.SetExempt(ino=5, exempt=True),
    meta.Store(parent=2, name=b"a", ino=5, mode=0o600, uid=0, gid=0, kept_as=(3, b"b")),
    meta.Refusal(errno=1, message="no"),
]


def test_every_operation_has_a_row() -> None:
    assert set(OPERATIONS) == set(get_args(ClientOp)) == {type(op) for op in SAMPLES}


@pytest.mark.parametrize("op", SAMPLES, ids=lambda op: type(op).__name__)
def test_each_row_is_consistent(op: Any) -> None:
    row: Operation = OPERATIONS[type(op)]
    names = set(row.names(op))
    assert names >= set(row.leads(op)) >= set(row.ends(op))
    assert {parent for parent, _ in names} <= set(row.about(op))
    assert 0 not in (*row.about(op), *row.changes(op), *row.claims(op))
    assert set(row.changes(op)) <= set(row.about(op))
    assert not (row.is_reading(op) and (names or row.changes(op)))


def test_the_size_estimate_includes_the_payload() -> None:
    weights = {type(op): OPERATIONS[type(op)].weight(op) for op in SAMPLES}
    plain = weights[meta.Unlink]
    assert weights[meta.SetXattr] == plain + 1000
    assert weights[meta.Commit] == plain + 50
