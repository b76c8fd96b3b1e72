"""A gateway dies before each step of a request in turn: that costs this request and no more.

Until the client asks again there are the objects of before or of after, each whole. Asking again
gives those of after. When they are removed no prefix is left, and the bucket can go.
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
from cfs.fs.gate.s3.writing import SMALL_BYTES
from tests.unit.fs.gate.s3.conftest import NUMBERS
from tests.unit.fs.gate.s3.served import BOTH_LAYOUTS, Served
from tests.unit.fs.gate.s3.test_objects import code_of, keys_of
from tests.unit.fs.gate.s3.test_versions import keep, versions_of

pytestmark = BOTH_LAYOUTS
STEPS = ("mkdir", "create_file", "setxattr", "link", "rename", "unlink", "rmdir")
STEPS_MAX = 40
HOUR_NS = 3600 * 10**9
LONG = bytes(SMALL_BYTES + 1)

Request = Callable[[], object]


class Story(NamedTuple):
    """A request, and the bytes of the object before and after it; None: there is no object."""

    request: Request
    before: bytes | None
    after: bytes | None


def put(s3: Any, here: dict[str, str]) -> Story:
    return Story(lambda: s3.put_object(**here, Body=b"new"), None, b"new")


def put_long(s3: Any, here: dict[str, str]) -> Story:
    return Story(lambda: s3.put_object(**here, Body=LONG), None, LONG)


def replace(s3: Any, here: dict[str, str]) -> Story:
    s3.put_object(**here, Body=b"old")
    return put(s3, here)._replace(before=b"old")


def replace_long(s3: Any, here: dict[str, str]) -> Story:
    s3.put_object(**here, Body=b"old")
    return put_long(s3, here)._replace(before=b"old")


def remove(s3: Any, here: dict[str, str]) -> Story:
    s3.put_object(**here, Body=b"old")
    return Story(lambda: s3.delete_object(**here), b"old", None)


def replace_kept(s3: Any, here: dict[str, str]) -> Story:
    keep(s3, here["Bucket"])
    return replace(s3, here)


def remove_kept(s3: Any, here: dict[str, str]) -> Story:
    keep(s3, here["Bucket"])
    return remove(s3, here)


def remove_newest(s3: Any, here: dict[str, str]) -> Story:
    keep(s3, here["Bucket"])
    newest = [s3.put_object(**here, Body=body)["VersionId"] for body in (b"1", b"2")][-1]
    return Story(lambda: s3.delete_object(**here, VersionId=newest), b"2", b"1")


def remove_marker(s3: Any, here: dict[str, str]) -> Story:
    marker = remove_kept(s3, here).request()["VersionId"]
    return Story(lambda: s3.delete_object(**here, VersionId=marker), None, b"old")


def complete(s3: Any, here: dict[str, str]) -> Story:
    mine = {**here, "UploadId": s3.create_multipart_upload(**here)["UploadId"]}
    etag = s3.upload_part(**mine, PartNumber=1, Body=b"new")["ETag"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}

    def request() -> None:
        s3.complete_multipart_upload(**mine, MultipartUpload=parts)
        assert code_of(s3.list_parts, **mine) == "NoSuchUpload"

    return Story(request, None, b"new")


def upload(s3: Any, here: dict[str, str]) -> Story:
    return Story(lambda: complete(s3, here).request(), None, b"new")


def abort(s3: Any, here: dict[str, str]) -> Story:
    mine = {**here, "UploadId": s3.create_multipart_upload(**here)["UploadId"]}
    s3.upload_part(**mine, PartNumber=1, Body=b"new")

    def request() -> None:
        with suppress(s3.exceptions.NoSuchUpload):
            s3.abort_multipart_upload(**mine)

    return Story(request, None, None)


def copy(s3: Any, here: dict[str, str]) -> Story:
    source = {"Bucket": f"{here['Bucket']}-source", "Key": "a"}
    s3.create_bucket(Bucket=source["Bucket"])
    s3.put_object(**source, Body=b"new")
    return Story(lambda: s3.copy_object(**here, CopySource=source), None, b"new")


@contextmanager
def dying(served: Served, steps: int) -> Iterator[list[str]]:
    """Let the gateway change nothing after so many steps; give the steps that it tried."""
    files, tried = served.gateway.expiry._files, []

    def mortal(name: str) -> Any:
        plain = getattr(files, name)

        async def step(*arguments: Any, **more: Any) -> Any:
            tried.append(name)
            if len(tried) > steps:
                raise Unavailable("the gateway has died")
            return await plain(*arguments, **more)

        return mock.patch.object(files, name, step)

    with ExitStack() as patches, suppress(ClientError):
        for name in STEPS:
            patches.enter_context(mortal(name))
        yield tried


def objects_of(s3: Any, bucket: str) -> dict[str, bytes]:
    return {k: s3.get_object(Bucket=bucket, Key=k)["Body"].read() for k in keys_of(s3, bucket)}


def empty_later(s3: Any, served: Served, bucket: str) -> None:
    """Remove all that is listed, an hour on."""
    later = mock.Mock(time_ns=lambda: time.time_ns() + HOUR_NS)
    with mock.patch.object(served.gateway.expiry._tree, "_clock", later):
        for key, version, *_ in versions_of(s3, bucket):
            s3.delete_object(Bucket=bucket, Key=key, VersionId=version)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["d/e/a", pytest.param("d//a", marks=pytest.mark.acceptance)])
@pytest.mark.parametrize(
    "story",
    [
        put, put_long, replace, replace_long, remove, replace_kept, remove_kept, remove_newest,
        remove_marker, upload, complete, abort, copy,
    ],
)  # fmt: skip
def test_a_death_at_any_step_costs_one_request(s3, served, story, key) -> None:
    def only(body: bytes | None) -> dict[str, bytes]:
        return {} if body is None else {key: body}

    for steps in range(STEPS_MAX):
        bucket = f"bucket-{next(NUMBERS)}"
        s3.create_bucket(Bucket=bucket)
        request, before, after = story(s3, {"Bucket": bucket, "Key": key})
        with dying(served, steps) as tried:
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
    ("step", "ask"),
    [
        ("unlink", lambda s3, here: s3.delete_object(**here)),
        ("setxattr", lambda s3, here: s3.put_object_tagging(**here, Tagging={"TagSet": []})),
        ("mkdir", lambda s3, here: s3.create_multipart_upload(**here)),
    ],
)
def test_a_change_that_was_lost_is_not_told_as_done(s3, served, bucket, step, ask) -> None:
    files, here = served.gateway.expiry._files, {"Bucket": bucket, "Key": "a"}
    plain, client = getattr(files, step), files.client
    for _ in range(3):  # until the directory is delegated
        s3.put_object(**here)
    s3.create_multipart_upload(**here)

    async def behind_a_failure(*arguments: Any, **more: Any) -> Any:
        """Go the way of an operation in line when the session expires."""
        failing = meta.RemoveXattr(ino=1 << 40, name=b"user.none")
        client.queue.put(client.session.trusted_lane(0), failing, ())
        return await plain(*arguments, **more)

    with mock.patch.object(files, step, behind_a_failure):
        assert code_of(lambda: ask(s3, here)) == "ServiceUnavailable"
