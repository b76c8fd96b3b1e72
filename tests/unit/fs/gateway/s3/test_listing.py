"""Tests that S3 listings are sorted and complete at any page size, despite changes."""

import itertools
import json
import random
from xml.etree import ElementTree as ET

import pytest

from cfs.fs.gateway.s3.objects import metadata, order
from tests.unit.fs.gateway.s3.served import BOTH_LAYOUTS, http_request
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of

pytestmark = BOTH_LAYOUTS
KEYS = [
    "a",
    "a b",
    "a+b",
    "a-b",
    "a.b",
    "a/b",
    "a/c/d",
    "a0",
    "b/",
    "b/x",
    "b//y",
    "c",
    "c/d",
    "é/1",
    "é/2",
    "z/y/x/w",
    "zz",
]


@pytest.fixture(scope="module")
def filled(s3):
    s3.create_bucket(Bucket="listed")
    for key in random.Random(1).sample(KEYS, len(KEYS)):
        s3.put_object(Bucket="listed", Key=key, Body=b"")
    return "listed"


def expected(prefix, delimiter, after=""):
    """Compute the expected S3 listing with a naive reference implementation."""
    listed = []
    for key in sorted(KEYS, key=str.encode):
        if not key.startswith(prefix) or key.encode() <= after.encode():
            continue
        at = key.find(delimiter, len(prefix)) if delimiter else -1
        entry = key if at < 0 else key[: at + len(delimiter)]
        if entry not in listed:
            listed.append(entry)
    return listed


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 1000])
@pytest.mark.parametrize("version", ["list_objects", "list_objects_v2"])
def test_pages_of_any_size_list_every_key_once(s3, filled, version, size):
    for prefix, delimiter in itertools.product(
        ("", "a", "a/", "b/", "é", "none", "c/d"), ("", "/", "b", "//")
    ):
        pages = s3.get_paginator(version).paginate(
            Bucket=filled, Prefix=prefix, Delimiter=delimiter, PaginationConfig={"PageSize": size}
        )
        listed = []
        for page in pages:
            on_page = [entry["Key"] for entry in page.get("Contents", [])]
            on_page += [entry["Prefix"] for entry in page.get("CommonPrefixes", [])]
            assert len(on_page) <= size
            listed += sorted(on_page, key=str.encode)
        assert listed == expected(prefix, delimiter), (prefix, delimiter)


def test_start_after(s3, filled):
    for after in ("", "a", "a/b", "a/", "b", "b/x", "c/zzz", "zzz", " "):
        for prefix in ("", "a", "b/"):
            listed = keys_of(s3, filled, StartAfter=after, Prefix=prefix)
            assert listed == expected(prefix, "", after), (after, prefix)


def test_a_marker_reveals_nothing_below_a_common_prefix(s3, bucket):
    s3.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
    keys = "ann/x", "bob/secret", "bob/secret", "carl/x"
    ids = [s3.put_object(Bucket=bucket, Key=key)["VersionId"] for key in keys]
    top = {"Bucket": bucket, "Delimiter": "/"}
    for after in ("bob/", "bob/a", "bob/secret", "bob/z"):
        for page in (
            s3.list_objects_v2(**top, StartAfter=after),
            s3.list_objects(**top, Marker=after),
            s3.list_object_versions(**top, KeyMarker=after, VersionIdMarker=ids[2]),
        ):
            assert (page["CommonPrefixes"], page.get("Versions")) == ([{"Prefix": "carl/"}], None)
    assert len(s3.list_objects_v2(**top, StartAfter="bob")["CommonPrefixes"]) == 2


def test_a_directory_larger_than_a_window(s3, served, bucket, monkeypatch):
    monkeypatch.setattr(order, "WINDOW_NAMES", 10)
    monkeypatch.setattr(order, "SMALL_NAMES", 5)
    names = [f"{number * 7919 % 101:03}" for number in range(57)]
    for name in names:
        served.do(served.files.write_file, f"/{bucket}/{name}", b"")
    pages = s3.get_paginator("list_objects_v2").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": 4}
    )
    listed = []
    for number, page in enumerate(pages):
        listed += [entry["Key"] for entry in page["Contents"]]
        served.do(served.files.write_file, f"/{bucket}/0-{number}", b"")
    assert listed == sorted(names)


def test_markup_in_a_key_or_a_stored_etag_stays_text(s3, served, bucket):
    text = "a&amp;<b>]]>"
    s3.put_object(Bucket=bucket, Key=text, Body=b"1")
    attr = served.do(served.files.walk, f"/{bucket}/{text}")
    stored = metadata.ObjectMetadata(version=attr.data_version, etag=text)
    served.do(served.world.clients["gateway"].setxattr, attr.ino, metadata.XATTR, stored.encoded())
    rule = {"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket"}
    policy = {"Statement": [rule | {"Resource": f"arn:aws:s3:::{bucket}"}]}
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps(policy))
    _, body, _ = http_request(f"{served.url}/{bucket}")
    [entry] = ET.fromstring(body).iterfind("{*}Contents")
    assert (entry.findtext("{*}Key"), entry.findtext("{*}ETag")) == (text, f'"{text}"')


def test_invalid_and_empty_listing_requests(s3, filled):
    token = {"Bucket": filled, "ContinuationToken": "no!"}
    assert code_of(s3.list_objects_v2, **token) == "InvalidArgument"
    assert code_of(s3.list_objects_v2, Bucket="nowhere") == "NoSuchBucket"
    assert s3.list_objects_v2(Bucket=filled, MaxKeys=0)["KeyCount"] == 0
