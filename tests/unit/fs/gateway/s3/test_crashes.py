"""Crashes the S3 gateway before each step of a request; only that request may fail.

Until the client retries, the bucket holds the complete objects from either before or after the
request. The retry produces those from after. Deleting them leaves no prefix, and the bucket can be
deleted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any, NamedTuple
from unittest import mock

import pytest
from botocore.exceptions import ClientError

from cfs.core.api import meta
from cfs.core.errors import Unavailable
from cfs.fs.client import whole_files
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES
from tests.unit.fs.gateway.s3.conftest import NUMBERS
from tests.unit.fs.gateway.s3.served import BOTH_LAYOUTS, Served
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import owner_of
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

pytestmark = BOTH_LAYOUTS
STEPS = ("mkdir", "store", "create_file", "setxattr", "link", "rename", "unlink", "rmdir")
STEPS_MAX = 40
HOUR_NS = 3600 * 10**9
LONG = bytes(SMALL_BYTES + 1)

Request = Callable[[], object]


class Scenario(NamedTuple):
    """An S3 request with the object's data before and after it; None means no object."""

    request: Request
    before: bytes | None
    after: bytes | None


def put(s3: Any, target: dict[str, str]) -> Scenario:
    return Scenario(lambda: s3.put_object(**target, Body=b"new"), None, b"new")


def put_long(s3: Any, target: dict[str, str]) -> Scenario:
    return Scenario(lambda: s3.put_object(**target, Body=LONG), None, LONG)


def replace(s3: Any, target: dict[str, str]) -> Scenario:
    s3.put_object(**target, Body=b"old")
    return put(s3, target)._replace(before=b"old")


def replace_long(s3: Any, target: dict[str, str]) -> Scenario:
    s3.put_object(**target, Body=b"old")
    return put_long(s3, target)._replace(before=b"old")


def unnamed(story: Callable[..., Scenario]) -> Callable[..., Scenario]:
    """Make a story's long body, or its parts, go through an unnamed file."""

    def changed(s3: Any, target: dict[str, str]) -> Scenario:
        scenario = story(s3, target)
        without_memory = mock.patch.multiple(whole_files, FILE_BYTES_MAX=0, JOINED_BYTES_MAX=0)
        return scenario._replace(request=without_memory(scenario.request))

    changed.__name__ = f"{story.__name__}_unnamed"
    return changed


def remove(s3: Any, target: dict[str, str]) -> Scenario:
    s3.put_object(**target, Body=b"old")
    return Scenario(lambda: s3.delete_object(**target), b"old", None)


def replace_versioned(s3: Any, target: dict[str, str]) -> Scenario:
    set_versioning(s3, target["Bucket"])
    return replace(s3, target)


def remove_versioned(s3: Any, target: dict[str, str]) -> Scenario:
    set_versioning(s3, target["Bucket"])
    return remove(s3, target)


def remove_newest(s3: Any, target: dict[str, str]) -> Scenario:
    set_versioning(s3, target["Bucket"])
    newest = [s3.put_object(**target, Body=body)["VersionId"] for body in (b"1", b"2")][-1]
    return Scenario(lambda: s3.delete_object(**target, VersionId=newest), b"2", b"1")


def remove_marker(s3: Any, target: dict[str, str]) -> Scenario:
    marker = remove_versioned(s3, target).request()["VersionId"]
    return Scenario(lambda: s3.delete_object(**target, VersionId=marker), None, b"old")


def complete(s3: Any, target: dict[str, str]) -> Scenario:
    upload_args = {**target, "UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    etag = s3.upload_part(**upload_args, PartNumber=1, Body=b"new")["ETag"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}

    def request() -> None:
        s3.complete_multipart_upload(**upload_args, MultipartUpload=parts)
        assert code_of(s3.list_parts, **upload_args) == "NoSuchUpload"

    return Scenario(request, None, b"new")


def upload(s3: Any, target: dict[str, str]) -> Scenario:
    return Scenario(lambda: complete(s3, target).request(), None, b"new")


def abort(s3: Any, target: dict[str, str]) -> Scenario:
    upload_args = {**target, "UploadId": s3.create_multipart_upload(**target)["UploadId"]}
    s3.upload_part(**upload_args, PartNumber=1, Body=b"new")

    def request() -> None:
        with suppress(s3.exceptions.NoSuchUpload):
            s3.abort_multipart_upload(**upload_args)

    return Scenario(request, None, None)


def copy(s3: Any, target: dict[str, str]) -> Scenario:
    source = {"Bucket": f"{target['Bucket']}-source", "Key": "a"}
    s3.create_bucket(Bucket=source["Bucket"])
    s3.put_object(**source, Body=b"new")
    return Scenario(lambda: s3.copy_object(**target, CopySource=source), None, b"new")


@contextmanager
def crashing(served: Served, steps: int) -> Iterator[list[str]]:
    """Simulate an S3 gateway crash by failing its file system changes after the first `steps`.

    Yield the attempted steps.
    """
    tried = []

    def failing_step(name: str) -> Any:
        files = owner_of(served, name)
        plain = getattr(files, name)

        async def step(*arguments: Any, **more: Any) -> Any:
            tried.append(name)
            if len(tried) > steps:
                raise Unavailable("the gateway has died")
            return await plain(*arguments, **more)

        return mock.patch.object(files, name, step)

    with ExitStack() as patches, suppress(ClientError):
        for name in STEPS:
            patches.enter_context(failing_step(name))
        yield tried


def objects_of(s3: Any, bucket: str) -> dict[str, bytes]:
    return {k: s3.get_object(Bucket=bucket, Key=k)["Body"].read() for k in keys_of(s3, bucket)}


def empty_later(s3: Any, served: Served, bucket: str) -> None:
    """Delete all object versions in a bucket, with the S3 gateway's clock set an hour ahead."""
    later = mock.Mock(time_ns=lambda: time.time_ns() + HOUR_NS)
    with mock.patch.object(served.gateway.expiry._tree, "_clock", later):
        for key, version, *_ in versions_of(s3, bucket):
            s3.delete_object(Bucket=bucket, Key=key, VersionId=version)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["d/e/a", pytest.param("d//a", marks=pytest.mark.acceptance)])
@pytest.mark.parametrize(
    "story",
    [
        put,
        put_long,
        replace,
        replace_long,
        unnamed(put_long),
        unnamed(replace_long),
        remove,
        replace_versioned,
        remove_versioned,
        remove_newest,
        remove_marker,
        upload,
        complete,
        unnamed(complete),
        abort,
        copy,
    ],
)
def test_a_crash_at_any_step_fails_only_one_request(s3, served, story, key) -> None:
    def only(body: bytes | None) -> dict[str, bytes]:
        return {} if body is None else {key: body}

    for steps in range(STEPS_MAX):
        bucket = f"bucket-{next(NUMBERS)}"
        s3.create_bucket(Bucket=bucket)
        request, before, after = story(s3, {"Bucket": bucket, "Key": key})
        with crashing(served, steps) as tried:
            request()
        assert objects_of(s3, bucket) in (only(before), only(after)), tried[: steps + 1]
        request()
        assert objects_of(s3, bucket) == only(after), tried[: steps + 1]
        empty_later(s3, served, bucket)
        left = s3.list_objects_v2(Bucket=bucket, Delimiter="/")
        assert not left["KeyCount"], tried[: steps + 1]
        s3.delete_bucket(Bucket=bucket)
        if len(tried) <= steps:
            assert steps
            return
    pytest.fail(f"more than {STEPS_MAX} steps")


@pytest.mark.parametrize(
    ("step", "send"),
    [
        ("unlink", lambda s3, target: s3.delete_object(**target)),
        ("setxattr", lambda s3, target: s3.put_object_tagging(**target, Tagging={"TagSet": []})),
        ("mkdir", lambda s3, target: s3.create_multipart_upload(**target)),
    ],
)
def test_a_lost_change_is_not_reported_as_success(s3, served, bucket, step, send) -> None:
    files, target = served.gateway.expiry._files, {"Bucket": bucket, "Key": "a"}
    plain, client = getattr(files, step), files.client
    for _ in range(3):  # until the directory is delegated
        s3.put_object(**target)
    s3.create_multipart_upload(**target)

    async def behind_a_failure(*arguments: Any, **more: Any) -> Any:
        """Queue a metadata operation that will fail, then run the intercepted call.

        Fail like a queued operation whose session expires.
        """
        failing = meta.RemoveXattr(ino=1 << 40, name=b"user.none")
        client.queue.put(client.session.trusted_lane(0), failing, ())
        return await plain(*arguments, **more)

    with mock.patch.object(files, step, behind_a_failure):
        assert code_of(lambda: send(s3, target)) == "ServiceUnavailable"
