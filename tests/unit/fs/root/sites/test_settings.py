"""Tests that site failback keeps certificate revocations, and keeps or reports other settings."""

from __future__ import annotations

import pytest

from cfs.core.api.s3 import Access, Bucket, Key
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, records, sites, snapshots
from cfs.fs.root.sites.settings import Baseline, Records, list_records, merge_access


def access(keys: str, *buckets: Bucket) -> Access:
    entries = (Key(access=name, secret=name, user="root", uid=0, gid=0) for name in keys.split())
    return Access(keys=tuple(entries), buckets=buckets)


@pytest.mark.parametrize("merge", [True, False])
def test_revocations_of_either_site_stay(*, merge: bool) -> None:
    public = Bucket(name="web", public=True)
    base = Baseline(term=2, keys=("kept", "gone-a", "gone-b"), buckets=(public,), records=())
    theirs = access("kept gone-b new-a", Bucket(name="new", path="/n"))
    ours = access("kept gone-a new-b", Bucket(name="web", path="/moved", public=True))
    outcome = merge_access(base, theirs, ours, merge=merge)
    carried = {"new-a"} if merge else set()
    assert {key.access for key in outcome.access.keys} == {"kept", "new-b", *carried}
    assert outcome.access.buckets[0] == Bucket(name="web", path="/moved", public=False)
    assert len(outcome.access.buckets) == (2 if merge else 1)
    listed = set() if merge else {b"s3-key:new-a", b"s3-bucket:new"}
    assert {entry.path for entry in outcome.listed} == {b"s3-bucket:web", *listed}
    assert merge_access(base, theirs, outcome.access, merge=merge).access == outcome.access


@pytest.mark.parametrize("new", [None, Bucket(name="web", path="/all/pub")])
def test_a_change_of_a_public_bucket_is_carried_over_in_two_passes(new) -> None:
    public = Bucket(name="web", path="/all", public=True)
    base = Baseline(term=2, keys=(), buckets=(public,), records=())
    theirs, ours = access("", *filter(None, [new])), access("", public)
    closed = merge_access(base, theirs, ours, merge=False).access
    assert closed.buckets == (Bucket(name="web", path="/all"),)
    assert merge_access(base, theirs, closed, merge=True).access.buckets == theirs.buckets


def test_an_origin_that_the_old_primary_refused_is_listed() -> None:
    base = Baseline(term=2, keys=(), buckets=(), records=())
    narrow, wide = Access(origins=("https://a",)), Access(origins=("https://a", "https://b"))
    (entry,) = merge_access(base, narrow, wide, merge=True).listed
    assert (entry.path, "origins https://b;" in entry.reason) == (b"s3-origins", True)
    assert not merge_access(base, wide, wide, merge=True).listed


def test_without_a_baseline_no_key_is_added() -> None:
    estimate = Baseline(term=0, keys=("old",), buckets=(), records=())
    outcome = merge_access(estimate, access("perhaps-revoked"), access("old new"), merge=True)
    assert [key.access for key in outcome.access.keys] == ["new"]
    assert [entry.path for entry in outcome.listed] == [b"s3-key:perhaps-revoked"]


def settings(*names: str, trash_s: int = 0) -> Records:
    state = MemoryStore()
    records.put_counters(state, records.Counters())
    for name in names:
        epoch = snapshots.begin(
            state, commands.BeginSnapshot(name=name, scope=1, path="/", now_ms=0)
        )
        snapshots.settle(state, commands.SettleSnapshot(epoch=epoch, ready=True))
    snapshots.keep_trash(state, commands.KeepTrash(keep_s=trash_s))
    return sites.shared(state)


def test_only_the_changes_of_the_old_primary_are_listed() -> None:
    base = Baseline(term=2, keys=(), buckets=(), records=settings("kept", "deleted"))
    theirs = settings("kept", "late")
    ours = settings("kept", "deleted", "own", trash_s=60)
    listed = {entry.path: entry.reason for entry in list_records(base, theirs, ours)}
    assert set(listed) == {b"snapshot:late", b"snapshot:deleted"}
    assert [entry.path for entry in list_records(base, None, ours)] == [b"settings:unknown"]
