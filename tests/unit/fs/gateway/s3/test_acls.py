"""Private buckets, ACLs, ownership and the public access block, through S3 and on a mount."""

from functools import partial
from typing import Any

import pytest

from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.s3.auth.grants import ALL_USERS
from tests.unit.fs.gateway.s3.served import ANN, BOB, Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.users import CARL, Users, may

SWITCHES = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")


def grants_of(answer: dict[str, Any]) -> list[tuple[str, str]]:
    return [
        (g["Grantee"].get("ID") or g["Grantee"]["URI"], g["Permission"]) for g in answer["Grants"]
    ]


def store(users: Users, how: str, bucket: str, key: str, **options: Any) -> None:
    """Store an object as test user Ann by small PUT, large PUT, copy or multipart upload."""
    s3, target = users.ann, {"Bucket": bucket, "Key": key}
    if how == "copy":
        s3.put_object(Bucket=bucket, Key="source", Body=b"data", ACL="public-read")
        s3.copy_object(**target, CopySource=f"{bucket}/source", **options)
    elif how == "parts":
        target["UploadId"] = s3.create_multipart_upload(**target, **options)["UploadId"]
        part = {"PartNumber": 1, "ETag": s3.upload_part(**target, PartNumber=1, Body=b"x")["ETag"]}
        s3.complete_multipart_upload(**target, MultipartUpload={"Parts": [part]})
    else:
        s3.put_object(**target, Body=bytes((1 << 20) + 1 if how == "long" else 4), **options)


def test_a_new_bucket_is_private(users: Users) -> None:
    bucket = users.bucket("a/b")
    assert [users.stat(f"{bucket}{rest}").mode & 0o777 for rest in ("", "/a/b")] == [0o700, 0o600]
    assert users.mount_reads(ANN, f"{bucket}/a/b")
    assert not users.mount_reads(BOB, f"{bucket}/a/b")
    for s3 in (users.bob, users.anonymous):
        on_bucket = (
            s3.head_bucket,
            s3.list_objects_v2,
            s3.list_object_versions,
            s3.list_multipart_uploads,
            s3.get_bucket_acl,
            s3.get_bucket_policy,
            s3.get_bucket_tagging,
            s3.delete_bucket,
        )
        assert not any(may(call, bucket) for call in on_bucket)
        on_object = (
            s3.get_object,
            s3.head_object,
            s3.get_object_acl,
            s3.put_object,
            s3.delete_object,
        )
        assert not any(may(call, bucket, key) for call in on_object for key in ("a/b", "missing"))


@pytest.mark.parametrize("how", ["put", "long", "copy", "parts"])
@pytest.mark.parametrize(
    ("options", "readers"),
    [
        ({}, set()),
        ({"ACL": "private"}, set()),
        ({"GrantRead": 'id="bob"'}, {"bob"}),
        ({"ACL": "authenticated-read"}, {"bob", "carl"}),
        ({"ACL": "public-read"}, {"bob", "carl", "anonymous"}),
    ],
)
def test_s3_and_mounts_agree_on_an_acl(users: Users, how, options, readers) -> None:
    bucket = users.bucket(ACL="public-read")
    store(users, how, bucket, "d/k", **options)
    names = ("ann", "bob", "carl", "anonymous")
    allowed = {name for name in names if may(getattr(users, name).get_object, bucket, "d/k")}
    assert allowed == readers | {"ann"}
    mounted = {key.user for key in (ANN, BOB, CARL) if users.mount_reads(key, f"{bucket}/d/k")}
    assert mounted == allowed - {"anonymous"}


def test_a_grant_on_one_object_opens_nothing_else(users: Users) -> None:
    bucket = users.bucket("d/shared", "d/other")
    users.change(f"{bucket}/d/other", mode=0o644)
    users.ann.put_object_acl(Bucket=bucket, Key="d/shared", ACL="public-read")
    acl = users.ann.get_object_acl(Bucket=bucket, Key="d/shared")
    assert grants_of(acl) == [(ALL_USERS, "READ"), ("1001", "FULL_CONTROL")]
    for s3 in (users.bob, users.anonymous):
        assert s3.get_object(Bucket=bucket, Key="d/shared")["Body"].read() == b"data"
        assert not any(may(s3.get_object, bucket, key) for key in ("d/other", "d/missing"))
        assert not may(s3.list_objects, bucket)
        assert not may(s3.get_object_acl, bucket, "d/shared")
        assert not may(s3.put_object_acl, bucket, "d/shared", ACL="private")


@pytest.mark.parametrize(("path", "mode"), [("/d/k", 0o600), ("/d", 0o700), ("", 0o500)])
def test_chmod_overrides_an_acl(users: Users, path: str, mode: int) -> None:
    bucket = users.bucket()
    store(users, "put", bucket, "d/k", ACL="public-read")
    users.change(bucket + path, mode=mode)
    assert not may(users.anonymous.get_object, bucket, "d/k")
    assert not may(users.bob.get_object, bucket, "d/k")


def test_a_replaced_object_loses_its_grants(users: Users) -> None:
    bucket = users.bucket()
    store(users, "put", bucket, "k", ACL="public-read")
    store(users, "put", bucket, "k")
    assert not may(users.anonymous.get_object, bucket, "k")


def test_a_directory_made_on_a_mount_follows_posix(users: Users) -> None:
    users.served.do(partial(users.served.files.mkdir, ROOT_INO, b"mounted", 0o755, uid=1001, gid=1))
    store(users, "put", "mounted", "plain")
    store(users, "put", "mounted", "private", ACL="private")
    assert [may(users.bob.get_object, "mounted", k) for k in ("plain", "private")] == [True, False]
    assert not may(users.anonymous.get_object, "mounted", "plain")
    assert not may(users.bob.put_object_acl, "mounted", "plain", ACL="private")
    assert not may(users.bob.put_bucket_acl, "mounted", ACL="private")
    assert users.bob.get_bucket_acl(Bucket="mounted")["Owner"] == {
        "ID": "1001",
        "DisplayName": "ann",
    }


def test_a_write_grant_covers_the_bucket_but_not_closed_directories(users: Users) -> None:
    bucket = users.bucket("old/k", "closed/k")
    users.change(f"{bucket}/closed", mode=0o700)
    users.ann.put_bucket_acl(Bucket=bucket, GrantWrite="id=1002")
    for key in ("old/k", "old/new", "new/k"):
        users.bob.put_object(Bucket=bucket, Key=key, Body=b"bob's")
        assert users.stat(f"{bucket}/{key}").uid == BOB.uid
        assert users.ann.get_object(Bucket=bucket, Key=key)["Body"].read() == b"bob's"
        users.ann.delete_object(Bucket=bucket, Key=key)
    assert not may(users.bob.put_object, bucket, "closed/k")
    assert not may(users.bob.delete_object, bucket, "closed/k")
    assert not may(users.bob.list_objects, bucket)
    assert not may(users.carl.put_object, bucket, "k")


def test_acl_permissions_on_the_acl_itself(users: Users) -> None:
    bucket = users.bucket("k")
    for put, get, key in (
        ("put_bucket_acl", "get_bucket_acl", ""),
        ("put_object_acl", "get_object_acl", "k"),
    ):
        assert may(
            getattr(users.ann, put), bucket, key, GrantReadACP="id=bob", GrantWriteACP="id=carl"
        )
        others = (users.bob, users.carl)
        assert [may(getattr(s3, get), bucket, key) for s3 in others] == [True, False]
        assert [may(getattr(s3, put), bucket, key, ACL="private") for s3 in others] == [False, True]


@pytest.mark.parametrize(
    ("ownership", "acl", "owner"),
    [
        ("ObjectWriter", "bucket-owner-full-control", BOB),
        ("BucketOwnerPreferred", "private", BOB),
        ("BucketOwnerPreferred", "bucket-owner-full-control", ANN),
        ("BucketOwnerEnforced", "private", ANN),
    ],
)
def test_object_ownership(users: Users, ownership, acl, owner) -> None:
    bucket = users.bucket(ObjectOwnership=ownership)
    controls = users.ann.get_bucket_ownership_controls(Bucket=bucket)["OwnershipControls"]
    assert controls == {"Rules": [{"ObjectOwnership": ownership}]}
    users.allow(bucket, {"AWS": "bob"}, "s3:PutObject")
    users.bob.put_object(Bucket=bucket, Key="k", ACL=acl)
    assert users.stat(f"{bucket}/k").uid == owner.uid


def test_enforced_ownership_disables_acls(users: Users) -> None:
    bucket = users.bucket(ACL="public-read")
    store(users, "put", bucket, "k", ACL="public-read")
    enforce = {"OwnershipControls": {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}}
    put = partial(users.ann.put_bucket_ownership_controls, Bucket=bucket, **enforce)
    assert code_of(put) == "InvalidBucketAclWithObjectOwnership"
    users.ann.put_bucket_acl(Bucket=bucket, ACL="private")
    put()
    assert not may(users.anonymous.get_object, bucket, "k")
    code = code_of(users.ann.put_object, Bucket=bucket, Key="k", ACL="public-read")
    assert code == "AccessControlListNotSupported"


@pytest.mark.parametrize("switch", SWITCHES)
def test_each_switch_of_the_public_access_block(users: Users, switch: str) -> None:
    bucket = users.bucket("by-policy", ACL="public-read")
    store(users, "put", bucket, "by-acl", ACL="public-read")
    users.allow(bucket, "*", "s3:GetObject", "/by-policy")
    policy = users.ann.get_bucket_policy(Bucket=bucket)["Policy"]
    block = {name: name == switch for name in SWITCHES}
    users.ann.put_public_access_block(Bucket=bucket, PublicAccessBlockConfiguration=block)
    assert (
        users.ann.get_public_access_block(Bucket=bucket)["PublicAccessBlockConfiguration"] == block
    )
    for s3 in (users.anonymous, users.bob):
        assert may(s3.list_objects, bucket) == may(s3.get_object, bucket, "by-acl")
        assert block == {
            "BlockPublicAcls": not may(users.ann.put_object, bucket, "new", ACL="public-read"),
            "IgnorePublicAcls": not may(s3.get_object, bucket, "by-acl"),
            "BlockPublicPolicy": not may(users.ann.put_bucket_policy, bucket, Policy=policy),
            "RestrictPublicBuckets": not may(s3.get_object, bucket, "by-policy"),
        }


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"ACL": "public-ready"}, "InvalidArgument"),
        ({"GrantRead": "id=no-such-user"}, "InvalidArgument"),
        ({"GrantRead": f"id={1 << 32}"}, "InvalidArgument"),
        ({"GrantRead": "bob"}, "InvalidArgument"),
        ({"GrantRead": "uri=http://acs.amazonaws.com/groups/s3/LogDelivery"}, "InvalidArgument"),
        ({"GrantRead": "emailAddress=bob@example.org"}, "UnresolvableGrantByEmailAddress"),
        ({"GrantRead": "id=bob", "ACL": "private"}, "InvalidRequest"),
    ],
)
def test_an_acl_that_cannot_be_applied_stores_nothing(users: Users, options, code) -> None:
    bucket = users.bucket()
    assert code_of(users.ann.put_object, Bucket=bucket, Key="k", **options) == code
    assert keys_of(users.ann, bucket) == []
    assert code_of(users.ann.create_bucket, Bucket=f"{bucket}-2", **options) == code
    assert code_of(users.ann.head_bucket, Bucket=f"{bucket}-2") == "404"


def test_creating_a_bucket_again_does_not_pretend_to_change_it(users: Users) -> None:
    tags = [{"Key": "k", "Value": "v"}]
    configuration = {"Tags": tags, "LocationConstraint": "eu-1"}
    bucket = users.bucket(CreateBucketConfiguration=configuration)
    assert users.ann.get_bucket_tagging(Bucket=bucket)["TagSet"] == tags
    assert users.ann.get_bucket_location(Bucket=bucket)["LocationConstraint"] == "eu-1"
    assert [b["Name"] for b in users.ann.list_buckets(BucketRegion="eu-1")["Buckets"]] == [bucket]
    users.ann.create_bucket(Bucket=bucket, ACL="private")
    for options in ({"ACL": "public-read"}, {"ObjectOwnership": "ObjectWriter"}):
        assert (
            code_of(users.ann.create_bucket, Bucket=bucket, **options) == "BucketAlreadyOwnedByYou"
        )


def test_an_older_cluster_keeps_its_modes_until_a_bucket_opts_in(
    served: Served, s3, bucket
) -> None:
    def mode_after_put() -> int:
        s3.put_object(Bucket=bucket, Key="k", ACL="private")
        return int(served.do(served.files.walk, f"/{bucket}/k").mode & 0o777)

    assert served.do(served.files.walk, f"/{bucket}").mode & 0o777 == 0o755
    assert mode_after_put() == 0o644
    controls = {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
    s3.put_bucket_ownership_controls(Bucket=bucket, OwnershipControls=controls)
    assert mode_after_put() == 0o600


def test_a_writer_cannot_complete_the_owners_upload(users: Users) -> None:
    bucket = users.bucket(GrantWrite="id=bob")
    upload = {"UploadId": users.ann.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]}
    etag = users.ann.upload_part(Bucket=bucket, Key="k", **upload, PartNumber=1, Body=b"x")["ETag"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    assert not may(
        users.bob.complete_multipart_upload, bucket, "k", **upload, MultipartUpload=parts
    )
