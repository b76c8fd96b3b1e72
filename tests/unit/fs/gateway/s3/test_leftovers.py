"""Tests that failed S3 requests leave nothing, and crash leftovers block no deletion."""

from __future__ import annotations

import errno
import os
import stat
from typing import Any
from unittest import mock

import pytest

from cfs.core.api.annex import UPLOADS
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects.metadata import FOLDER
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES
from tests.unit.fs.gateway.s3.served import Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import before
from tests.unit.fs.gateway.s3.test_requests import signed

SIZES = pytest.mark.parametrize("size", [1, SMALL_BYTES + 1])
KEYS = pytest.mark.parametrize("key", ["d/e/a", "d//a"])
UNFINISHED = b".s3~0123456789abcdef"


def names_in(served: Served, path: str) -> list[bytes]:
    """List a directory as a mount does."""

    async def list_names() -> list[bytes]:
        ino = (await served.files.walk(path)).ino
        return sorted([entry.name async for page in served.files.pages(ino) for entry in page])

    return served.do(list_names)


def leave(served: Served, path: str, directories: list[bytes], file: bytes = b"") -> None:
    """Create the directories and temporary file that a gateway crash during a PUT leaves."""

    async def make() -> None:
        files = served.world.clients["gateway"]
        parent = (await files.walk(path)).ino
        for name in directories:
            parent = (await files.mkdir(parent, name, 0o755)).ino
            await files.setxattr(parent, FOLDER, b"1")
        if file:
            await files.mknod(parent, file, stat.S_IFREG | 0o644)

    served.do(make)


@KEYS
@SIZES
@pytest.mark.usefixtures("both_uploads")
@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"Content-MD5": "1B2M2Y8AsgTpgAmY7PhCfg=="}, b"BadDigest"),
        ({"x-amz-checksum-crc32": "AAAAAA=="}, b"BadDigest"),
        ({"x-amz-content-sha256": "0" * 64}, b"XAmzContentSHA256Mismatch"),
        ({"Content-Length": "+8"}, b"IncompleteBody"),
    ],
)
def test_a_body_that_fails_verification_leaves_nothing(
    served, bucket, headers, code, size, key
) -> None:
    if "Content-Length" in headers:
        headers = {"Content-Length": str(size + int(headers["Content-Length"]))}
    status, answer = signed(served, "PUT", f"/{bucket}/{key}", os.urandom(size), **headers)
    assert (status, code in answer) == (400, True), answer
    assert names_in(served, f"/{bucket}") == []


@pytest.mark.parametrize(
    ("headers", "code"),
    [
        ({"Content-MD5": "no"}, b"InvalidDigest"),
        ({"x-amz-meta-long": "x" * 9000}, b"MetadataTooLarge"),
        ({"x-amz-meta-longer": "x" * 40_000}, b"RequestHeaderSectionTooLarge"),
        ({"x-amz-acl": "public-read"}, b"AccessControlListNotSupported"),
    ],
)
def test_refused_headers_leave_nothing(served, bucket, headers, code) -> None:
    status, answer = signed(served, "PUT", f"/{bucket}/d/a", b"x", **headers)
    assert (status, code in answer) == (400, True), answer
    assert names_in(served, f"/{bucket}") == []


@KEYS
@SIZES
def test_a_condition_that_fails_leaves_nothing(s3, served, bucket, size, key) -> None:
    s3.put_object(Bucket=bucket, Key="source", Body=bytes(size))
    copy = {"Bucket": bucket, "Key": key, "CopySource": f"{bucket}/source", "IfMatch": "other"}
    assert code_of(s3.copy_object, **copy) == "NoSuchKey"
    assert names_in(served, f"/{bucket}") == [b"source"]


@KEYS
@SIZES
@pytest.mark.usefixtures("both_uploads")
def test_a_failed_create_or_link_leaves_nothing(s3, served, bucket, size, key) -> None:
    full = mock.AsyncMock(side_effect=FsError(errno.EDQUOT))
    files = served.gateway.expiry._files
    with (
        mock.patch.multiple(files, link=full, create_file=full),
        mock.patch.object(files.whole_files, "store", full),
    ):
        assert code_of(s3.put_object, Bucket=bucket, Key=key, Body=bytes(size)) == "QuotaExceeded"
    assert names_in(served, f"/{bucket}") == []


@pytest.mark.parametrize("step", ["received", "fsync"])
def test_directories_for_a_large_object_are_created_after_its_body(
    s3, served, bucket, request, step
) -> None:
    if step == "fsync":
        request.getfixturevalue("unnamed")
    seen: list[Any] = []
    with before(served, step, lambda: seen.append(names_in(served, f"/{bucket}"))):
        s3.put_object(Bucket=bucket, Key="d/e/a", Body=bytes(SMALL_BYTES + 1))
    assert (seen, keys_of(s3, bucket)) == ([[]], ["d/e/a"])


def test_a_directory_with_a_key_of_its_own_outlasts_its_objects(s3, served, bucket) -> None:
    for key in ("d/", "d/e/a"):
        s3.put_object(Bucket=bucket, Key=key)
    for key in ("d/e/a", "d/none/"):
        s3.delete_object(Bucket=bucket, Key=key)
    assert names_in(served, f"/{bucket}/d") == []
    s3.delete_object(Bucket=bucket, Key="d/")
    assert names_in(served, f"/{bucket}") == []


def test_a_leftover_directory_is_deleted_through_its_prefix(s3, served, bucket) -> None:
    leave(served, f"/{bucket}", [b"d", b"e"])
    s3.delete_object(Bucket=bucket, Key="d/e/")
    assert names_in(served, f"/{bucket}") == []


def test_only_objects_prevent_bucket_deletion(s3, served, bucket) -> None:
    leave(served, f"/{bucket}", [b"d", b"e"], UNFINISHED)
    leave(served, f"/{bucket}", [b"f"])
    s3.create_multipart_upload(Bucket=bucket, Key="parts")
    s3.put_object(Bucket=bucket, Key="g/h/a")
    assert code_of(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
    assert names_in(served, f"/{bucket}") == [b"d", b"f", b"g"]
    s3.delete_object(Bucket=bucket, Key="g/h/a")
    s3.delete_bucket(Bucket=bucket)
    assert bucket.encode() not in names_in(served, "/")


def test_a_user_created_directory_prevents_bucket_deletion(s3, served, bucket) -> None:
    served.do(served.files.mkdir, served.do(served.files.walk, f"/{bucket}").ino, b"mine", 0o755)
    s3.delete_object(Bucket=bucket, Key="mine/none/")
    assert code_of(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"


def test_an_incomplete_part_does_not_prevent_an_abort(s3, served, bucket) -> None:
    upload = s3.create_multipart_upload(Bucket=bucket, Key="a")["UploadId"]
    directory = served.hidden(bucket, UPLOADS, upload.encode())
    served.do(served.world.clients["gateway"].mknod, directory, UNFINISHED, stat.S_IFREG | 0o644)
    s3.abort_multipart_upload(Bucket=bucket, Key="a", UploadId=upload)
    assert names_in(served, f"/{bucket}") == []
