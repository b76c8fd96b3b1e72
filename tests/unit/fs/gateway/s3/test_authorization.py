"""Tests of the access that bucket policies and `--public` grant, and of policy validation."""

import json
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.auth.access import REFRESH_S, AccessTable
from tests.unit.fs.gateway.s3.served import ANN, BOB, http_request
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_policies import statement
from tests.unit.fs.gateway.s3.users import Users, may

BOBS_NAMES = [
    {"AWS": "bob"},
    {"AWS": "BOB"},
    {"AWS": ["1002"]},
    {"AWS": "arn:aws:iam::1002:root"},
    {"AWS": "arn:aws:iam::1:user/bob"},
    {"AWS": "root", "CanonicalUser": "1002"},
]


@pytest.mark.parametrize("principal", BOBS_NAMES)
def test_a_principal_is_allowed_and_denied_by_every_name(users: Users, principal: Any) -> None:
    bucket = users.bucket("k")
    users.allow(bucket, principal, "s3:GetObject")
    assert [may(s3.get_object, bucket, "k") for s3 in (users.bob, users.carl)] == [True, False]
    rules = [
        statement(bucket, e, p, "s3:GetObject") for e, p in (("Allow", "*"), ("Deny", principal))
    ]
    users.ann.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rules}))
    assert [may(s3.get_object, bucket, "k") for s3 in (users.bob, users.carl)] == [False, True]


def test_an_allow_grants_at_most_its_authors_access(users: Users) -> None:
    bucket = users.bucket("anns")
    users.root.put_object(Bucket=bucket, Key="roots/k", ACL="private")
    users.change(f"{bucket}/roots", uid=0)  # the gateway has given it to the owner
    users.allow(bucket, {"AWS": "bob"}, ["s3:GetObject", "s3:PutObject", "s3:ListBucket"])
    assert [may(users.bob.get_object, bucket, key) for key in ("anns", "roots/k")] == [True, False]
    assert [may(users.bob.put_object, bucket, key) for key in ("d/k", "roots/k")] == [True, False]
    assert may(users.ann.get_object, bucket, "d/k")
    assert "anns" in keys_of(users.bob, bucket)
    assert not may(users.bob.delete_object, bucket, "anns")
    assert not may(users.bob.put_object, bucket, "shared", ACL="public-read")
    assert not may(users.bob.delete_bucket_policy, bucket)


def test_a_copy_does_not_read_its_source_as_the_author(users: Users) -> None:
    inbox, other = users.bucket("secret"), users.bucket("secret", ACL="public-read")
    users.allow(inbox, {"AWS": "bob"}, "s3:*", "/bob/*")
    upload = users.bob.create_multipart_upload(Bucket=inbox, Key="bob/k")["UploadId"]
    for source in (f"{inbox}/secret", f"{other}/secret"):
        assert not may(users.bob.copy_object, inbox, "bob/k", CopySource=source)
        part = {"CopySource": source, "UploadId": upload, "PartNumber": 1}
        assert not may(users.bob.upload_part_copy, inbox, "bob/k", **part)


@pytest.mark.parametrize("principal", ["*", {"AWS": "bob"}])
def test_a_policy_stored_by_an_older_release_lends_nothing(users: Users, principal: Any) -> None:
    bucket = users.bucket("k")
    users.allow(bucket, {"AWS": "carl"}, "s3:GetObject")
    policy = json.dumps({"Statement": statement(bucket, "Allow", principal, "s3:GetObject")})
    stored = users.stat(bucket).ino, b"trusted.s3.policy", json.dumps(policy).encode()
    users.served.do(users.served.files.setxattr, *stored)
    assert not may(users.bob.get_object, bucket, "k")
    users.ann.put_bucket_policy(Bucket=bucket, Policy=policy)
    assert may(users.bob.get_object, bucket, "k")


@pytest.mark.parametrize("name", ["published", ""], ids=["flag", "policy"])
def test_a_public_bucket_respects_permissions_set_on_a_mount(users: Users, name: str) -> None:
    closed = [f"closed/{number}" for number in range(3)]
    bucket = users.bucket("a", "chmod", *closed, "d/k", name=name)
    if not name:
        users.allow(bucket, "*", ["s3:GetObject", "s3:ListBucket"])
    users.change(f"{bucket}/chmod", mode=0o400)
    users.change(f"{bucket}/closed", mode=0o700)
    readable = [
        may(users.anonymous.get_object, bucket, k) for k in ("a", "d/k", "chmod", closed[0])
    ]
    assert readable == [True, True, False, False]
    pages = users.anonymous.get_paginator("list_objects_v2").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": 1}
    )
    assert [[entry["Key"] for entry in page["Contents"]] for page in pages] == [
        ["a"],
        ["chmod"],
        ["d/k"],
    ]
    assert keys_of(users.anonymous, bucket, Prefix="closed/") == []
    s3 = users.anonymous
    for call in (s3.list_object_versions, s3.list_multipart_uploads, s3.get_bucket_policy):
        assert not may(call, bucket)
    assert not may(s3.get_object, bucket, "a", VersionId="null")
    assert not may(s3.put_object, bucket, "a")


def test_a_publication_ends_with_its_bucket(users: Users) -> None:
    bucket = users.bucket(name="republished")
    assert may(users.anonymous.list_objects, bucket)
    users.ann.delete_bucket(Bucket=bucket)
    users.bucket("k", name=bucket)
    assert not may(users.anonymous.get_object, bucket, "k")
    assert users.ann.get_bucket_policy_status(Bucket=bucket)["PolicyStatus"] == {"IsPublic": False}


def test_a_limited_key_cannot_share_its_bucket(users: Users) -> None:
    bucket, app = users.bucket("k", name="app"), users.app
    policy = json.dumps({"Statement": statement(bucket, "Allow", "*", "s3:GetObject")})
    assert may(app.put_object, bucket, "k", ACL="private")
    assert not may(app.put_bucket_policy, bucket, Policy=policy)
    assert not may(app.delete_public_access_block, bucket)
    assert not may(app.put_bucket_acl, bucket, ACL="public-read")
    assert not may(app.put_object_acl, bucket, "k", GrantRead="id=bob")
    assert not may(app.put_object, bucket, "k", ACL="public-read")


@pytest.mark.parametrize(
    "change",
    [
        {"Principal": {"AWS": "no-such-user"}},
        {"Principal": {"AWS": "arn:aws:iam::1:role/bob"}},
        {"Principal": {"AWS": "b*"}},
        {"Principal": {"AWS": []}},
        {"Principal": {"AWS": "bob", "Service": "s3.amazonaws.com"}},
        {"Action": "s3:GetObjects"},
        {"Action": ["s3:GetObject", "GetObject"]},
        {"Action": "s3:ListBucket"},
        {"Condition": {"Bool": {}}},
        {"Condition": {"Bool": {"aws:SecureTransport": "no"}}},
        {"Condition": {"Bool": {"aws:Referer": "true"}}},
        {"Condition": {"StringEquals": {"aws:Referer": []}}},
        {"Condition": {"StringEquals": {"aws:SourceIp": "10.0.0.0/8"}}},
        {"Condition": {"StringEquals": {"s3:x-amz-grant-reed": "x"}}},
        {"Condition": {"NumericLessThan": {"s3:max-keys": "ten"}}},
    ],
)
def test_a_deny_that_would_deny_nothing_is_refused(users: Users, change: dict[str, Any]) -> None:
    bucket = users.bucket()
    policy = json.dumps({"Statement": statement(bucket, "Deny", "*", "s3:GetObject") | change})
    assert code_of(users.ann.put_bucket_policy, Bucket=bucket, Policy=policy) == "MalformedPolicy"


@pytest.mark.parametrize("more", ['"Statement": []', '"Statements": []', '"Version": "2012"'])
def test_no_part_of_a_policy_document_is_dropped(users: Users, more: str) -> None:
    bucket = users.bucket()
    policy = f'{{"Statement": {json.dumps(statement(bucket, "Deny", "*", "s3:*"))}, {more}}}'
    assert code_of(users.ann.put_bucket_policy, Bucket=bucket, Policy=policy) == "MalformedPolicy"


def test_a_condition_is_not_met_by_a_member_of_another_operation(users: Users) -> None:
    bucket = users.bucket("secret")
    for key, value in (("s3:prefix", "public/"), ("s3:x-amz-acl", "private")):
        rule = statement(bucket, "Allow", "*", "s3:GetObject")
        rule["Condition"] = {"StringEquals": {key: value}}
        users.ann.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": rule}))
        url = f"{users.served.url}/{bucket}/secret?prefix=public/"
        assert http_request(url, headers={"x-amz-acl": "private"})[0] == 403


def test_the_expected_owner_is_checked_for_target_and_source(users: Users) -> None:
    bucket = users.bucket("k")
    copy = partial(may, users.ann.copy_object, bucket, "copy", CopySource=f"{bucket}/k")
    for member in ("ExpectedBucketOwner", "ExpectedSourceBucketOwner"):
        assert [copy(**{member: owner}) for owner in ("1001", "ann", "1002")] == [True, True, False]


def test_a_key_follows_its_users_groups() -> None:
    memberships = {ANN.user: (7,)}

    async def table() -> Access:
        return Access(keys=(ANN, BOB))

    async def groups(key):
        return memberships.get(key.user)

    async def main() -> None:
        access = AccessTable(table, groups)
        async with trio.open_nursery() as nursery:
            await nursery.start(access.run)
            assert (await access.current(ANN)).groups == (7,)
            assert await access.current(BOB) is BOB
            memberships[ANN.user] = ()
            await trio.sleep(REFRESH_S + 1)
            assert (await access.current(ANN)).groups == ()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
