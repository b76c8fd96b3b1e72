"""Buckets that keep older versions."""

import pytest
from botocore.exceptions import ClientError

from cfs.fs.gate.s3 import order
from tests.unit.fs.gate.s3.served import ANN, BOTH_LAYOUTS
from tests.unit.fs.gate.s3.test_objects import code_of, keys_of

pytestmark = BOTH_LAYOUTS


def keep(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def versions_of(s3, bucket, size=1000, **more):
    """List key, id and whether it is the newest and a marker, by pages."""
    pages = s3.get_paginator("list_object_versions").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": size}, **more
    )
    found = []
    for page in pages:
        here = [(v["Key"], v["VersionId"], v["IsLatest"], False) for v in page.get("Versions", [])]
        here += [
            (v["Key"], v["VersionId"], v["IsLatest"], True) for v in page.get("DeleteMarkers", [])
        ]
        assert len(here) <= size
        found += here
    return sorted(found)


def test_older_versions_are_kept_and_come_back(s3, served, bucket):
    here = {"Bucket": bucket, "Key": "d/a"}
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
    s3.put_object(**here, Body=b"before")
    keep(s3, bucket)
    assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == "Enabled"
    first = s3.put_object(**here, Body=b"first")["VersionId"]
    second = s3.put_object(**here, Body=b"second" * MIB)["VersionId"]
    assert s3.get_object(**here)["VersionId"] == second
    for version, body in (("null", b"before"), (first, b"first"), (second, b"second" * MIB)):
        assert s3.get_object(**here, VersionId=version)["Body"].read() == body
    assert versions_of(s3, bucket) == sorted(
        ("d/a", version, version == second, False) for version in ("null", first, second)
    )
    removed = s3.delete_object(**here)
    assert (removed["DeleteMarker"], keys_of(s3, bucket)) == (True, [])
    with pytest.raises(ClientError) as caught:
        s3.get_object(**here)
    told = caught.value.response
    assert told["Error"]["Code"] == "NoSuchKey"
    assert told["ResponseMetadata"]["HTTPHeaders"]["x-amz-delete-marker"] == "true"
    marker = {"VersionId": removed["VersionId"]}
    assert code_of(s3.get_object, **here, **marker) == "MethodNotAllowed"
    assert ("d/a", marker["VersionId"], True, True) in versions_of(s3, bucket)
    s3.delete_object(**here, **marker)
    assert s3.get_object(**here)["VersionId"] == second
    s3.delete_object(**here, VersionId=second)
    assert s3.get_object(**here)["Body"].read() == b"first"
    assert served.do(served.files.read_file, f"/{bucket}/d/a") == b"first"
    assert code_of(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
    gone = [{"Key": "d/a", "VersionId": version} for version in (first, "null")]
    s3.delete_objects(Bucket=bucket, Delete={"Objects": gone})
    assert versions_of(s3, bucket) == []
    s3.delete_bucket(Bucket=bucket)


MIB = 1 << 18


def test_a_bucket_that_keeps_no_more_replaces_its_null_version(s3, bucket):
    here = {"Bucket": bucket, "Key": "a"}
    keep(s3, bucket)
    kept = s3.put_object(**here, Body=b"kept")["VersionId"]
    keep(s3, bucket, "Suspended")
    for body in (b"1", b"2"):
        assert "VersionId" not in s3.put_object(**here, Body=body)
    assert versions_of(s3, bucket) == sorted(
        [("a", kept, False, False), ("a", "null", True, False)]
    )
    assert s3.delete_object(**here)["VersionId"] == "null"
    assert versions_of(s3, bucket) == sorted([("a", kept, False, False), ("a", "null", True, True)])


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_versions_by_pages(s3, bucket, size):
    keep(s3, bucket)
    for key in ("a", "b/1", "b/2", "c", "gone"):
        for body in (b"1", b"2", b"3"):
            s3.put_object(Bucket=bucket, Key=key, Body=body)
    s3.delete_object(Bucket=bucket, Key="gone")
    assert len(versions_of(s3, bucket)) == 16
    assert versions_of(s3, bucket, size) == versions_of(s3, bucket)
    assert {key for key, *_ in versions_of(s3, bucket, size, Prefix="b/")} == {"b/1", "b/2"}


def test_an_older_version_is_restored_by_a_copy(s3, bucket):
    keep(s3, bucket)
    here = {"Bucket": bucket, "Key": "a"}
    first = s3.put_object(**here, Body=b"first")["VersionId"]
    second = s3.put_object(**here, Body=b"second")["VersionId"]
    third = s3.copy_object(**here, CopySource={**here, "VersionId": first})["VersionId"]
    assert s3.get_object(**here)["Body"].read() == b"first"
    assert {version for _, version, *_ in versions_of(s3, bucket)} == {first, second, third}
    assert code_of(s3.copy_object, **here, CopySource=here) == "InvalidRequest"


def test_later_pages_show_what_is_there_by_then(s3, bucket, monkeypatch):
    monkeypatch.setattr(order, "SMALL_NAMES", 2)
    keep(s3, bucket)
    for key in "abcde":
        s3.put_object(Bucket=bucket, Key=key, Body=b"old")
    pages = s3.get_paginator("list_objects_v2").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": 2}
    )
    found = []
    for number, page in enumerate(pages):
        found += [(entry["Key"], entry["Size"]) for entry in page.get("Contents", [])]
        if number == 0:
            s3.put_object(Bucket=bucket, Key="d", Body=b"newer")
            s3.delete_object(Bucket=bucket, Key="e")
    assert found == [("a", 3), ("b", 3), ("c", 3), ("d", 5)]


def test_an_empty_directory_is_removed_where_versions_are_kept(s3, served, bucket) -> None:
    keep(s3, bucket)
    served.do(served.files.mkdir, served.do(served.files.walk, f"/{bucket}").ino, b"d", 0o755)
    assert keys_of(s3, bucket) == ["d/"]
    s3.delete_object(Bucket=bucket, Key="d/")
    assert keys_of(s3, bucket) == []


def test_a_sticky_directory_guards_the_newest_version_only(s3, served, bucket):
    here, ann = {"Bucket": bucket, "Key": "a"}, served.client(ANN)
    keep(s3, bucket)
    s3.put_object(**here, Body=b"1")
    roots = s3.put_object(**here, Body=b"2")["VersionId"]
    ino = served.do(served.files.walk, f"/{bucket}").ino
    served.do(lambda: served.files.setattr(ino, mode=0o777))
    anns = ann.put_object(**here, Body=b"3")["VersionId"]
    served.do(lambda: served.files.setattr(ino, mode=0o1777))
    ann.delete_object(**here, VersionId=anns)
    assert code_of(ann.delete_object, **here, VersionId=roots) == "AccessDenied"
    assert s3.get_object(**here)["Body"].read() == b"2"
