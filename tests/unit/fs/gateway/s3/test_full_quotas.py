"""Tests that a versioned S3 request that a quota refuses changes nothing."""

from __future__ import annotations

import errno
import itertools
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from unittest import mock

import pytest
from botocore.exceptions import ClientError

from cfs.core.api.quota import USER, Domain
from cfs.core.errors import FsError
from cfs.core.meta import commands, quota
from cfs.core.meta.quota_commands import Cap
from cfs.fs.gateway.s3.objects import expiry
from cfs.fs.meta.shard.quota_share import QuotaShares
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import BOB, Served
from tests.unit.fs.gateway.s3.test_annexes import propose
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import before, body_of
from tests.unit.fs.gateway.s3.test_settings import next_millisecond, sweep
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

_VERSIONS = itertools.count(1)
STATUSES = pytest.mark.parametrize("status", ["Enabled", "Suspended"])


@pytest.fixture
def bob(served: Served, bucket: str) -> Any:
    Mount(served, bucket).chown("", BOB)
    return served.client(BOB)


@contextmanager
def room_for(served: Served, inodes: int) -> Iterator[None]:
    """Set an inode quota for Bob with this much room, which may be negative."""
    domain = Domain(USER, BOB.uid)

    def limit(count: int) -> None:
        cap = Cap(domain=domain, bytes=-1, inodes=count)
        propose(served, commands.SetCaps(term=1, caps=(cap,), version=next(_VERSIONS)))
        served.do(served.gateway.expiry._files.setxattr, 1, b"user.touched", b"")
        served.do(served.gateway.expiry._files.sync)  # a reply announces the new limits

    with mock.patch.object(QuotaShares, "ensure", mock.AsyncMock()):  # there is no root to ask
        limit(max(0, quota.usage(served.world.shared.state, domain).inodes + inodes))
        try:
            yield
        finally:
            limit(-1)


def no_links(served: Served) -> Any:
    """Refuse every new hard link, as the full quota of a volume does."""
    full = mock.AsyncMock(side_effect=FsError(errno.EDQUOT))
    return mock.patch.object(served.gateway.expiry._files, "link", full)


@STATUSES
@pytest.mark.parametrize("key", ["d/k", "d//k", "d/folder/"])
@pytest.mark.parametrize("later", [0, 1])
def test_a_deletion_needs_room_for_its_marker(bob, served, bucket, status, key, later) -> None:
    here = {"Bucket": bucket, "Key": key}
    bob.put_object(**here)
    set_versioning(bob, bucket)
    for _ in range(later):
        bob.put_object(**here)
    set_versioning(bob, bucket, status)
    listed = versions_of(bob, bucket)
    with room_for(served, -5):
        assert code_of(bob.delete_object, **here) == "QuotaExceeded"
    assert (keys_of(bob, bucket), versions_of(bob, bucket)) == ([key], listed)
    with room_for(served, 1):
        marker = bob.delete_object(**here)["VersionId"]
    assert not keys_of(bob, bucket)
    assert (key, marker, True, True) in versions_of(bob, bucket)


def test_a_deletion_is_undone_if_a_new_quota_refuses_its_marker(s3, served, bucket) -> None:
    set_versioning(s3, bucket)
    s3.put_object(Bucket=bucket, Key="k", Body=b"1")
    full = mock.AsyncMock(side_effect=FsError(errno.EDQUOT))
    with mock.patch.object(served.gateway.expiry._files.whole_files, "store", full):
        assert code_of(s3.delete_object, Bucket=bucket, Key="k") == "QuotaExceeded"
    assert body_of(s3, Bucket=bucket, Key="k") == b"1"


def test_a_prepared_marker_sorts_before_a_version_that_overtakes_it(bob, served, bucket) -> None:
    here = {"Bucket": bucket, "Key": "k"}
    set_versioning(bob, bucket)
    bob.put_object(**here, Body=b"1")
    with room_for(served, 9), before(served, "unlink", lambda: bob.put_object(**here, Body=b"2")):
        marker = bob.delete_object(**here)["VersionId"]
    newest, *older = sorted(versions_of(bob, bucket))
    assert (len(older), newest) == (2, ("k", marker, True, True))


@pytest.mark.parametrize("operation", ["put_object", "delete_object"])
def test_the_null_version_stays_if_the_current_one_cannot_be_kept(s3, served, bucket, operation):
    here = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**here, Body=b"null")
    set_versioning(s3, bucket)
    s3.put_object(**here, Body=b"1")
    set_versioning(s3, bucket, "Suspended")
    with no_links(served):
        assert code_of(getattr(s3, operation), **here) == "QuotaExceeded"
    assert (body_of(s3, **here), body_of(s3, **here, VersionId="null")) == (b"1", b"null")


def test_a_marker_stays_if_its_predecessor_cannot_become_current(s3, served, bucket) -> None:
    here = {"Bucket": bucket, "Key": "k"}
    set_versioning(s3, bucket)
    s3.put_object(**here, Body=b"1")
    marker, listed = s3.delete_object(**here)["VersionId"], versions_of(s3, bucket)
    with no_links(served), suppress(ClientError):
        s3.delete_object(**here, VersionId=marker)
    assert versions_of(s3, bucket) == listed


def test_a_rule_goes_on_after_a_refused_marker(bob, served, bucket) -> None:
    set_versioning(bob, bucket)
    for key in "ab":
        bob.put_object(Bucket=bucket, Key=key)
    rule = {"Prefix": "", "Status": "Enabled", "Expiration": {"Days": 1}}
    bob.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    with room_for(served, 0), mock.patch.object(expiry, "LOG") as log:
        sweep(served, next_millisecond(), days=2)
    assert keys_of(bob, bucket) == ["a", "b"]
    assert "of 2 expired objects" in log.warning.call_args.kwargs["error"]
