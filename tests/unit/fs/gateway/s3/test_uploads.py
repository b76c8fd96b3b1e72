"""Tests that multipart uploads complete atomically, in order and once, leaving no parts."""

import base64
import hashlib
import random
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import trio
from boto3.s3.transfer import TransferConfig
from botocore.exceptions import ClientError
from urllib3 import HTTPResponse

from cfs.core.meta import commands
from cfs.fs.gateway.s3.objects import uploads
from cfs.fs.gateway.s3.protocol import checksum_join, digests, responses
from tests.unit.fs.gateway.s3.served import BOTH_LAYOUTS, Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import before

pytestmark = [BOTH_LAYOUTS, pytest.mark.usefixtures("served")]
MIB = 1 << 20
BODIES = [b"a" * 5 * MIB, b"b" * (5 * MIB + 1), b"c" * 100]


def begin(s3, bucket, key="whole", **more):
    upload = s3.create_multipart_upload(Bucket=bucket, Key=key, **more)["UploadId"]
    return {"Bucket": bucket, "Key": key, "UploadId": upload}


def send(s3, upload, bodies=BODIES, **more):
    parts = []
    for number, body in enumerate(bodies, 1):
        sent = s3.upload_part(**upload, PartNumber=number, Body=body, **more)
        parts.append({"PartNumber": number, "ETag": sent["ETag"]})
    return parts


def complete(s3, upload, parts, **more):
    return s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **more)


@pytest.mark.usefixtures("unnamed")
def test_a_slow_completion_keeps_the_connection_alive(
    served: Served, bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    s3 = served.client()
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    first, second = begin(s3, bucket), begin(s3, bucket)
    parts = send(s3, first, [b"one"]), send(s3, second, [b"two"])
    copy_span, stream, received = uploads.copy_span, HTTPResponse.stream, []

    async def slowly(*arguments):
        """Copy only after the client has received three keep-alive spaces."""
        with trio.fail_after(60):
            while received.count(b" ") < 3:  # noqa: ASYNC110 - another thread receives
                await trio.sleep(0.01)
        await copy_span(*arguments)

    def watched(*arguments, **options):
        for chunk in stream(*arguments, **options):
            received.append(chunk)
            yield chunk

    monkeypatch.setattr(HTTPResponse, "stream", watched)
    monkeypatch.setattr(uploads, "copy_span", slowly)
    monkeypatch.setattr(uploads, "QUICK_PARTS_MAX", 0)
    monkeypatch.setattr(responses, "KEEPALIVE_S", 0.05)
    done = complete(s3, first, parts[0])
    received.clear()
    with pytest.raises(ClientError, match="PreconditionFailed"):
        complete(s3, second, parts[1], IfNoneMatch="*")
    got = s3.get_object(Bucket=bucket, Key="whole")
    assert (got["Body"].read(), got["ETag"]) == (b"one", done["ETag"])
    assert got["VersionId"] == done["VersionId"]


def test_parts_become_one_object(s3, served, bucket):
    upload = begin(s3, bucket, "d/whole", Metadata={"m": "1"}, ContentType="text/x")
    parts = send(s3, upload)
    assert keys_of(s3, bucket) == []
    assert [u["Key"] for u in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["d/whole"]
    listed = s3.list_parts(**upload)["Parts"]
    assert [(p["PartNumber"], p["Size"]) for p in listed] == [
        (number, len(body)) for number, body in enumerate(BODIES, 1)
    ]
    done = complete(s3, upload, parts)
    etags = b"".join(hashlib.md5(body).digest() for body in BODIES)
    assert done["ETag"] == f'"{hashlib.md5(etags).hexdigest()}-3"'
    got = s3.get_object(Bucket=bucket, Key="d/whole")
    assert got["Body"].read() == b"".join(BODIES)
    assert (got["ETag"], got["Metadata"], got["ContentType"]) == (
        done["ETag"],
        {"m": "1"},
        "text/x",
    )
    second = s3.get_object(Bucket=bucket, Key="d/whole", PartNumber=2)
    assert (second["PartsCount"], second["Body"].read()) == (3, BODIES[1])
    assert complete(s3, upload, parts)["ETag"] == done["ETag"]  # a retry after a lost response
    names = served.do(served.files.list_directory, f"/{bucket}")
    assert [entry.name for entry in names] == [b"d"]


def test_invalid_part_lists_are_refused(s3, bucket):
    upload = begin(s3, bucket)
    first, second, third = parts = send(s3, upload)
    for wanted, code in (
        ([second, first], "InvalidPartOrder"),
        ([first, {"PartNumber": 9, "ETag": '"x"'}], "InvalidPart"),
        ([{**first, "ETag": third["ETag"]}], "InvalidPart"),
        ([first, third, {**second, "PartNumber": 4}], "InvalidPart"),
    ):
        assert code_of(complete, s3=s3, upload=upload, parts=wanted) == code
    small = begin(s3, bucket, "small")
    few = send(s3, small, [b"1", b"2"])
    assert code_of(complete, s3=s3, upload=small, parts=few) == "EntityTooSmall"
    s3.abort_multipart_upload(**small)
    assert code_of(s3.abort_multipart_upload, **small) == "NoSuchUpload"
    send(s3, upload, [b"new" * 2 * MIB])
    assert code_of(complete, s3=s3, upload=upload, parts=parts) == "InvalidPart"
    complete(s3, upload, [parts[1]])
    assert s3.get_object(Bucket=bucket, Key="whole")["Body"].read() == BODIES[1]


def test_checksums_of_parts_are_joined(s3, bucket):
    upload = begin(s3, bucket, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT")
    parts = send(s3, upload, ChecksumAlgorithm="CRC32")
    whole = base64.b64encode(zlib.crc32(b"".join(BODIES)).to_bytes(4, "big")).decode()
    assert (
        code_of(
            complete,
            s3=s3,
            upload=upload,
            parts=parts,
            ChecksumCRC32="AAAAAA==",
            ChecksumType="FULL_OBJECT",
        )
        == "BadDigest"
    )
    done = complete(s3, upload, parts, ChecksumCRC32=whole, ChecksumType="FULL_OBJECT")
    assert done["ChecksumCRC32"] == whole


def test_each_part_of_an_object_has_its_checksum(s3, bucket) -> None:
    upload = begin(s3, bucket, ChecksumAlgorithm="SHA256")
    complete(s3, upload, send(s3, upload, ChecksumAlgorithm="SHA256"))
    sums = [base64.b64encode(hashlib.sha256(body).digest()).decode() for body in BODIES]
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/whole")
    for target in ({"Bucket": bucket, "Key": key} for key in ("whole", "copy")):
        parts = s3.get_object_attributes(**target, ObjectAttributes=["ObjectParts"])["ObjectParts"]
        assert [part["ChecksumSHA256"] for part in parts["Parts"]] == sums
        second = s3.get_object(**target, PartNumber=2, ChecksumMode="ENABLED")
        assert (second["ChecksumSHA256"], second["Body"].read()) == (sums[1], BODIES[1])
        some = s3.head_object(**target, Range="bytes=0-9", ChecksumMode="ENABLED")
        assert "ChecksumSHA256" not in some


@pytest.mark.parametrize("name", sorted(checksum_join.JOINED))
def test_the_combined_crc_equals_the_crc_of_the_whole(name):
    def of(data):
        digest = digests.make(name)
        digest.update(data)
        return digest.digest()

    parts = [bytes([7 * length % 251]) * length for length in (5, 0, 1, 99_999)]
    assert checksum_join.joined(name, [(of(p), len(p)) for p in parts]) == of(b"".join(parts))


def test_parts_copied_from_objects(s3, bucket):
    s3.put_object(Bucket=bucket, Key="source", Body=b"".join(BODIES))
    upload = begin(s3, bucket)
    source = {"Bucket": bucket, "Key": "source"}
    parts = []
    for number, span in enumerate(("bytes=0-5242879", "bytes=3-12"), 1):
        sent = s3.upload_part_copy(
            **upload, PartNumber=number, CopySource=source, CopySourceRange=span
        )
        parts.append({"PartNumber": number, "ETag": sent["CopyPartResult"]["ETag"]})
    for wrong in ("0-2", "bytes=0", "bytes=4-2", "bytes=0-", "bytes=0-2,3-5", "bytes=0-99999999"):
        code = code_of(
            s3.upload_part_copy, **upload, PartNumber=3, CopySource=source, CopySourceRange=wrong
        )
        assert code == ("InvalidRange" if wrong.endswith("9") else "InvalidArgument"), wrong
    complete(s3, upload, parts)
    assert s3.get_object(Bucket=bucket, Key="whole")["Body"].read() == BODIES[0] + b"a" * 10
    attributes = s3.get_object_attributes(
        Bucket=bucket, Key="whole", ObjectAttributes=["ObjectParts"], PartNumberMarker=1, MaxParts=9
    )["ObjectParts"]
    assert (attributes["TotalPartsCount"], attributes["IsTruncated"]) == (2, False)
    assert attributes["Parts"] == [{"PartNumber": 2, "Size": 10}]


def test_the_sdk_sends_a_large_file_in_parts(s3, bucket, tmp_path):
    body = bytes(range(256)) * (80 << 10)
    (tmp_path / "file").write_bytes(body)
    config = TransferConfig(multipart_threshold=5 * MIB, multipart_chunksize=6 * MIB)
    s3.upload_file(str(tmp_path / "file"), bucket, "large", Config=config)
    s3.download_file(bucket, "large", str(tmp_path / "back"), Config=config)
    assert (tmp_path / "back").read_bytes() == body


def test_incomplete_uploads_do_not_prevent_bucket_deletion(s3):
    s3.create_bucket(Bucket="left-over")
    uploads = [begin(s3, "left-over", key) for key in ("a", "b/c")]
    send(s3, uploads[0])
    s3.put_object(Bucket="left-over", Key="d", Body=b"")
    assert code_of(s3.delete_bucket, Bucket="left-over") == "BucketNotEmpty"
    assert len(s3.list_multipart_uploads(Bucket="left-over")["Uploads"]) == 2
    s3.delete_object(Bucket="left-over", Key="d")
    s3.delete_bucket(Bucket="left-over")
    assert code_of(s3.head_bucket, Bucket="left-over") == "404"


@pytest.mark.parametrize("size", [1, 2, 3])
def test_upload_listings_with_pages_and_a_delimiter(s3, bucket, size):
    for key in ("a/1", "a/2", "b", "c/1", "d"):
        begin(s3, bucket, key)
    pages = s3.get_paginator("list_multipart_uploads").paginate(
        Bucket=bucket, Delimiter="/", PaginationConfig={"PageSize": size}
    )
    listed = []
    for page in pages:
        listed += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
        listed += [entry["Key"] for entry in page.get("Uploads", [])]
    assert sorted(listed) == ["a/", "b", "c/", "d"]


@pytest.mark.slow
def test_only_the_upload_that_made_an_object_counts_as_completed(s3, bucket):
    done, aborted, empty = (begin(s3, bucket) for _ in range(3))
    parts = send(s3, done, [b"same"])
    send(s3, aborted, [b"same"])
    etag = complete(s3, done, parts)["ETag"]
    s3.abort_multipart_upload(**aborted)
    assert code_of(complete, s3=s3, upload=aborted, parts=parts) == "NoSuchUpload"
    assert code_of(complete, s3=s3, upload=empty, parts=parts) == "InvalidPart"
    s3.list_parts(**empty)
    assert complete(s3, done, parts)["ETag"] == etag


def test_an_upload_completed_twice_at_once_is_complete(s3, served, bucket):
    for _ in range(5):
        upload = begin(s3, bucket)
        parts = send(s3, upload, BODIES[:1] * 3)
        clients = [served.client() for _ in range(3)]
        with ThreadPoolExecutor(3) as pool:
            done = list(pool.map(complete, clients, [upload] * 3, [parts] * 3))
        assert len({entry["ETag"] for entry in done}) == 1


def test_the_list_of_10000_parts_with_the_longest_checksums_is_not_too_large(s3, bucket):
    """It must fit into `DOCUMENT_BYTES_MAX` of `protocol.request`, which refuses a larger list."""
    upload = begin(s3, bucket)
    for digits, code in ((32, "InvalidPart"), (320, "EntityTooLarge")):
        part = {"ETag": f'"{"0" * digits}"', "ChecksumSHA512": "A" * 86 + "=="}
        parts = [{"PartNumber": number, **part} for number in range(1, 10_001)]
        with pytest.raises(ClientError, match=code):
            complete(s3, upload, parts)


@pytest.mark.usefixtures("both_uploads")
@pytest.mark.parametrize("last", [0, 7, 100_000])
def test_parts_of_any_kind_are_joined(s3, bucket, last):
    bodies = [random.Random(last).randbytes(size) for size in (5 * MIB + 1, 5 * MIB, last)]
    upload = begin(s3, bucket)
    etag = complete(s3, upload, send(s3, upload, bodies))["ETag"]
    got = s3.get_object(Bucket=bucket, Key="whole")
    assert (got["ETag"], got["Body"].read()) == (etag, b"".join(bodies))


def test_parts_that_the_collector_is_examining_are_copied_instead(s3, served, bucket):
    body, upload = random.Random(1).randbytes(200_000), begin(s3, bucket)
    parts, data = send(s3, upload, [body]), served.world.data
    segment = data.session.to_bytes(8, "big") + data.count.to_bytes(8, "big")
    batch = commands.Batch(1, (commands.Condemn(round=1, segments=(segment,)),))
    served.do(served.world.groups[1].propose, commands.encode_batch(batch))
    sent = data.sent_bytes()
    complete(s3, upload, parts)
    assert data.sent_bytes() > sent
    assert s3.get_object(Bucket=bucket, Key="whole")["Body"].read() == body


def test_a_part_that_is_replaced_during_the_completion_is_never_mixed_up(s3, served, bucket):
    upload = begin(s3, bucket)
    parts = send(s3, upload, [b"old" * 50_000])
    with (
        before(served, "join|create_unnamed", lambda: send(s3, upload, [b"new" * 50_000])),
        suppress(ClientError),
    ):
        complete(s3, upload, parts)
    for listed in s3.list_objects_v2(Bucket=bucket).get("Contents", ()):
        assert s3.get_object(Bucket=bucket, Key=listed["Key"])["Body"].read() == b"old" * 50_000
