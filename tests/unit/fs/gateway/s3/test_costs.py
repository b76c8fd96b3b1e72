"""The metadata requests of objects."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest

from cfs.core.api import meta
from cfs.fs.client.limits import Limits
from tests.unit.fs.client import world
from tests.unit.fs.gateway.s3.served import serve

PERIODIC = {"meta.renew", "meta.accessed", "root.space", "root.status"}


@pytest.fixture(scope="module")
def gateway():
    """A gateway whose timers do not split a request on a busy machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            world, "Limits", lambda: Limits(serves_programs=False, linger_s=60, flush_age_s=60)
        )
        with serve() as served:
            patch.undo()
            yield served, served.client()


def calls_of(served, request):
    """Return the names of the operations, and the other methods, that a request causes."""
    first = len(served.world.log)
    request()
    return [
        "+".join(type(op).__name__ for op in sent.ops) if type(sent) is meta.Mutate else method
        for method, _, sent in served.world.log[first:]
        if method not in PERIODIC
    ]


@pytest.mark.parametrize("size", [0, 8192, 256 << 10, 9 << 20])
@pytest.mark.parametrize("kind", ["new", "replacing", "versioned", "conditional"])
def test_a_put_is_one_operation(gateway, kind, size):
    (served, s3), bucket = gateway, f"{kind}-{size}"
    s3.create_bucket(Bucket=bucket)
    if kind == "versioned":
        s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    more = {}

    def put():
        answer = s3.put_object(Bucket=bucket, Key=key, Body=bytes(size), Tagging="a=b", **more)
        more.update({"IfMatch": answer["ETag"]} if kind == "conditional" else {})

    for number in range(5):
        key = f"{number}" if kind == "new" else "key"
        calls = calls_of(served, put)
    assert calls == (["Store"] if kind == "new" else ["meta.lookup", "Store"])


def test_a_part_is_one_operation_and_so_is_the_object_that_joins_the_parts(gateway):
    served, s3 = gateway
    target = {"Bucket": "parts", "Key": "key"}
    s3.create_bucket(Bucket="parts")
    target["UploadId"] = s3.create_multipart_upload(**target)["UploadId"]
    for number in range(1, 5):
        part = partial(s3.upload_part, **target, PartNumber=number, Body=bytes(8 << 20))
        calls = calls_of(served, part)
    assert calls == ["Store"]
    listed = s3.list_parts(**target)["Parts"]
    parts = {"Parts": [{name: part[name] for name in ("PartNumber", "ETag")} for part in listed]}
    calls = calls_of(served, lambda: s3.complete_multipart_upload(**target, MultipartUpload=parts))
    assert calls.count("Store") == 1
    assert not {"MakeOrphan", "CopyRange", "meta.layout", "meta.listxattr"} & set(calls)


def test_a_first_head_is_one_request_and_a_listing_takes_no_leases(gateway):
    served, s3 = gateway
    s3.create_bucket(Bucket="read")
    for key in "abcd":
        s3.put_object(Bucket="read", Key=key, Body=b"x", Metadata={"key": key})
    assert calls_of(served, lambda: s3.list_objects_v2(Bucket="read"))[-1:] == ["meta.layouts"]
    for key in "abcd":
        answers = []
        head = lambda: answers.append(s3.head_object(Bucket="read", Key=key))  # noqa: B023, E731
        assert (calls_of(served, head), calls_of(served, head)) == (["meta.lookup"], [])
        assert [answer["Metadata"] for answer in answers] == [{"key": key}] * 2


def test_concurrent_uploads_make_their_prefix_once(gateway):
    served, s3 = gateway
    s3.create_bucket(Bucket="prefixes")

    def upload():
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda n: s3.put_object(Bucket="prefixes", Key=f"d/{n}"), range(8)))

    with mock.patch.object(served.world, "call_delay", return_value=0.05):
        assert "+".join(calls_of(served, upload)).count("Create") == 1
