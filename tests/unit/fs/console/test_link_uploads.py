"""A link follows only the uploads of the file's owner, whatever has changed since an upload."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from cfs.fs.console.api import objects
from cfs.fs.gateway.s3.auth import grants
from cfs.fs.local_s3.gateway import LocalGateway, Requester
from cfs.fs.local_s3.objects import Objects
from cfs.net.http.message import BadRequest
from tests.unit.fs.gateway.s3.served import ANN, BOB
from tests.unit.fs.gateway.s3.temporary import allow, serve_sts
from tests.unit.fs.gateway.s3.test_s3_users import EVES, give


@pytest.fixture(scope="module")
def sts():
    with serve_sts() as running:
        yield running


def store_in_every_way(s3, bucket):
    s3.put_object(Bucket=bucket, Key="put", Body=b"x")
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/put")
    upload = {"Bucket": bucket, "Key": "parts"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"x")["ETag"]}
    s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [part]})


def are_owners(sts, bucket):
    served, gateway = sts.served, sts.served.gateway
    local = LocalGateway(served.files, gateway._access, gateway)
    describe = Objects(local, Requester(key=ANN), bucket).describe
    return {served.do(describe, key, "")[2] for key in ("put", "copy", "parts")}


def test_the_upload_of_a_removed_user_is_not_the_owners(sts):
    give(sts, allow("s3:*"))
    bucket = sts.bucket()
    store_in_every_way(sts.client(EVES), bucket)
    sts.set()
    assert are_owners(sts, bucket) == {False}
    store_in_every_way(sts.ann, bucket)
    assert are_owners(sts, bucket) == {True}


def test_an_upload_under_former_ownership_controls_is_not_the_owners(sts):
    sts.set()
    bucket = sts.bucket(ObjectOwnership="BucketOwnerEnforced")
    sts.allow(bucket, {"AWS": "bob"}, "s3:*")
    store_in_every_way(sts.bob, bucket)
    sts.ann.delete_bucket_ownership_controls(Bucket=bucket)
    assert are_owners(sts, bucket) == {False}


def link_to(sts, monkeypatch, bucket, key=ANN):
    """Make a link to the object `f`; return a function that gives its bytes, or the status."""
    served, gateway = sts.served, sts.served.gateway
    opened = Objects(
        LocalGateway(served.files, gateway._access, gateway), Requester(key=key), bucket
    )
    for name in ("_open", "_bucket", "_audited"):
        monkeypatch.setattr(objects, name, lambda *_: nullcontext(opened))
    monkeypatch.setattr(objects, "_key_of_link", AsyncMock(return_value=key))
    call = Mock(holder=key, tokens=Mock(wrap=str, unwrap=str), http=Mock(headers={}))
    call.cluster.now_ms, call.cluster.process.time = lambda: 0, served.files.client.clock
    link = served.do(objects.create_link, call, objects.NewLink(bucket=bucket, path="f"))
    shared = objects.SharedFile(link=link.path.partition("=")[2])

    def follow():
        try:
            return served.do(objects.follow_link, call, shared).body
        except BadRequest as error:
            return error.status

    return follow


def test_a_link_follows_a_newer_version_but_no_older_one(sts, monkeypatch):
    sts.set()
    bucket = sts.bucket()
    sts.ann.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    file = {"Bucket": bucket, "Key": "f"}
    sts.ann.put_object(**file, Body=b"draft")
    shared = sts.ann.put_object(**file, Body=b"shared")["VersionId"]
    follow = link_to(sts, monkeypatch, bucket)
    sts.ann.delete_object(**file, VersionId=shared)
    assert follow() == 404
    sts.ann.put_object(**file, Body=b"newer")
    assert follow() == b"newer"


@pytest.mark.parametrize("is_first", [True, False])
def test_a_link_refuses_an_earlier_upload_that_is_renamed_back(sts, monkeypatch, is_first):
    sts.set()
    bucket = sts.bucket()
    top = sts.stat(bucket).ino

    def rename(old, new):
        sts.served.do(sts.served.files.rename, top, old, top, new, 0)

    for name in (b"private", b"shared") if is_first else (b"shared", b"private"):
        sts.ann.put_object(Bucket=bucket, Key="f", Body=name)
        rename(b"f", name)
    rename(b"shared", b"f")
    follow = link_to(sts, monkeypatch, bucket)
    assert follow() == b"shared"
    rename(b"private", b"f")
    assert follow() == 404


def test_a_link_refuses_an_upload_by_the_buckets_owner_over_anothers_file(sts, monkeypatch):
    sts.set()
    bucket = sts.bucket()
    sts.change(bucket, mode=0o777)
    sts.served.do(sts.served.files.removexattr, sts.stat(bucket).ino, grants.XATTR)
    sts.bob.put_object(Bucket=bucket, Key="f", Body=b"shared")
    sts.change(f"{bucket}/f", mode=0o666)
    follow = link_to(sts, monkeypatch, bucket, BOB)
    sts.bob.put_object(Bucket=bucket, Key="f", Body=b"newer")
    assert follow() == b"newer"
    sts.ann.put_object(Bucket=bucket, Key="f", Body=b"Ann's")
    assert (sts.stat(f"{bucket}/f").uid, follow()) == (BOB.uid, 404)
