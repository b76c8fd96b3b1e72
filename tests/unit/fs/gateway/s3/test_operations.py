"""Tests that unimplemented S3 operations are refused by name and never misrouted."""

import base64
import hashlib
import random
import re
from typing import Any

import botocore.session
import pytest

from tests.unit.fs.gateway.s3.served import Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_requests import signed

MODEL = botocore.session.get_session().get_service_model("s3")
ANSWERED_AS = {
    "GetBucketLifecycle": "GetBucketLifecycleConfiguration",
    "GetBucketNotification": "GetBucketNotificationConfiguration",
    "GetObjectLockConfiguration": "GetBucketLockConfiguration",
    "GetPublicAccessBlock": "GetBucketPublicAccessBlock",
    "ListDirectoryBuckets": "ListBuckets",
    "PutBucketLifecycle": "PutBucketLifecycleConfiguration",
    "PutBucketNotification": "PutBucketNotificationConfiguration",
}
"""The S3 gateway's name for each AWS SDK operation that it handles under a different name.

Some of them share another operation's request.
"""
OF_ANOTHER_SERVICE = {"WriteGetObjectResponse"}


def request_for(name: str, bucket: str) -> tuple[str, str]:
    """Return the HTTP method and target that the SDK sends for an operation."""
    operation = MODEL.operation_model(name)
    target = operation.http["requestUri"].replace("{Bucket}", bucket).replace("{Key+}", "a")
    for member in operation.input_shape.required_members:
        serialization = operation.input_shape.members[member].serialization
        if serialization.get("location") == "querystring":
            target += f"{'&' if '?' in target else '?'}{serialization['name']}=1"
    return operation.http["method"], target


def test_every_sdk_operation_is_implemented_or_refused_by_name(served: Served, bucket: str) -> None:
    s3 = served.client()
    s3.put_object(Bucket=bucket, Key="a", Body=b"kept")
    implemented = {operation.name for operation in served.gateway._table.values()}
    wanted = {name: ANSWERED_AS.get(name, name) for name in MODEL.operation_names}
    wanted = {
        n: reported
        for n, reported in wanted.items()
        if not {n, reported} & (implemented | OF_ANOTHER_SERVICE)
    }
    assert len(wanted) > 40
    refused = {}
    for name in wanted:
        status, answer = signed(served, *request_for(name, bucket))
        reported = re.search(r"<Message>(\w+) is not implemented", answer.decode())
        refused[name] = reported[1] if reported and status == 501 else status
    assert refused == wanted
    assert s3.get_object(Bucket=bucket, Key="a")["Body"].read() == b"kept"


@pytest.mark.parametrize("word", ["invented", "invented=", "x-id=Any&newThing"])
def test_an_unknown_subresource_changes_nothing(served: Served, bucket: str, word: str) -> None:
    s3 = served.client()
    assert signed(served, "DELETE", f"/{bucket}?{word}")[0] == 501
    s3.put_object(Bucket=bucket, Key="a", Body=b"kept")
    for method in ("PUT", "DELETE"):
        assert signed(served, method, f"/{bucket}/a?{word}")[0] == 501
    assert signed(served, "GET", f"/{bucket}/a?{word}") == (200, b"kept")


@pytest.mark.parametrize(
    "query", ["x-id=PutObject", "x-trace", "session=5", "annotation=a", "1234", "versionId="]
)
def test_ordinary_parameters_select_no_operation(served: Served, bucket: str, query: str) -> None:
    assert signed(served, "PUT", f"/{bucket}/a?{query}")[0] == 200
    assert signed(served, "GET", f"/{bucket}/a?{query}")[0] == 200
    assert signed(served, "DELETE", f"/{bucket}/a?{query}")[0] == 204


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"WriteOffsetBytes": 4}, "NotImplemented"),
        ({"ObjectLockRetainUntilDate": "2100-01-01"}, "InvalidRequest"),
        ({"ChecksumXXHASH64": "AAAAAAAAAAA="}, "InvalidRequest"),
        ({"ChecksumSHA512": base64.b64encode(bytes(64)).decode()}, "BadDigest"),
        ({"ChecksumMD5": base64.b64encode(bytes(16)).decode()}, "BadDigest"),
    ],
)
def test_no_put_option_is_ignored(
    served: Served, bucket: str, options: dict[str, Any], code: str
) -> None:
    s3, target = served.client(), {"Bucket": bucket, "Key": "a"}
    s3.put_object(**target, Body=b"kept")
    assert code_of(s3.put_object, **target, Body=b"more", **options) == code
    assert s3.get_object(**target)["Body"].read() == b"kept"


def test_sha512(served: Served, bucket: str) -> None:
    s3, target = served.client(), {"Bucket": bucket, "Key": "a"}
    s3.put_object(**target, Body=b"x", ChecksumAlgorithm="SHA512")
    response = s3.get_object(**target, ChecksumMode="ENABLED")
    assert base64.b64decode(response["ChecksumSHA512"]) == hashlib.sha512(b"x").digest()


def test_the_expected_multipart_object_size_is_checked(served: Served, bucket: str) -> None:
    s3, target = served.client(), {"Bucket": bucket, "Key": "a"}
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    etag = s3.upload_part(**target, PartNumber=1, Body=b"four")["ETag"]
    whole = target | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}
    assert code_of(s3.complete_multipart_upload, **whole, MpuObjectSize=5) == "InvalidRequest"
    assert keys_of(s3, bucket) == []
    s3.complete_multipart_upload(**whole, MpuObjectSize=4)
    assert keys_of(s3, bucket) == ["a"]


def test_mfa_delete_is_refused(served: Served, bucket: str) -> None:
    put = served.client().put_bucket_versioning
    configuration = {"Status": "Enabled", "MFADelete": "Enabled"}
    assert code_of(put, Bucket=bucket, VersioningConfiguration=configuration) == "NotImplemented"
    put(Bucket=bucket, VersioningConfiguration=configuration | {"MFADelete": "Disabled"})


@pytest.mark.parametrize("size", [0, 5, (2 << 20) + 1])
def test_a_copy_gets_the_requested_checksum(served: Served, bucket: str, size: int) -> None:
    s3, body = served.client(), random.Random(size).randbytes(size)
    s3.put_object(Bucket=bucket, Key="a", Body=body)
    s3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a", ChecksumAlgorithm="SHA256")
    response = s3.get_object(Bucket=bucket, Key="b", ChecksumMode="ENABLED")
    assert response["Body"].read() == body
    assert base64.b64decode(response["ChecksumSHA256"]) == hashlib.sha256(body).digest()
