"""A link follows only the uploads of the file's owner, whatever has changed since an upload."""

import pytest

from cfs.fs.local_s3.gateway import LocalGateway, Requester
from cfs.fs.local_s3.objects import Objects
from tests.unit.fs.gateway.s3.served import ANN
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
