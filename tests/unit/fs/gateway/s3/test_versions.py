"""Tests of versioned S3 buckets."""

import pytest
from botocore.exceptions import ClientError

from cfs.fs.gateway.s3.objects import order
from tests.unit.fs.gateway.s3.served import ANN, BOTH_LAYOUTS
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of

pytestmark = BOTH_LAYOUTS


def set_versioning(s3, bucket, status="Enabled"):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})


def versions_of(s3, bucket, size=1000, **more):
    """List all versions, page by page, as (key, id, is latest, is delete marker)."""
    pages = s3.get_paginator("list_object_versions").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": size}, **more
    )
    listed = []
    for page in pages:
        on_page = [
            (v["Key"], v["VersionId"], v["IsLatest"], False) for v in page.get("Versions", [])
        ]
        on_page += [
            (v["Key"], v["VersionId"], v["IsLatest"], True) for v in page.get("DeleteMarkers", [])
        ]
        assert len(on_page) <= size
        listed += on_page
    return sorted(listed)


def test_noncurrent_versions_are_kept_and_can_become_current_again(s3, served, bucket):
    target = {"Bucket": bucket, "Key": "d/a"}
    assert "Status" not in s3.get_bucket_versioning(Bucket=bucket)
    s3.put_object(**target, Body=b"before")
    set_versioning(s3, bucket)
    assert s3.get_bucket_versioning(Bucket=bucket)["Status"] == "Enabled"
    first = s3.put_object(**target, Body=b"first")["VersionId"]
    second = s3.put_object(**target, Body=b"second" * MIB)["VersionId"]
    assert s3.get_object(**target)["VersionId"] == second
    for version, body in (("null", b"before"), (first, b"first"), (second, b"second" * MIB)):
        assert s3.get_object(**target, VersionId=version)["Body"].read() == body
    assert versions_of(s3, bucket) == sorted(
        ("d/a", version, version == second, False) for version in ("null", first, second)
    )
    removed = s3.delete_object(**target)
    assert (removed["DeleteMarker"], keys_of(s3, bucket)) == (True, [])
    with pytest.raises(ClientError) as caught:
        s3.get_object(**target)
    response = caught.value.response
    assert response["Error"]["Code"] == "NoSuchKey"
    assert response["ResponseMetadata"]["HTTPHeaders"]["x-amz-delete-marker"] == "true"
    marker = {"VersionId": removed["VersionId"]}
    assert code_of(s3.get_object, **target, **marker) == "MethodNotAllowed"
    assert ("d/a", marker["VersionId"], True, True) in versions_of(s3, bucket)
    s3.delete_object(**target, **marker)
    assert s3.get_object(**target)["VersionId"] == second
    s3.delete_object(**target, VersionId=second)
    assert s3.get_object(**target)["Body"].read() == b"first"
    assert served.do(served.files.read_file, f"/{bucket}/d/a") == b"first"
    assert code_of(s3.delete_bucket, Bucket=bucket) == "BucketNotEmpty"
    objects = [{"Key": "d/a", "VersionId": version} for version in (first, "null")]
    s3.delete_objects(Bucket=bucket, Delete={"Objects": objects})
    assert versions_of(s3, bucket) == []
    s3.delete_bucket(Bucket=bucket)


MIB = 1 << 18


def test_suspended_versioning_replaces_the_null_version(s3, bucket):
    target = {"Bucket": bucket, "Key": "a"}
    set_versioning(s3, bucket)
    kept = s3.put_object(**target, Body=b"kept")["VersionId"]
    set_versioning(s3, bucket, "Suspended")
    for body in (b"1", b"2"):
        assert "VersionId" not in s3.put_object(**target, Body=body)
    assert versions_of(s3, bucket) == sorted(
        [("a", kept, False, False), ("a", "null", True, False)]
    )
    for _ in range(2):
        assert s3.delete_object(**target)["VersionId"] == "null"
        assert versions_of(s3, bucket) == sorted(
            [("a", kept, False, False), ("a", "null", True, True)]
        )


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_version_listings_are_paginated(s3, bucket, size):
    set_versioning(s3, bucket)
    for key in ("a", "b/1", "b/2", "c", "gone"):
        for body in (b"1", b"2", b"3"):
            s3.put_object(Bucket=bucket, Key=key, Body=body)
    s3.delete_object(Bucket=bucket, Key="gone")
    assert len(versions_of(s3, bucket)) == 16
    assert versions_of(s3, bucket, size) == versions_of(s3, bucket)
    assert {key for key, *_ in versions_of(s3, bucket, size, Prefix="b/")} == {"b/1", "b/2"}


def test_an_older_version_is_restored_by_a_copy(s3, bucket):
    set_versioning(s3, bucket)
    target = {"Bucket": bucket, "Key": "a"}
    first = s3.put_object(**target, Body=b"first")["VersionId"]
    second = s3.put_object(**target, Body=b"second")["VersionId"]
    third = s3.copy_object(**target, CopySource={**target, "VersionId": first})["VersionId"]
    assert s3.get_object(**target)["Body"].read() == b"first"
    assert {version for _, version, *_ in versions_of(s3, bucket)} == {first, second, third}
    assert code_of(s3.copy_object, **target, CopySource=target) == "InvalidRequest"


def test_later_pages_reflect_concurrent_changes(s3, bucket, monkeypatch):
    monkeypatch.setattr(order, "SMALL_NAMES", 2)
    set_versioning(s3, bucket)
    for key in "abcde":
        s3.put_object(Bucket=bucket, Key=key, Body=b"old")
    pages = s3.get_paginator("list_objects_v2").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": 2}
    )
    listed = []
    for number, page in enumerate(pages):
        listed += [(entry["Key"], entry["Size"]) for entry in page.get("Contents", [])]
        if number == 0:
            s3.put_object(Bucket=bucket, Key="d", Body=b"newer")
            s3.delete_object(Bucket=bucket, Key="e")
    assert listed == [("a", 3), ("b", 3), ("c", 3), ("d", 5)]


def test_an_empty_directory_can_be_deleted_in_a_versioned_bucket(s3, served, bucket) -> None:
    set_versioning(s3, bucket)
    served.do(served.files.mkdir, served.do(served.files.walk, f"/{bucket}").ino, b"d", 0o755)
    assert keys_of(s3, bucket) == ["d/"]
    s3.delete_object(Bucket=bucket, Key="d/")
    assert keys_of(s3, bucket) == []


def test_a_sticky_directory_guards_the_newest_version_only(s3, served, bucket):
    target, ann = {"Bucket": bucket, "Key": "a"}, served.client(ANN)
    set_versioning(s3, bucket)
    s3.put_object(**target, Body=b"1")
    roots = s3.put_object(**target, Body=b"2")["VersionId"]
    ino = served.do(served.files.walk, f"/{bucket}").ino
    served.do(lambda: served.files.setattr(ino, mode=0o777))
    anns = ann.put_object(**target, Body=b"3")["VersionId"]
    served.do(lambda: served.files.setattr(ino, mode=0o1777))
    ann.delete_object(**target, VersionId=anns)
    assert code_of(ann.delete_object, **target, VersionId=roots) == "AccessDenied"
    assert s3.get_object(**target)["Body"].read() == b"2"


@pytest.mark.parametrize("size", [1, 8 * MIB], ids=["small", "large"])
def test_an_object_replaces_a_null_delete_marker(s3, bucket, size):
    target = {"Bucket": bucket, "Key": "a"}
    set_versioning(s3, bucket, "Suspended")
    s3.delete_object(**target)
    s3.put_object(**target, Body=bytes(size))
    assert versions_of(s3, bucket) == [("a", "null", True, False)]


@pytest.mark.parametrize(("size", "kept"), [(1, 0), (2, 0), (2, 1), (3, 2), (4, 3)])
def test_a_listing_continues_after_a_deleted_version(s3, bucket, size, kept):
    target = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**target)
    set_versioning(s3, bucket)
    ids = [s3.put_object(**target)["VersionId"] for _ in range(2)]
    set_versioning(s3, bucket, "Suspended")
    s3.put_object(**target)
    set_versioning(s3, bucket)
    ids += ["null", *(s3.put_object(**target)["VersionId"] for _ in range(3))]
    seen = []
    pages = s3.get_paginator("list_object_versions")
    for page in pages.paginate(Bucket=bucket, PaginationConfig={"PageSize": size}):
        for version in page["Versions"]:
            seen.append(version["VersionId"])
            if len(seen) > kept:
                s3.delete_object(**target, VersionId=version["VersionId"])
    assert seen == ids[::-1]
    assert {version for _, version, *_ in versions_of(s3, bucket)} == set(seen[:kept])


def test_a_listing_of_uploads_continues_after_an_aborted_one(s3, bucket):
    target = {"Bucket": bucket, "Key": "a"}
    ids = [s3.create_multipart_upload(**target)["UploadId"] for _ in range(4)]
    s3.abort_multipart_upload(**target, UploadId=ids[1])
    rest = s3.list_multipart_uploads(Bucket=bucket, KeyMarker="a", UploadIdMarker=ids[1])
    assert [upload["UploadId"] for upload in rest["Uploads"]] == ids[2:]
