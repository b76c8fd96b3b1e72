"""Tests S3 Object Lock, and that neither a mount nor a lifecycle rule can bypass it."""

import errno
import os
import time
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from unittest import mock

import msgspec
import pytest

from cfs.core.errors import FsError, Unavailable
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.s3.objects import locks
from tests.unit.fs.gateway.s3.test_acls import store
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import meanwhile
from tests.unit.fs.gateway.s3.test_versions import set_versioning
from tests.unit.fs.gateway.s3.users import Users, may

UNTIL = datetime(2100, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
LOCKS: dict[str, dict[str, Any]] = {
    "governance": {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": UNTIL},
    "compliance": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": UNTIL},
    "hold": {"ObjectLockLegalHoldStatus": "ON"},
}
BYPASS = {"BypassGovernanceRetention": True}
WAYS = pytest.mark.parametrize("how", ["put", "long", "copy", "parts"])


@pytest.fixture
def locked(users: Users) -> str:
    return users.bucket(ObjectLockEnabledForBucket=True)


def put(s3: Any, bucket: str, lock: str, key: str = "d/k") -> str:
    """Store an object protected by S3 Object Lock, and return its version id."""
    return str(s3.put_object(Bucket=bucket, Key=key, Body=b"kept", **LOCKS[lock])["VersionId"])


@WAYS
@pytest.mark.parametrize("lock", LOCKS)
def test_every_way_to_store_locks(users: Users, locked: str, how: str, lock: str) -> None:
    store(users, how, locked, "k", **LOCKS[lock])
    head = users.ann.head_object(Bucket=locked, Key="k")
    assert {name: value for name, value in head.items() if "ObjectLock" in name} == LOCKS[lock]
    delete = partial(may, users.root.delete_object, locked, "k", VersionId=head["VersionId"])
    assert not delete()
    assert delete(**BYPASS) == (lock == "governance")
    assert keys_of(users.ann, locked, Prefix="k") == ([] if lock == "governance" else ["k"])


@WAYS
def test_the_default_retention_applies(users: Users, locked: str, how: str) -> None:
    rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 2}}
    configuration = {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled", "Rule": rule}}
    users.ann.put_object_lock_configuration(Bucket=locked, **configuration)
    assert configuration.items() <= users.ann.get_object_lock_configuration(Bucket=locked).items()
    before = datetime.now(UTC) - timedelta(seconds=1)
    store(users, how, locked, "k")
    retention = users.ann.get_object_retention(Bucket=locked, Key="k")["Retention"]
    assert retention["Mode"] == "COMPLIANCE"
    assert before <= retention["RetainUntilDate"] - 2 * DAY <= datetime.now(UTC)


def test_a_locked_version_survives_overwrites_and_markers(users: Users, locked: str) -> None:
    s3, target = users.ann, {"Bucket": locked, "Key": "d/k"}
    version = put(s3, locked, "compliance")
    later = [s3.delete_object(**target)["VersionId"], s3.put_object(**target)["VersionId"]]
    objects = [{"Key": "d/k", "VersionId": item} for item in (version, *later)]
    done = s3.delete_objects(Bucket=locked, Delete={"Objects": objects}, **BYPASS)
    assert [(e["VersionId"], e["Code"]) for e in done["Errors"]] == [(version, "AccessDenied")]
    assert s3.get_object(**target)["Body"].read() == b"kept"
    assert not may(s3.delete_object, locked, "d/k", VersionId=version)
    assert code_of(s3.delete_bucket, Bucket=locked) == "BucketNotEmpty"
    suspend = {"VersioningConfiguration": {"Status": "Suspended"}}
    assert code_of(s3.put_bucket_versioning, Bucket=locked, **suspend) == "InvalidBucketState"


@pytest.mark.parametrize("lock", LOCKS)
def test_root_on_a_mount_cannot_touch_a_locked_object(users: Users, locked: str, lock: str) -> None:
    put(users.ann, locked, lock)
    users.ann.put_object(Bucket=locked, Key="d/other")
    top, parent, ino = (users.stat(locked + rest).ino for rest in ("", "/d", "/d/k"))
    files = users.served.files
    for attempt in (
        partial(files.open, ino, os.O_WRONLY),
        partial(files.setattr, ino, size=0),
        partial(files.unlink, parent, b"k"),
        partial(files.rename, parent, b"k", parent, b"moved"),
        partial(files.rename, parent, b"other", parent, b"k"),
        partial(files.rename, top, b"d", top, b"moved"),
        partial(files.rename, ROOT_INO, locked.encode(), ROOT_INO, b"moved"),
    ):
        with pytest.raises(FsError) as raised:
            users.served.do(attempt)
        assert raised.value.errno == errno.EPERM
    assert users.ann.get_object(Bucket=locked, Key="d/k")["Body"].read() == b"kept"


@pytest.mark.parametrize("lock", ["governance", "compliance"])
def test_retention_grows_freely_and_shrinks_only_by_bypass(users: Users, locked, lock) -> None:
    def retain(mode: str, until: datetime, **more: bool) -> bool:
        retention = {"Mode": mode.upper(), "RetainUntilDate": until}
        return may(users.ann.put_object_retention, locked, "d/k", Retention=retention, **more)

    put(users.ann, locked, lock)
    assert retain(lock, UNTIL + DAY)
    assert not retain(lock, UNTIL)
    assert not may(users.ann.put_object_retention, locked, "d/k", Retention={})
    assert retain("governance", UNTIL, **BYPASS) == (lock == "governance")


def test_permissions_to_lift_a_lock(users: Users) -> None:
    bucket = users.bucket(name="backups", ObjectLockEnabledForBucket=True)
    actions = ["s3:PutObject", "s3:PutObjectRetention", "s3:DeleteObjectVersion"]
    users.allow(bucket, {"AWS": "bob"}, actions)
    by_app, by_bob = put(users.app, bucket, "governance"), put(users.bob, bucket, "governance")
    assert not may(users.app.delete_object, bucket, "d/k", VersionId=by_app, **BYPASS)
    assert not may(users.bob.delete_object, bucket, "d/k", VersionId=by_bob, **BYPASS)
    assert not may(users.bob.put_object, bucket, "held", **LOCKS["hold"])
    users.allow(bucket, {"AWS": "bob"}, [*actions, "s3:BypassGovernanceRetention"])
    assert may(users.bob.delete_object, bucket, "d/k", VersionId=by_bob, **BYPASS)
    held = put(users.app, bucket, "hold", "held")
    for s3, lifts in ((users.app, False), (users.bob, False), (users.ann, True)):
        assert may(s3.put_object_legal_hold, bucket, "held", LegalHold={"Status": "OFF"}) == lifts
        assert may(users.ann.delete_object, bucket, "held", VersionId=held) == lifts
    enabled = {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}
    assert not may(users.app.put_object_lock_configuration, bucket, **enabled)


@pytest.mark.parametrize(
    "options",
    [
        {"ObjectLockMode": "COMPLIANCE"},
        {"ObjectLockRetainUntilDate": UNTIL},
        {"ObjectLockLegalHoldStatus": "on"},
        LOCKS["compliance"] | {"ObjectLockMode": "forever"},
        LOCKS["compliance"] | {"ObjectLockRetainUntilDate": "2001-01-01"},
        LOCKS["compliance"] | {"ObjectLockRetainUntilDate": "2999-01-01"},
    ],
)
def test_a_lock_that_cannot_be_set_stores_nothing(users: Users, locked: str, options) -> None:
    for call in (users.ann.put_object, users.ann.create_multipart_upload):
        assert code_of(call, Bucket=locked, Key="k", **options) == "InvalidArgument"
    assert keys_of(users.ann, locked) == []


def test_a_bucket_without_object_lock_refuses_locks(users: Users) -> None:
    s3, bucket = users.ann, users.bucket()
    assert code_of(s3.put_object, Bucket=bucket, Key="k", **LOCKS["hold"]) == "InvalidRequest"
    again = code_of(s3.create_bucket, Bucket=bucket, ObjectLockEnabledForBucket=True)
    assert again == "BucketAlreadyOwnedByYou"
    enabled = {"ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}
    assert (
        code_of(s3.put_object_lock_configuration, Bucket=bucket, **enabled) == "InvalidBucketState"
    )
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    s3.put_object_lock_configuration(Bucket=bucket, **enabled)
    put(s3, bucket, "hold")
    assert s3.get_object_legal_hold(Bucket=bucket, Key="d/k")["LegalHold"] == {"Status": "ON"}


@pytest.mark.parametrize("lock", LOCKS)
def test_lifecycle_rules_leave_locked_versions(users: Users, locked: str, lock: str) -> None:
    s3, expiry = users.ann, users.served.gateway.expiry
    kept = {put(s3, locked, lock, key) for key in ("current", "replaced")}
    for key in ("replaced", "unlocked"):
        s3.put_object(Bucket=locked, Key=key)
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    rules = {"Rules": [rule | {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}]}
    s3.put_bucket_lifecycle_configuration(Bucket=locked, LifecycleConfiguration=rules)
    for days in (3, 6):
        with mock.patch.object(expiry, "_clock") as clock:
            clock.time_ns.return_value = time.time_ns() + days * 86_400 * 10**9
            users.served.do(expiry.run_once)
    assert {
        item["VersionId"] for item in s3.list_object_versions(Bucket=locked)["Versions"]
    } == kept


def test_lifecycle_rules_wait_after_a_metadata_restore(users: Users, locked: str) -> None:
    s3, expiry = users.ann, users.served.gateway.expiry
    s3.put_object(Bucket=locked, Key="old")
    rules = {"Rules": [{"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}]}
    s3.put_bucket_lifecycle_configuration(Bucket=locked, LifecycleConfiguration=rules)
    router = expiry._files.client.router
    for held in (True, False):
        cluster_map = msgspec.structs.replace(router.cluster_map(), held=held)
        with (
            mock.patch.object(expiry, "_clock") as clock,
            mock.patch.object(router, "cluster_map", return_value=cluster_map),
        ):
            clock.time_ns.return_value = time.time_ns() + 3 * 86_400 * 10**9
            users.served.do(expiry.run_once)
        assert s3.list_objects_v2(Bucket=locked)["KeyCount"] == held


def test_a_repeated_completion_locks_what_the_first_left_unlocked(users: Users, locked) -> None:
    s3, target = users.ann, {"Bucket": locked, "Key": "k"}
    target["UploadId"] = s3.create_multipart_upload(**target, **LOCKS["hold"])["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=b"x")["ETag"]}
    complete = partial(s3.complete_multipart_upload, **target, MultipartUpload={"Parts": [part]})
    with mock.patch.object(locks, "anchor", side_effect=Unavailable("the leader has changed")):
        assert code_of(complete) == "ServiceUnavailable"
    complete()
    assert s3.get_object_legal_hold(Bucket=locked, Key="k")["LegalHold"] == {"Status": "ON"}


@pytest.mark.parametrize("order", [1, -1])
def test_object_lock_and_suspended_versioning_exclude_each_other(s3, served, bucket, order) -> None:
    set_versioning(s3, bucket)
    other, codes = served.client(url=served.second_url()), []
    lock = {"Bucket": bucket, "ObjectLockConfiguration": {"ObjectLockEnabled": "Enabled"}}
    first, second = (
        lambda client: client.put_object_lock_configuration(**lock),
        lambda client: set_versioning(client, bucket, "Suspended"),
    )[::order]
    with meanwhile(served, "setxattr", lambda: codes.append(code_of(lambda: second(s3)))):
        first(s3)
    assert codes == [code_of(lambda: second(other))] == ["InvalidBucketState"]
