"""Each S3 request raises its one event, with the ETag and the version id that its client got."""

import urllib.request

import pytest

from cfs.fs.gateway.s3.objects import expiry
from cfs.fs.gateway.s3.objects.settings import DAY_MS
from tests.unit.fs.client.receiver import Receiver

PUT, DELETE = "ObjectCreated:Put", "ObjectRemoved:Delete"
MARKER = "ObjectRemoved:DeleteMarkerCreated"
LARGE = bytes(1 << 20) + b"1"


@pytest.fixture
def news(served, bucket):
    """Return a function that lists the new events as (name, key, size, ETag, version id)."""
    receiver, tree = Receiver(served.world), served.do(served.files.walk, f"/{bucket}").ino
    served.do(receiver.subscribe, {tree: ["r"]})

    def take():
        assert not list(served.world.shared.state.scan(b"U", b"V"))
        events = served.do(receiver.take, tree)
        return [(e.kind.s3_name, e.key.decode(), e.size, e.etag, e.version_id) for e in events]

    return take


def created(name, key, size, reply):
    etag = reply.get("CopyObjectResult", reply)["ETag"].strip('"')
    return [(f"ObjectCreated:{name}", key, size, etag, reply.get("VersionId", ""))]


def version(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


@pytest.mark.parametrize("key", ["a/b/c", "odd//é ü", "folder/", "x" * 300])
@pytest.mark.parametrize("is_versioned", [False, True])
def test_uploads_and_overwrites(s3, bucket, news, key, is_versioned):
    if is_versioned:
        version(s3, bucket)
    target = {"Bucket": bucket, "Key": key}
    for body in (LARGE, b"small", b"", LARGE):
        reply = s3.put_object(**target, Body=body)
        assert news() == created("Put", key, len(body), reply)
    s3.put_object_tagging(**target, Tagging={"TagSet": [{"Key": "k", "Value": "v"}]})
    reply = s3.copy_object(Bucket=bucket, Key="copy", CopySource=target)
    assert news() == created("Copy", "copy", len(LARGE), reply)
    upload = {**target, "UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=b"12")["ETag"]}]
    assert news() == []
    reply = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})
    assert news() == created("CompleteMultipartUpload", key, 2, reply)
    marker = s3.delete_object(**target).get("VersionId", "")
    assert news() == [(MARKER if is_versioned else DELETE, key, 0, "", marker)]


def test_a_browser_form(s3, bucket, news):
    form = s3.generate_presigned_post(bucket, "form")
    part = '--b\r\nContent-Disposition: form-data; name="{}"{}\r\n\r\n{}\r\n'
    body = "".join(part.format(name, "", value) for name, value in form["fields"].items())
    body += part.format("file", '; filename="f"', "data") + "--b--\r\n"
    headers = {"Content-Type": "multipart/form-data; boundary=b"}
    with urllib.request.urlopen(urllib.request.Request(form["url"], body.encode(), headers)) as r:
        assert news() == created("Post", "form", 4, {"ETag": r.headers["ETag"]})


def test_a_version_that_becomes_current_again_is_no_new_object(s3, bucket, news):
    target = {"Bucket": bucket, "Key": "k"}
    s3.put_object(**target, Body=b"null")
    version(s3, bucket)
    ids = [s3.put_object(**target, Body=b"v")["VersionId"] for _ in range(3)]
    marker = s3.delete_object(**target)["VersionId"]
    assert [event[0] for event in news()] == [PUT] * 4 + [MARKER]
    for deleted in (ids[1], marker, ids[2], "null", ids[0]):
        s3.delete_object(**target, VersionId=deleted)
        assert news() == [(DELETE, "k", 0, "", deleted)]


def test_moves_of_blocked_keys_and_refused_requests_raise_nothing(s3, bucket, news):
    for key in ("a", "a/b"):
        s3.put_object(Bucket=bucket, Key=key)
    assert [event[:2] for event in news()] == [(PUT, "a"), (PUT, "a/b")]
    with pytest.raises(s3.exceptions.ClientError, match="PreconditionFailed"):
        s3.put_object(Bucket=bucket, Key="a", IfNoneMatch="*")
    s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": "a"}, {"Key": "absent"}]})
    assert news() == [(DELETE, "a", 0, "", "")]
    s3.delete_object(Bucket=bucket, Key="a/b")
    assert news() == [(DELETE, "a/b", 0, "", "")]


@pytest.mark.parametrize("name", ["Delete", "DeleteMarkerCreated"])
def test_lifecycle_expiry(served, s3, bucket, news, name, monkeypatch):
    if name != "Delete":
        version(s3, bucket)
    s3.put_object(Bucket=bucket, Key="k")
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": 1}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})
    news()
    monkeypatch.setattr(expiry, "DAY_MS", -DAY_MS)
    served.do(served.gateway.expiry.run_once)
    assert [event[:2] for event in news()] == [(f"LifecycleExpiration:{name}", "k")]
