"""A slow S3 request acts on the settings and the history that it finds at its end.

The changes arrive through a second gateway, so the first has cached what they outdate.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import pytest
import trio

from cfs.core import levels
from cfs.fs.gateway.s3.objects import uploads, writing
from tests.unit.fs.gateway.s3.served import http_request
from tests.unit.fs.gateway.s3.test_objects import code_of
from tests.unit.fs.gateway.s3.test_races import before, body_of
from tests.unit.fs.gateway.s3.test_settings import next_millisecond, sweep
from tests.unit.fs.gateway.s3.test_versions import set_versioning

pytestmark = pytest.mark.parametrize(
    "served",
    [
        pytest.param(levels.WHOLE_FILES - 1, id="renamed", marks=pytest.mark.old_level),
        pytest.param(levels.newest(), id="one operation"),
    ],
    indirect=True,
    scope="module",
)
LARGE = b"s" * (writing.SMALL_BYTES + 1)
DAY_NS = 86_400 * 10**9


@contextmanager
def preceded(owner: Any, method: str, other: Callable[[], object]) -> Iterator[None]:
    """Run `other` just before the next call of an object's method."""
    plain, others = getattr(owner, method), [other]

    async def late(*arguments: Any, **more: Any) -> Any:
        if others:
            await trio.to_thread.run_sync(others.pop())
        return await plain(*arguments, **more)

    with mock.patch.object(owner, method, late):
        yield
    assert not others


def after_the_body(served: Any, other: Callable[[], object]) -> Any:
    return preceded(served.gateway.objects._writer, "_store_retrying", other)


def with_clock(served: Any, offset_ns: int) -> Any:
    clock = mock.Mock(time_ns=lambda: time.time_ns() + offset_ns)
    return mock.patch.object(served.gateway.objects.versions, "clock", clock)


def history(s3: Any, here: dict[str, str]) -> list[bytes]:
    """Return the first bytes of the versions in the order in which their removal uncovers them."""
    s3.delete_object(**here, VersionId=s3.delete_object(**here)["VersionId"])
    found = []
    for version in s3.list_object_versions(Bucket=here["Bucket"]).get("Versions", []):
        found.append(body_of(s3, **here)[:1])
        s3.delete_object(**here, VersionId=version["VersionId"])
    return found


def begin_upload(s3: Any, here: dict[str, str]) -> Callable[[], Any]:
    upload = {**here, "UploadId": s3.create_multipart_upload(**here)["UploadId"]}
    parts = [{"PartNumber": 1, "ETag": s3.upload_part(**upload, PartNumber=1, Body=LARGE)["ETag"]}]
    return lambda: s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts})


@pytest.fixture(scope="module")
def other(served):
    return served.client(url=served.second_url())


@pytest.fixture
def here(bucket):
    return {"Bucket": bucket, "Key": "d/k"}


@pytest.fixture(params=["small", "large", "unnamed", "form", "copy", "multipart"])
def store(request, s3, here):
    """A request that stores an object which begins with `s`, and returns its version id."""
    if request.param == "unnamed":
        request.getfixturevalue("unnamed")
    if request.param == "multipart":
        complete = begin_upload(s3, here)
        return lambda: complete().get("VersionId")
    if request.param == "copy":
        source = {"Bucket": f"{here['Bucket']}-source", "Key": "k"}
        s3.create_bucket(Bucket=source["Bucket"])
        s3.put_object(**source, Body=LARGE)
        return lambda: s3.copy_object(**here, CopySource=source).get("VersionId")
    if request.param == "form":
        form = s3.generate_presigned_post(**here)
        part = '--b\r\nContent-Disposition: form-data; name="{}"\r\n\r\n{}\r\n'
        fields = "".join(part.format(*field) for field in (form["fields"] | {"file": "s"}).items())
        body, kind = f"{fields}--b--\r\n".encode(), "multipart/form-data; boundary=b"
        return lambda: http_request(form["url"], "POST", body, {"Content-Type": kind})[2].get(
            "x-amz-version-id"
        )
    body = b"s" if request.param == "small" else LARGE
    return lambda: s3.put_object(**here, Body=body).get("VersionId")


@pytest.mark.parametrize("at_first", ["", "Suspended", "Enabled"])
def test_an_overtaken_request_keeps_the_other_version_and_becomes_the_newest(
    s3, other, served, here, store, at_first
):
    if at_first:
        set_versioning(s3, here["Bucket"], at_first)
    s3.put_object(**here, Body=b"0")

    def overtake():
        set_versioning(other, here["Bucket"])
        other.put_object(**here, Body=b"1")

    with after_the_body(served, overtake):
        version = store()
    assert s3.head_object(**here)["VersionId"] == version
    assert history(other, here) == [b"s", b"1", b"0"]


def test_a_request_that_outlasts_a_deletion_is_newer_than_the_marker(
    s3, other, served, here, store
):
    set_versioning(s3, here["Bucket"])
    with after_the_body(served, lambda: other.delete_object(**here)):
        store()
    assert history(other, here) == [b"s"]


def test_a_suspension_during_a_request_applies_to_it(s3, other, served, here, store):
    other.put_object(**here, Body=b"0")
    set_versioning(s3, here["Bucket"])
    other.put_object(**here, Body=b"1")
    with after_the_body(served, lambda: set_versioning(other, here["Bucket"], "Suspended")):
        assert store() is None
    set_versioning(s3, here["Bucket"])
    assert history(other, here) == [b"s", b"1"]


def test_a_default_retention_that_is_set_during_a_request_locks_its_object(
    s3, other, served, here, store
):
    def lock():
        rule = {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}
        set_versioning(other, here["Bucket"])
        other.put_object_lock_configuration(
            Bucket=here["Bucket"],
            ObjectLockConfiguration={"ObjectLockEnabled": "Enabled", "Rule": rule},
        )

    with after_the_body(served, lock), with_clock(served, DAY_NS):  # the body takes a day
        store()
    until = s3.head_object(**here)["ObjectLockRetainUntilDate"]
    assert until > datetime.now(UTC) + timedelta(hours=47)


@pytest.mark.parametrize(("acl", "code"), [("public-read", "AccessDenied"), ("private", None)])
def test_a_public_access_block_that_is_set_during_a_request_applies(
    s3, other, served, here, acl, code
):
    bucket = {"Bucket": here["Bucket"]}
    rules = [{"ObjectOwnership": "ObjectWriter"}]
    s3.put_bucket_ownership_controls(**bucket, OwnershipControls={"Rules": rules})
    block = {"PublicAccessBlockConfiguration": {"BlockPublicAcls": True}}
    with after_the_body(served, lambda: other.put_public_access_block(**bucket, **block)):
        if code:
            assert code_of(s3.put_object, **here, Body=b"s", ACL=acl) == code
        else:
            s3.put_object(**here, Body=b"s", ACL=acl)
    assert s3.list_objects_v2(**bucket)["KeyCount"] == (not code)


@pytest.mark.usefixtures("both_uploads")
@pytest.mark.parametrize("key", ["k", "d/k"])
def test_an_upload_does_not_enter_a_new_bucket_of_the_same_name(s3, other, served, bucket, key):
    def recreate():
        other.delete_bucket(Bucket=bucket)
        other.create_bucket(Bucket=bucket)

    with after_the_body(served, recreate):
        assert code_of(s3.put_object, Bucket=bucket, Key=key, Body=LARGE) == "ServiceUnavailable"
    assert not s3.list_objects_v2(Bucket=bucket)["KeyCount"]


@pytest.mark.usefixtures("both_uploads")
def test_a_condition_holds_at_the_end(s3, other, served, here):
    with after_the_body(served, lambda: other.put_object(**here, Body=b"1")):
        assert code_of(s3.put_object, **here, Body=LARGE, IfNoneMatch="*") == "PreconditionFailed"


def test_a_delayed_last_step_spares_a_version(s3, other, served, here):
    s3.put_object(**here, Body=b"0")

    def overtake():
        set_versioning(other, here["Bucket"])
        other.put_object(**here, Body=b"1")

    with before(served, "store|rename", overtake):
        s3.put_object(**here, Body=b"s")
    assert history(other, here) == [b"s", b"1", b"0"]


def test_an_overwrite_that_loses_every_race_succeeds(s3, other, served, here):
    s3.put_object(**here, Body=b"0")
    writer = served.gateway.objects._writer
    plain = writer._one_operation

    async def late(*arguments):
        await trio.to_thread.run_sync(lambda: other.put_object(**here, Body=b"1"))
        return await plain(*arguments)

    with mock.patch.object(writer, "_one_operation", late):
        s3.put_object(**here, Body=b"s")
    assert body_of(s3, **here) == b"s"


def test_a_delayed_deletion_spares_a_version(s3, other, served, here):
    def overtake():
        set_versioning(other, here["Bucket"])
        other.put_object(**here, Body=b"1")

    with preceded(served.gateway.objects.versions, "_displace", overtake):
        marker = s3.delete_object(**here)["VersionId"]
    s3.delete_object(**here, VersionId=marker)
    assert history(other, here) == [b"1"]


def test_a_version_that_overtakes_a_marker_is_newer(s3, other, served, here):
    set_versioning(s3, here["Bucket"])
    s3.put_object(**here, Body=b"0")
    versions = served.gateway.objects.versions
    with preceded(versions, "_mark", lambda: other.put_object(**here, Body=b"1")):
        s3.delete_object(**here)
    other.delete_object(**here, VersionId=other.delete_object(**here)["VersionId"])
    assert body_of(s3, **here) == b"1"


def test_the_order_of_versions_does_not_depend_on_the_clocks(s3, other, served, here):
    other.put_object(**here, Body=b"0")
    set_versioning(s3, here["Bucket"])
    with with_clock(served, -DAY_NS):
        s3.put_object(**here, Body=b"1")
        other.put_object(**here, Body=b"2")
        s3.put_object(**here, Body=b"3")
        marker = other.delete_object(**here)["VersionId"]
        s3.put_object(**here, Body=b"4")
        s3.delete_object(**here, VersionId=marker)
        assert history(s3, here) == [b"4", b"3", b"2", b"1", b"0"]


def test_a_file_with_a_future_mtime_is_older_than_its_successors(s3, served, here):
    s3.put_object(**here, Body=b"0")
    ino = served.do(served.files.walk, f"/{here['Bucket']}/d/k").ino
    served.do(lambda: served.files.setattr(ino, mtime_ns=time.time_ns() + DAY_NS))
    set_versioning(s3, here["Bucket"])
    s3.put_object(**here, Body=b"1")
    assert history(s3, here) == [b"1", b"0"]


def test_a_completion_that_has_sent_its_id_fails_if_overtaken_and_can_be_repeated(
    s3, other, served, here, monkeypatch
):
    monkeypatch.setattr(uploads, "QUICK_BYTES_MAX", 0)
    set_versioning(s3, here["Bucket"])
    complete = begin_upload(s3, here)
    with after_the_body(served, lambda: other.put_object(**here, Body=b"1")):
        assert code_of(complete) == "ServiceUnavailable"
    assert complete()["VersionId"] == s3.head_object(**here)["VersionId"]
    assert history(other, here) == [b"s", b"1"]


@pytest.mark.parametrize("change", ["none", "successor deleted", "untagged"])
def test_a_rule_judges_a_version_again_before_it_deletes_it(s3, other, served, here, change):
    set_versioning(s3, here["Bucket"])
    ids = [s3.put_object(**here, Body=b"%d" % n, Tagging="a=b")["VersionId"] for n in range(3)]
    rule = {
        "Filter": {"Tag": {"Key": "a", "Value": "b"}},
        "Status": "Enabled",
        "NoncurrentVersionExpiration": {"NoncurrentDays": 1, "NewerNoncurrentVersions": 1},
    }
    s3.put_bucket_lifecycle_configuration(
        Bucket=here["Bucket"], LifecycleConfiguration={"Rules": [rule]}
    )
    changes = {
        "none": lambda: None,
        "successor deleted": lambda: other.delete_object(**here, VersionId=ids[1]),
        "untagged": lambda: other.delete_object_tagging(**here, VersionId=ids[0]),
    }
    with preceded(served.gateway.objects.versions, "expire", changes[change]):
        sweep(served, next_millisecond(), days=2)
    s3.delete_bucket_lifecycle(Bucket=here["Bucket"])
    assert (b"0" in history(other, here)) == (change != "none")
