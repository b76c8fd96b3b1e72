"""Tests that concurrent S3 requests on one key never lose or miss an object."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
import trio

from cfs.core import levels
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.auth.policy import author_of
from cfs.fs.gateway.s3.objects import order
from cfs.fs.gateway.s3.objects.settings import DAY_MS, read_settings
from cfs.net.keyed_locks import KeyedLocks
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import BOTH_LAYOUTS, Served
from tests.unit.fs.gateway.s3.temporary import allow, policy_of
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_settings import next_millisecond, sweep
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

pytestmark = BOTH_LAYOUTS
STEPS_BACK = pytest.mark.parametrize("step", ["link", "rename"])
"""Runs a test for each step (link, rename) that makes an older S3 object version current."""


def owner_of(served: Served, operation: str) -> Any:
    """Return the object through which the gateway calls a file operation."""
    files = served.gateway.expiry._files
    if operation == "read":
        return files._reader
    return files.whole_files if operation in {"begin", "join", "received", "store"} else files


@contextmanager
def before(served: Served, operation: str, other: Callable[[], object]) -> Iterator[None]:
    """Force a race: run another S3 request just before the gateway's next given file operation.

    Like a request to another gateway, it does not take turns with the first. "store|rename" means
    the latter at the feature levels without the former.
    """
    operation = operation.split("|")[0 if served.level >= levels.WHOLE_FILES else -1]
    owner, others, objects = owner_of(served, operation), [other], served.gateway.objects
    plain = getattr(owner, operation)

    async def late(*arguments: Any, **more: Any) -> Any:
        if others:
            objects.tree._making, objects._writer._names = KeyedLocks(), KeyedLocks()
            objects.versions._turns = KeyedLocks()
            await trio.to_thread.run_sync(others.pop())
        return await plain(*arguments, **more)

    with mock.patch.object(owner, operation, late):
        yield
    assert not others


def body_of(s3: Any, **where: str) -> bytes:
    return s3.get_object(**where)["Body"].read()


@pytest.fixture
def here(bucket: str) -> dict[str, str]:
    return {"Bucket": bucket, "Key": "d/k"}


@pytest.fixture
def three(s3: Any, here: dict[str, str]) -> list[str]:
    """Store three versions of an S3 object, containing 0, 1 and 2; return their version ids."""
    set_versioning(s3, here["Bucket"])
    return [s3.put_object(**here, Body=b"%d" % n)["VersionId"] for n in range(3)]


@STEPS_BACK
def test_a_key_stays_readable_while_its_current_version_is_deleted(
    s3, served, here, three, step
) -> None:
    seen = []
    with before(served, step, lambda: seen.append(body_of(s3, **here))):
        s3.delete_object(**here, VersionId=three[2])
    assert (seen, body_of(s3, **here)) == ([b"2"], b"1")


@STEPS_BACK
def test_deleting_a_version_twice_deletes_no_other(s3, served, here, three, step):
    with before(served, step, lambda: s3.delete_object(**here, VersionId=three[2])):
        s3.delete_object(**here, VersionId=three[2])
    assert body_of(s3, **here) == b"1"
    assert len(versions_of(s3, here["Bucket"])) == 2


@pytest.mark.parametrize("twice", [False, True])
def test_the_removal_of_the_only_version_spares_a_new_one(s3, served, here, twice) -> None:
    set_versioning(s3, here["Bucket"])
    only, new = s3.put_object(**here, Body=b"old")["VersionId"], []

    def other() -> None:
        if twice:
            s3.delete_object(**here, VersionId=only)
        new.append(s3.put_object(**here, Body=b"new")["VersionId"])

    with before(served, "unlink", other):
        s3.delete_object(**here, VersionId=only)
    assert body_of(s3, **here) == b"new"
    assert versions_of(s3, here["Bucket"]) == [("d/k", new[0], True, False)]


def test_a_version_restored_concurrently_is_still_deleted(s3, served, here, three) -> None:
    with before(served, "unlink", lambda: s3.delete_object(**here, VersionId=three[2])):
        s3.delete_object(**here, VersionId=three[1])
    assert versions_of(s3, here["Bucket"]) == [("d/k", three[0], True, False)]


@STEPS_BACK
def test_the_next_version_is_restored_if_the_predecessor_is_deleted(s3, served, here, three, step):
    with before(served, step, lambda: s3.delete_object(**here, VersionId=three[1])):
        s3.delete_object(**here, VersionId=three[2])
    assert body_of(s3, **here) == b"0"


@STEPS_BACK
def test_the_removal_of_a_version_spares_the_one_that_replaces_it(s3, served, here, three, step):
    with before(served, step, lambda: s3.put_object(**here, Body=b"new")):
        s3.delete_object(**here, VersionId=three[2])
    assert body_of(s3, **here) == b"new"
    assert three[2] not in {version for _, version, *_ in versions_of(s3, here["Bucket"])}


@pytest.mark.usefixtures("three")
def test_a_version_that_is_put_during_a_removal_is_kept(s3, served, here) -> None:
    put = []
    with before(served, "unlink", lambda: put.append(s3.put_object(**here, Body=b"new"))):
        s3.delete_object(**here)
    assert body_of(s3, **here, VersionId=put[0]["VersionId"]) == b"new"
    assert not keys_of(s3, here["Bucket"])


def test_a_put_succeeds_if_the_replaced_version_is_deleted_meanwhile(
    s3, served, here, three
) -> None:
    with before(served, "store|link", lambda: s3.delete_object(**here, VersionId=three[2])):
        s3.put_object(**here, Body=b"new")
    assert body_of(s3, **here) == b"new"
    assert body_of(s3, **here, VersionId=three[1]) == b"1"


def test_no_version_is_restored_just_before_a_delete_marker(s3, served, here, three) -> None:
    with before(served, "store|create_file", lambda: s3.delete_object(**here, VersionId=three[0])):
        s3.delete_object(**here)
    assert not keys_of(s3, here["Bucket"])
    assert body_of(s3, **here, VersionId=three[2]) == b"2"


@STEPS_BACK
def test_no_version_is_restored_after_a_delete_marker(s3, served, here, three, step) -> None:
    with before(served, step, lambda: s3.delete_object(**here)):
        s3.delete_object(**here, VersionId=three[2])
    assert not keys_of(s3, here["Bucket"])
    assert body_of(s3, **here, VersionId=three[1]) == b"1"


@pytest.mark.parametrize("step", ["marker", "version"])
def test_a_deletion_hides_a_version_that_is_restored_meanwhile(s3, served, here, three, step):
    newest = s3.delete_object(**here)["VersionId"] if step == "marker" else three[2]
    with before(served, "store|create_file", lambda: s3.delete_object(**here, VersionId=newest)):
        marker = s3.delete_object(**here)["VersionId"]
    assert code_of(s3.get_object, **here) == "NoSuchKey"
    assert ("d/k", marker, True, True) in versions_of(s3, here["Bucket"])
    assert body_of(s3, **here, VersionId=three[1]) == b"1"


@pytest.mark.usefixtures("three")
def test_a_deletion_spares_a_new_version_that_finds_the_key_vacant(s3, served, here) -> None:
    with before(served, "store|create_file", lambda: s3.put_object(**here, Body=b"new")):
        s3.delete_object(**here)
    assert body_of(s3, **here) == b"new"


def test_a_late_put_preserves_a_deleted_and_restored_version(s3, served, here, three) -> None:
    def there_and_back() -> None:
        s3.delete_object(**here, VersionId=s3.delete_object(**here)["VersionId"])

    with before(served, "store|rename", there_and_back):
        s3.put_object(**here, Body=b"new")
    assert body_of(s3, **here, VersionId=three[2]) == b"2"


def test_a_restored_version_is_no_longer_noncurrent(s3, served, here, three) -> None:
    s3.delete_object(**here, VersionId=three[2])
    assert [version for _, version, *_ in versions_of(s3, here["Bucket"])] == three[1::-1]
    rule = {"Prefix": "", "Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    s3.put_bucket_lifecycle_configuration(
        Bucket=here["Bucket"], LifecycleConfiguration={"Rules": [rule]}
    )
    later = mock.Mock(time_ns=lambda: time.time_ns() + 2 * DAY_MS * 10**6)
    with mock.patch.object(served.gateway.expiry, "_clock", later):
        served.do(served.gateway.expiry.run_once)
    assert versions_of(s3, here["Bucket"]) == [("d/k", three[1], True, False)]


@pytest.mark.usefixtures("unnamed")
@pytest.mark.parametrize(
    ("operation", "key", "size"),
    [
        ("mkdir", "d/e/k", 0),
        ("store|create_file", "d/short", 0),
        ("create_unnamed", "d/long", 2 << 20),
    ],
)
def test_concurrently_removed_parent_directories_are_recreated(
    s3, served, here, operation, key, size
):
    s3.put_object(**here)
    with before(served, operation, lambda: s3.delete_object(**here)):
        s3.put_object(Bucket=here["Bucket"], Key=key, Body=bytes(size))
    assert keys_of(s3, here["Bucket"]) == [key]


@pytest.mark.parametrize("step", ["mkdir", "setxattr", "rename"])
def test_a_concurrently_created_directory_never_appears_as_an_object(
    s3, served, bucket, step
) -> None:
    seen = []

    def other() -> None:
        seen.extend(keys_of(s3, bucket))
        s3.put_object(Bucket=bucket, Key="d/b")

    with before(served, step, other):
        s3.put_object(Bucket=bucket, Key="d/a")
    assert (seen, keys_of(s3, bucket)) == ([], ["d/a", "d/b"])
    assert served.do(served.files.walk, f"/{bucket}").size == 1


def test_a_delete_precondition_applies_to_the_object_actually_deleted(s3, served, here) -> None:
    etag = s3.put_object(**here, Body=b"old")["ETag"]
    with before(served, "unlink", lambda: s3.put_object(**here, Body=b"new")):
        assert code_of(s3.delete_object, **here, IfMatch=etag) == "PreconditionFailed"
    assert body_of(s3, **here) == b"new"


@pytest.mark.parametrize("operation", ["begin|create_unnamed", "store|link"])
def test_a_large_object_outlasts_the_removal_of_its_directory(s3, served, here, operation) -> None:
    s3.put_object(**here)
    with before(served, operation, lambda: s3.delete_object(**here)):
        s3.put_object(Bucket=here["Bucket"], Key="d/long", Body=bytes(2 << 20))
    assert keys_of(s3, here["Bucket"]) == ["d/long"]


@pytest.mark.usefixtures("unnamed")
def test_a_delete_spares_an_upload_in_the_same_directory(s3, served, here) -> None:
    def remove() -> None:
        s3.delete_object(**here)
        assert served.do(served.files.walk, f"/{here['Bucket']}/d").size == 2

    s3.put_object(**here)
    s3.put_object(Bucket=here["Bucket"], Key="d/new")
    with before(served, "rename", remove):
        s3.put_object(Bucket=here["Bucket"], Key="d/new", Body=bytes(2 << 20))
    assert keys_of(s3, here["Bucket"]) == ["d/new"]


def test_a_rule_spares_the_object_that_replaces_an_old_one(s3, served, here) -> None:
    s3.put_object(**here, Body=b"old")
    arrived_ns = next_millisecond()
    rule = {"Prefix": "", "Status": "Enabled", "Expiration": {"Days": 2}}
    s3.put_bucket_lifecycle_configuration(
        Bucket=here["Bucket"], LifecycleConfiguration={"Rules": [rule]}
    )
    with before(served, "unlink", lambda: s3.put_object(**here, Body=b"new")):
        sweep(served, arrived_ns, days=2)
    assert body_of(s3, **here) == b"new"


@pytest.fixture(params=["version", "marker"])
def successor(request: pytest.FixtureRequest, s3: Any, here: dict[str, str]) -> str:
    """Store a version that a lifecycle rule will expire; return the id of what replaced it."""
    set_versioning(s3, here["Bucket"])
    rule = {"Prefix": "", "Status": "Enabled", "NoncurrentVersionExpiration": {"NoncurrentDays": 1}}
    s3.put_bucket_lifecycle_configuration(
        Bucket=here["Bucket"], LifecycleConfiguration={"Rules": [rule]}
    )
    s3.put_object(**here, Body=b"good")
    return (s3.put_object if request.param == "version" else s3.delete_object)(**here)["VersionId"]


@contextmanager
def meanwhile(served: Served, operation: str, other: Callable[[], object]) -> Iterator[None]:
    """Like `before`, but the first request goes on as soon as the other waits for a lock."""
    files, settled, running = served.gateway.expiry._files, threading.Event(), []
    setlk = files.setlk

    async def watched(*arguments: Any, wait: bool, **more: Any) -> None:
        if running and wait:
            try:
                return await setlk(*arguments, wait=False, **more)
            except FsError:
                settled.set()
        return await setlk(*arguments, wait=wait, **more)

    def start() -> None:
        running.append(True)
        pool.submit(other).add_done_callback(lambda _: settled.set())
        assert settled.wait(60)

    with (
        mock.patch.object(files, "setlk", watched),
        ThreadPoolExecutor(1) as pool,
        before(served, operation, start),
    ):
        yield


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_rule_deletes_no_version_after_it_became_current(
    s3, served, here, successor, is_replaced
) -> None:
    seen = []

    def roll_back() -> None:
        s3.delete_object(**here, VersionId=successor)
        if is_replaced:
            s3.put_object(**here, Body=b"new")
        seen.append(versions_of(s3, here["Bucket"]))

    with meanwhile(served, "unlink", roll_back):
        sweep(served, next_millisecond(), days=2)
    assert seen == [versions_of(s3, here["Bucket"])]


def test_a_rule_spares_a_version_that_is_becoming_current(s3, served, here, successor) -> None:
    with before(served, "link", lambda: sweep(served, next_millisecond(), days=2)):
        s3.delete_object(**here, VersionId=successor)
    assert body_of(s3, **here) == b"good"


@pytest.mark.usefixtures("successor")
def test_a_rule_brings_back_no_file_that_a_program_removed(s3, served, here) -> None:
    for body in (b"older", b"removed"):
        s3.put_object(**here, Body=body)
    Mount(served, here["Bucket"]).remove(here["Key"])
    sweep(served, next_millisecond(), days=2)
    assert (keys_of(s3, here["Bucket"]), len(versions_of(s3, here["Bucket"]))) == ([], 1)


@pytest.mark.parametrize("kinds", ["put put", "put delete", "delete put"])
def test_concurrent_changes_leave_a_policy_with_its_author(s3, served, bucket, kinds) -> None:
    def change(kind: str, name: str) -> None:
        statement = allow("s3:GetObject", f"{bucket}/{name}", Principal="*")
        if kind == "put":
            s3.put_bucket_policy(Bucket=bucket, Policy=policy_of(statement))
        else:
            s3.delete_bucket_policy(Bucket=bucket)

    first, second = kinds.split()
    change("put", "old")
    with meanwhile(served, "sync_names", lambda: change(second, "second")):
        change(first, "first")
    ino = served.do(served.files.walk, f"/{bucket}").ino
    settings = served.do(read_settings, served.files, ino)
    assert ("/second" in settings.policy, author_of(settings) is not None) == (second == "put",) * 2


@pytest.mark.parametrize("kinds", ["delete delete", "delete put", "put delete", "put put"])
@pytest.mark.parametrize("step", ["create_file", "rename"])
@pytest.mark.parametrize("key", ["d/k", "d//k"])
def test_suspended_versioning_keeps_one_null_version(s3, served, bucket, key, step, kinds) -> None:
    here = {"Bucket": bucket, "Key": key}
    set_versioning(s3, bucket)
    kept = s3.put_object(**here)["VersionId"]
    set_versioning(s3, bucket, "Suspended")
    s3.delete_object(**here)
    first, second = (getattr(s3, f"{kind}_object") for kind in kinds.split())
    with meanwhile(served, step, lambda: second(**here)):
        first(**here)
    is_deleted = not keys_of(s3, bucket)
    expected = [(key, kept, False, False), (key, "null", True, is_deleted)]
    assert sorted(versions_of(s3, bucket)) == expected
    assert ("delete" if is_deleted else "put") in kinds


def test_a_suspended_deletion_removes_a_null_version_that_is_restored(s3, served, here) -> None:
    s3.put_object(**here)
    set_versioning(s3, here["Bucket"])
    marker = s3.delete_object(**here)["VersionId"]
    set_versioning(s3, here["Bucket"], "Suspended")
    with meanwhile(served, "create_file", lambda: s3.delete_object(**here, VersionId=marker)):
        s3.delete_object(**here)
    assert versions_of(s3, here["Bucket"]) == [("d/k", "null", True, True)]


def test_suspended_versioning_lets_other_keys_proceed(s3, served, here) -> None:
    set_versioning(s3, here["Bucket"], "Suspended")
    with before(served, "rename", lambda: s3.put_object(Bucket=here["Bucket"], Key="d/other")):
        s3.put_object(**here)
    assert keys_of(s3, here["Bucket"]) == ["d/k", "d/other"]


@pytest.mark.parametrize("is_versioned", [False, True])
def test_other_buckets_need_no_lock_to_put_or_delete(s3, served, here, is_versioned) -> None:
    if is_versioned:
        set_versioning(s3, here["Bucket"])
    with mock.patch.object(owner_of(served, "setlk"), "setlk") as setlk:
        s3.put_object(**here)
        s3.delete_object(**here)
    setlk.assert_not_called()


def test_concurrent_deletes_of_all_but_the_first_version(s3, bucket) -> None:
    set_versioning(s3, bucket)
    created = [
        {"Key": key, "VersionId": s3.put_object(Bucket=bucket, Key=key, Body=b"")["VersionId"]}
        for _ in range(5)
        for key in "abc"
    ]
    with ThreadPoolExecutor(4) as pool:
        answers = pool.map(
            lambda objects: s3.delete_objects(Bucket=bucket, Delete={"Objects": objects}),
            [created[3:], created[:2:-1]] * 2,
        )
    assert [answer.get("Errors") for answer in answers] == [None] * 4
    assert versions_of(s3, bucket) == [(*entry.values(), True, False) for entry in created[:3]]


@pytest.mark.parametrize("operation", ["find_xattr", "open"])
@pytest.mark.parametrize("copies", [False, True])
def test_an_object_that_is_replaced_is_never_absent(s3, served, here, operation, copies) -> None:
    def replace() -> None:
        s3.put_object(**here, Body=b"new")
        raise FsError(errno.ENOENT)  # the shard's error once the old inode is reclaimed

    s3.put_object(**here, Body=b"old")
    with before(served, operation, replace):
        if copies:
            s3.copy_object(Bucket=here["Bucket"], Key="copy", CopySource=here)
        assert body_of(s3, Bucket=here["Bucket"], Key="copy" if copies else "d/k") == b"new"


def test_a_listing_continues_past_a_removed_directory(s3, bucket, monkeypatch) -> None:
    monkeypatch.setattr(order, "SMALL_NAMES", 0)  # cache the names between pages
    for key in ("a", "b", "c/k", "d/k", "e"):
        s3.put_object(Bucket=bucket, Key=key)
    token = s3.list_objects_v2(Bucket=bucket, MaxKeys=1)["NextContinuationToken"]
    s3.delete_object(Bucket=bucket, Key="c/k")
    s3.delete_object(Bucket=bucket, Key="d/k")
    s3.put_object(Bucket=bucket, Key="d", Body=b"no directory")
    rest = s3.list_objects_v2(Bucket=bucket, ContinuationToken=token)["Contents"]
    assert [entry["Key"] for entry in rest if entry["Key"] != "d"] == ["b", "e"]
