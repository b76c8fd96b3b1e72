"""Tests policy conditions on the object that a request stores or locks, and on the time."""

import json
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest

from cfs.core import levels
from tests.unit.fs.gateway.s3.served import serve
from tests.unit.fs.gateway.s3.test_acls import store
from tests.unit.fs.gateway.s3.test_locks import BYPASS, WAYS
from tests.unit.fs.gateway.s3.test_objects import code_of
from tests.unit.fs.gateway.s3.test_policies import statement
from tests.unit.fs.gateway.s3.users import TABLE, Users, may

DAYS = "s3:object-lock-remaining-retention-days"


def bucket_with(users: Users, effect: str, action: str, *conditions: Any) -> str:
    """Create a bucket with Object Lock, and a policy statement for each condition."""
    bucket = users.bucket(ObjectLockEnabledForBucket=True)
    principal = "*" if effect == "Deny" else {"AWS": "bob"}
    rules = [statement(bucket, effect, principal, action) | {"Condition": c} for c in conditions]
    users.ann.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rules}))
    return bucket


def after(days: float) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)


@pytest.mark.parametrize("how", ["put", "copy", "parts", "retention"])
def test_a_policy_limits_retention_however_it_is_set(users: Users, how: str) -> None:
    bucket = bucket_with(
        users,
        "Deny",
        "s3:PutObjectRetention",
        {"NumericGreaterThan": {DAYS: 90}},
        {"NumericLessThan": {DAYS: "7"}},
        {"StringNotEquals": {"s3:object-lock-mode": "COMPLIANCE"}},
    )

    def retains(days: float, mode: str = "COMPLIANCE") -> bool:
        if how == "retention":
            users.ann.put_object(Bucket=bucket, Key="k")
            retention = {"Mode": mode, "RetainUntilDate": after(days)}
            return may(users.ann.put_object_retention, bucket, "k", Retention=retention)
        lock = {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": after(days)}
        return may(lambda **_: store(users, how, bucket, "k", **lock), bucket)

    assert [retains(days) for days in (0.001, 7, 90, 90.01, 73_000)] == [0, 1, 1, 0, 0]
    assert not retains(30, "GOVERNANCE")


def test_an_allow_holds_only_within_its_limits(users: Users) -> None:
    until = {"DateLessThanEquals": {"s3:object-lock-retain-until-date": after(10).isoformat()}}
    bucket = bucket_with(
        users,
        "Allow",
        "s3:PutObject*",
        until,
        {"StringEquals": {"s3:object-lock-legal-hold": "ON"}},
    )
    users.ann.put_object(Bucket=bucket, Key="k")
    retain = partial(may, users.bob.put_object_retention, bucket, "k")
    assert not retain(Retention={"Mode": "GOVERNANCE", "RetainUntilDate": after(11)})
    assert retain(Retention={"Mode": "GOVERNANCE", "RetainUntilDate": after(9)})
    hold = partial(may, users.bob.put_object_legal_hold, bucket, "k")
    assert [hold(LegalHold={"Status": status}) for status in ("ON", "OFF")] == [True, False]


def test_a_minimum_also_forbids_removing_a_retention(users: Users) -> None:
    bucket = bucket_with(users, "Deny", "s3:PutObjectRetention", {"NumericLessThan": {DAYS: 7}})
    store(
        users, "put", bucket, "k", ObjectLockMode="GOVERNANCE", ObjectLockRetainUntilDate=after(8)
    )
    assert not may(users.ann.put_object_retention, bucket, "k", Retention={}, **BYPASS)


@pytest.mark.parametrize(
    ("condition", "denied"),
    [
        ({"DateGreaterThan": {"aws:CurrentTime": "2020-01-01"}}, True),
        ({"DateLessThan": {"aws:CurrentTime": "2020-01-01T00:00:00+02:00"}}, False),
        ({"DateNotEquals": {"aws:EpochTime": 1_577_836_800}}, True),
        ({"NumericGreaterThanEquals": {"aws:EpochTime": 1 << 40}}, False),
    ],
)
def test_conditions_on_the_time(users: Users, condition: Any, *, denied: bool) -> None:
    bucket = bucket_with(users, "Deny", "s3:PutObject", condition)
    assert may(users.ann.put_object, bucket, "k") != denied


def test_conditions_that_cannot_be_evaluated_are_refused(users: Users) -> None:
    for condition in (
        {"DateLessThan": {"aws:CurrentTime": "tomorrow"}},
        {"DateLessThan": {DAYS: 7}},
        {"NumericLessThan": {"s3:object-lock-mode": 7}},
    ):
        assert code_of(partial(bucket_with, users, "Deny", "s3:*", condition)) == "MalformedPolicy"


@pytest.mark.old_level
def test_lock_conditions_are_refused_while_an_older_gateway_may_run() -> None:
    with serve(levels.S3_LOCK_CONDITIONS - 1, TABLE) as served:
        deny = partial(bucket_with, Users(served), "Deny", "s3:*", {"NumericLessThan": {DAYS: 7}})
        assert code_of(deny) == "MalformedPolicy"


@WAYS
@pytest.mark.parametrize(
    ("header", "option", "value"),
    [
        ("server-side-encryption", "ServerSideEncryption", "AES256"),
        ("acl", "ACL", "public-read"),
        ("storage-class", "StorageClass", "STANDARD"),
    ],
)
def test_a_required_header_is_sent_once(
    users: Users, how: str, header: str, option: str, value: str
) -> None:
    bucket = users.bucket()
    rule = statement(bucket, "Deny", "*", "s3:PutObject", "/k")
    rule["Condition"] = {"StringNotEquals": {f"s3:x-amz-{header}": value}}
    users.ann.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))
    assert code_of(partial(store, users, how, bucket, "k")) == "AccessDenied"
    store(users, how, bucket, "k", **{option: value})
    assert users.ann.head_object(Bucket=bucket, Key="k")["ServerSideEncryption"] == "AES256"
