"""What is not there says so by its name, and is never taken for an operation that is."""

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
"""Operations that go by another name here, or are the same request as another."""
OF_ANOTHER_SERVICE = {"WriteGetObjectResponse"}


def request_for(name: str, bucket: str) -> tuple[str, str]:
    """Give method and target of an operation as the SDK sends it."""
    operation = MODEL.operation_model(name)
    target = operation.http["requestUri"].replace("{Bucket}", bucket).replace("{Key+}", "a")
    for member in operation.input_shape.required_members:
        place = operation.input_shape.members[member].serialization
        if place.get("location") == "querystring":
            target += f"{'&' if '?' in target else '?'}{place['name']}=1"
    return operation.http["method"], target


def test_every_operation_of_the_sdk_is_there_or_says_its_name(served: Served, bucket: str) -> None:
    s3 = served.client()
    s3.put_object(Bucket=bucket, Key="a", Body=b"kept")
    there = {operation.name for operation in served.gateway._table.values()}
    wanted = {name: ANSWERED_AS.get(name, name) for name in MODEL.operation_names}
    wanted = {n: said for n, said in wanted.items() if not {n, said} & (there | OF_ANOTHER_SERVICE)}
    assert len(wanted) > 40
    found = {}
    for name in wanted:
        status, answer = signed(served, *request_for(name, bucket))
        said = re.search(r"<Message>(\w+) is not there", answer.decode())
        found[name] = said[1] if said and status == 501 else status
    assert found == wanted
    assert s3.get_object(Bucket=bucket, Key="a")["Body"].read() == b"kept"


@pytest.mark.parametrize("word", ["invented", "invented=", "x-id=Any&newThing"])
def test_an_operation_of_later_days_changes_nothing(served: Served, bucket: str, word: str) -> None:
    s3 = served.client()
    assert signed(served, "DELETE", f"/{bucket}?{word}")[0] == 501
    s3.put_object(Bucket=bucket, Key="a", Body=b"kept")
    for method in ("PUT", "DELETE"):
        assert signed(served, method, f"/{bucket}/a?{word}")[0] == 501
    assert signed(served, "GET", f"/{bucket}/a?{word}") == (200, b"kept")


@pytest.mark.parametrize(
    "query", ["x-id=PutObject", "x-trace", "session=5", "annotation=a", "1234", "versionId="]
)
def test_parameters_name_no_operation(served: Served, bucket: str, query: str) -> None:
    assert signed(served, "PUT", f"/{bucket}/a?{query}")[0] == 200
    assert signed(served, "GET", f"/{bucket}/a?{query}")[0] == 200
    assert signed(served, "DELETE", f"/{bucket}/a?{query}")[0] == 204


@pytest.mark.parametrize(
    ("wish", "code"),
    [
        ({"WriteOffsetBytes": 4}, "NotImplemented"),
        ({"ObjectLockRetainUntilDate": "2100-01-01"}, "NotImplemented"),
        ({"ChecksumXXHASH64": "AAAAAAAAAAA="}, "InvalidRequest"),
        ({"ChecksumSHA512": base64.b64encode(bytes(64)).decode()}, "BadDigest"),
        ({"ChecksumMD5": base64.b64encode(bytes(16)).decode()}, "BadDigest"),
    ],
)
def test_no_wish_of_a_put_is_passed_over(
    served: Served, bucket: str, wish: dict[str, Any], code: str
) -> None:
    s3, here = served.client(), {"Bucket": bucket, "Key": "a"}
    s3.put_object(**here, Body=b"kept")
    assert code_of(s3.put_object, **here, Body=b"more", **wish) == code
    assert s3.get_object(**here)["Body"].read() == b"kept"


def test_sha512(served: Served, bucket: str) -> None:
    s3, here = served.client(), {"Bucket": bucket, "Key": "a"}
    s3.put_object(**here, Body=b"x", ChecksumAlgorithm="SHA512")
    found = s3.get_object(**here, ChecksumMode="ENABLED")
    assert base64.b64decode(found["ChecksumSHA512"]) == hashlib.sha512(b"x").digest()


def test_parts_give_the_size_that_is_expected(served: Served, bucket: str) -> None:
    s3, here = served.client(), {"Bucket": bucket, "Key": "a"}
    here["UploadId"] = s3.create_multipart_upload(**here)["UploadId"]
    etag = s3.upload_part(**here, PartNumber=1, Body=b"four")["ETag"]
    whole = here | {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": etag}]}}
    assert code_of(s3.complete_multipart_upload, **whole, MpuObjectSize=5) == "InvalidRequest"
    assert keys_of(s3, bucket) == []
    s3.complete_multipart_upload(**whole, MpuObjectSize=4)
    assert keys_of(s3, bucket) == ["a"]


def test_no_second_factor_is_promised(served: Served, bucket: str) -> None:
    put = served.client().put_bucket_versioning
    said = {"Status": "Enabled", "MFADelete": "Enabled"}
    assert code_of(put, Bucket=bucket, VersioningConfiguration=said) == "NotImplemented"
    put(Bucket=bucket, VersioningConfiguration=said | {"MFADelete": "Disabled"})


@pytest.mark.parametrize("size", [0, 5, (2 << 20) + 1])
def test_a_copy_gets_the_checksum_that_is_asked_for(served: Served, bucket: str, size: int) -> None:
    s3, body = served.client(), random.Random(size).randbytes(size)
    s3.put_object(Bucket=bucket, Key="a", Body=body)
    s3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a", ChecksumAlgorithm="SHA256")
    found = s3.get_object(Bucket=bucket, Key="b", ChecksumMode="ENABLED")
    assert found["Body"].read() == body
    assert base64.b64decode(found["ChecksumSHA256"]) == hashlib.sha256(body).digest()
