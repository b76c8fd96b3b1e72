"""Tests that S3 requests run with the caller's file permissions, wherever the object is stored."""

from __future__ import annotations

import json
import struct
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from botocore.exceptions import BotoCoreError

from cfs.core.errors import FsError
from cfs.core.meta import acl
from cfs.fs.client import range_reader
from cfs.fs.gateway.s3.objects import reading
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, BOB, BOTH_LAYOUTS, ROOT
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of
from tests.unit.fs.gateway.s3.test_races import before, body_of
from tests.unit.fs.gateway.s3.test_settings import sweep
from tests.unit.fs.gateway.s3.test_uploads import begin, complete, send
from tests.unit.fs.gateway.s3.test_versions import set_versioning, versions_of

pytestmark = BOTH_LAYOUTS
DENIED = "AccessDenied"
HIDDEN = ["priv//x", "priv/", "priv/./x", "priv/" + "x" * 300]


@pytest.fixture(scope="module")
def ann(served):
    return served.client(ANN)


@pytest.fixture(scope="module")
def bob(served):
    return served.client(BOB)


@pytest.fixture
def mount(served, bucket) -> Mount:
    """File system access as root to the directory of an S3 bucket that a test user (Ann) owns."""
    view = Mount(served, bucket)
    view.chown("", ANN)
    view.chmod("", 0o755)
    return view


def prefixes_of(s3, bucket: str) -> list[str]:
    listed = s3.list_objects_v2(Bucket=bucket, Delimiter="/")
    return [item["Prefix"] for item in listed.get("CommonPrefixes", [])]


def test_a_private_directory_protects_its_hidden_state(served, bucket, mount, ann, bob) -> None:
    Mount(served, bucket, ANN).mkdir("priv", 0o700)
    set_versioning(ann, bucket)
    ann.put_object(Bucket=bucket, Key="z")
    for key in ("priv/plain", *HIDDEN):
        target = {"Bucket": bucket, "Key": key}
        old = ann.put_object(**target, Body=b"1")["VersionId"]
        ann.put_object(**target, Body=b"2")
        assert code_of(bob.get_object, **target) == DENIED
        assert code_of(bob.get_object, **target, VersionId=old) == DENIED
        assert body_of(ann, **target, VersionId=old) == b"1"
    upload = begin(ann, bucket, "priv/big")
    assert code_of(bob.list_parts, **upload) == DENIED
    assert "Uploads" not in bob.list_multipart_uploads(Bucket=bucket)
    assert keys_of(bob, bucket) == ["z"], "the rest of a flat listing is there"
    assert [key for key, *_ in versions_of(bob, bucket)] == ["z"]
    assert prefixes_of(bob, bucket) == ["priv/"]
    assert code_of(bob.list_objects_v2, Bucket=bucket, Prefix="priv/") == DENIED
    with pytest.raises(FsError):
        Mount(served, bucket, BOB).stat(".s3/keys")
    mount.chmod("", 0o700)
    assert code_of(bob.get_bucket_versioning, Bucket=bucket) == DENIED


def test_a_private_file_protects_its_versions_and_etag(bucket, mount, ann, bob) -> None:
    target = {"Bucket": bucket, "Key": "f"}
    set_versioning(ann, bucket)
    puts = [ann.put_object(**target, Body=body) for body in (b"1", b"2")]
    old = {**target, "VersionId": puts[0]["VersionId"]}
    assert body_of(bob, **old) == b"1"
    mount.chmod("f", 0o600)
    assert code_of(bob.head_object, **target) == "403"
    listed = bob.list_objects(Bucket=bucket)["Contents"]
    listed += bob.list_object_versions(Bucket=bucket)["Versions"]
    assert len(listed) == 3
    assert {item["ETag"] for item in listed}.isdisjoint(put["ETag"] for put in puts)
    assert code_of(bob.get_object, **old) == DENIED
    ann.delete_object(**target)
    assert code_of(bob.get_object, **old) == DENIED


@pytest.mark.parametrize("key", ["f", "/odd", "d/f"])
def test_a_sticky_bucket_protects_versions_and_uploads(s3, served, bucket, ann, bob, key) -> None:
    target = {"Bucket": bucket, "Key": key}
    Mount(served, bucket).chmod("", 0o1777)
    null = {**target, "VersionId": "null"}
    ann.put_object(**target, Body=b"null")
    set_versioning(s3, bucket)
    ann.put_object(**target, Body=b"1")
    upload = begin(ann, bucket, key)
    before_bob = versions_of(s3, bucket)
    set_versioning(s3, bucket, "Suspended")
    for request, where in (
        (bob.put_object, target),
        (bob.delete_object, target),
        (bob.delete_object, null),
        (bob.abort_multipart_upload, upload),
        (bob.upload_part, {**upload, "PartNumber": 1}),
    ):
        assert code_of(request, **where) == DENIED, where
    assert versions_of(s3, bucket) == before_bob
    set_versioning(s3, bucket)
    ann.delete_object(**target)
    if key == "d/f" and "d" not in Mount(served, bucket).names():
        Mount(served, bucket, BOB).mkdir("d")
    assert code_of(bob.delete_object, **null) == DENIED
    assert body_of(ann, **null) == b"null"


def test_only_its_owner_completes_an_upload(bucket, mount, ann, bob) -> None:
    mount.chmod("", 0o777)
    upload = begin(ann, bucket)
    parts = send(ann, upload, [b"secret"])
    assert code_of(complete, s3=bob, upload=upload, parts=parts) == DENIED
    bob.abort_multipart_upload(**upload)


def test_a_forged_upload_reads_nothing_as_root(served, bucket, mount, ann) -> None:
    mount.write("roots", b"for root only", 0o600)
    own, place = Mount(served, bucket, ANN), ".s3/uploads/" + "a" * 32
    for path in (".s3", ".s3/uploads", place):
        own.mkdir(path)
    own.rename("roots", f"{place}/00001")
    upload = {"Bucket": bucket, "Key": "mine", "UploadId": "a" * 32}
    record = json.dumps({"key": "mine", "user": "ann", "notes": {}}).encode()
    if served.level >= 4:
        with pytest.raises(FsError, match="reserved"):
            own.call("setxattr", own.stat(place).ino, b"user.s3.upload", record)
        assert code_of(ann.list_parts, **upload) == "NoSuchUpload"
        return
    own.call("setxattr", own.stat(place).ino, b"user.s3.upload", record)
    parts = [{"PartNumber": 1, "ETag": ann.list_parts(**upload)["Parts"][0]["ETag"]}]
    assert code_of(complete, s3=ann, upload=upload, parts=parts) == DENIED
    assert code_of(served.client().put_object, Bucket=bucket, Key="a//b") == DENIED


def test_the_path_of_a_bucket_follows_only_links_of_root(s3, served, bob) -> None:
    served.do(served.files.make_directories, "/home/elsewhere/site")
    home = Mount(served, "home")
    home.write("elsewhere/site/f", b"diary")
    if "deep" in home.names():
        home.remove("deep")
    home.call("symlink", *home.place("deep"), b"elsewhere/site")
    try:
        assert body_of(bob, Bucket="deep", Key="f") == b"diary"
        home.chmod("elsewhere", 0o700)
        assert code_of(bob.get_object, Bucket="deep", Key="f") == DENIED
        home.chown("", ANN)
        assert code_of(s3.get_object, Bucket="deep", Key="f") == "NoSuchBucket"
    finally:
        home.chown("", ROOT)
        home.remove("deep")
        home.remove("elsewhere")


def test_a_bucket_whose_path_is_missing_cannot_be_created(s3, served) -> None:
    served.do(served.files.make_directories, "/home")
    home = Mount(served, "home")
    if "deep" in home.names():
        home.remove("deep")
    assert code_of(s3.create_bucket, Bucket="deep") == "InvalidBucketState"
    with pytest.raises(FsError, match="ENOENT"):
        Mount(served, "deep").names()
    served.do(served.files.make_directories, "/home/deep")
    try:
        s3.create_bucket(Bucket="deep")
    finally:
        home.remove("deep")


def expire(s3, bucket: str, days: int) -> None:
    rule = {"Status": "Enabled", "Filter": {}, "Expiration": {"Days": days}}
    s3.put_bucket_lifecycle_configuration(Bucket=bucket, LifecycleConfiguration={"Rules": [rule]})


def test_a_rule_removes_only_what_its_author_may(s3, served, bucket, mount, ann) -> None:
    for name, mode in (("closed", 0o700), ("readable", 0o755)):
        mount.mkdir(name, mode)
        mount.write(f"{name}/f")
    ann.put_object(Bucket=bucket, Key="z")
    expire(ann, bucket, 1)
    sweep(served, time.time_ns(), days=2)
    assert keys_of(s3, bucket) == ["closed/f", "readable/f"]
    expire(s3, bucket, 1)
    sweep(served, time.time_ns(), days=2)
    assert keys_of(s3, bucket) == []


def test_age_counts_from_arrival_not_from_mtime(s3, served, bucket, mount) -> None:
    mount.write("copied")
    s3.put_object(Bucket=bucket, Key="put")
    for name in ("copied", "put"):
        mount.call("setattr", mount.stat(name).ino, mtime_ns=0)
    expire(s3, bucket, 30)
    sweep(served, time.time_ns(), days=29)
    assert keys_of(s3, bucket) == ["copied", "put"]
    sweep(served, time.time_ns(), days=31)
    assert keys_of(s3, bucket) == []


@pytest.mark.parametrize("size", [1, SMALL_BYTES + 1])
def test_a_replaced_file_keeps_owner_and_acl(s3, served, bucket, mount, bob, size) -> None:
    Mount(served, bucket, ANN).write("f", b"one", 0o600)
    entries = ((1, 6, -1), (2, 4, BOB.uid), (4, 0, -1), (16, 4, -1), (32, 0, -1))
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *item) for item in entries)
    mount.call("setxattr", mount.stat("f").ino, acl.ACCESS, value)
    old = mount.stat("f")
    s3.put_object(Bucket=bucket, Key="f", Body=bytes(size))
    new = mount.stat("f")
    assert (new.uid, new.gid, new.mode, new.acl) == (old.uid, old.gid, old.mode, old.acl)
    mount.chmod("", 0o777)
    bob.put_object(Bucket=bucket, Key="f", Body=bytes(size))
    assert mount.stat("f").uid == BOB.uid, "Bob may replace the file, but not write to it"


def test_a_directory_whose_mode_was_changed_outlasts_its_keys(s3, bucket, mount) -> None:
    s3.put_object(Bucket=bucket, Key="inbox/1")
    mount.chmod("inbox", 0o700)
    s3.delete_object(Bucket=bucket, Key="inbox/1")
    assert mount.stat("inbox").mode & 0o777 == 0o700
    assert (keys_of(s3, bucket), prefixes_of(s3, bucket)) == ([], [])
    s3.delete_bucket(Bucket=bucket)


def test_a_tree_made_on_a_mount_is_emptied_by_deleting_its_keys(s3, bucket, mount) -> None:
    for path in ("a", "a/b", "a/b/c"):
        mount.mkdir(path)
    for path in ("a/b/c/f", "a/g"):
        mount.write(path)
    for key in keys_of(s3, bucket):
        s3.delete_object(Bucket=bucket, Key=key)
    assert (keys_of(s3, bucket), prefixes_of(s3, bucket), mount.names()) == ([], [], ["a"])
    s3.delete_bucket(Bucket=bucket)


def test_copied_attributes_do_not_bring_the_etag_along(s3, bucket, mount) -> None:
    etag = s3.put_object(Bucket=bucket, Key="f", Body=b"old")["ETag"]
    mount.write("new", b"new")
    old, new = mount.stat("f").ino, mount.stat("new").ino
    for name in mount.call("listxattr", old):
        mount.call("setxattr", new, name, mount.call("getxattr", old, name))
    mount.rename("new", "f")
    assert code_of(s3.put_object, Bucket=bucket, Key="f", IfMatch=etag) == "PreconditionFailed"


def test_names_that_are_not_utf_8_have_keys_of_their_own(s3, bucket, mount) -> None:
    mount.mkdir("\udcff")
    for name in ("M\udcfcller", "M\udcf6ller", "\udcff/f"):
        mount.write(name, ascii(name).encode())
    pages = s3.get_paginator("list_objects").paginate(
        Bucket=bucket, PaginationConfig={"PageSize": 1}
    )
    listed = [page["Contents"][0]["Key"] for page in pages]
    assert listed == ["M\ueff6ller", "M\ueffcller", "\uefff/f"]
    assert len({body_of(s3, Bucket=bucket, Key=key) for key in listed}) == 3
    s3.put_object(Bucket=bucket, Key=listed[0], Body=b"new")
    assert mount.read("M\udcf6ller") == b"new"


def test_a_download_is_one_version_or_fails(s3, served, bucket, mount, monkeypatch) -> None:
    monkeypatch.setattr(reading, "PIECE_BYTES", 4)
    monkeypatch.setattr(range_reader, "READ_BYTES", 4)
    mount.write("short", b"AAAA")
    mount.write("long", b"A" * 8)
    with before(served, "read", lambda: mount.write("short", b"BBBB")):
        got = s3.get_object(Bucket=bucket, Key="short")
    assert got["Body"].read() == b"BBBB"
    assert got["ETag"] == s3.head_object(Bucket=bucket, Key="short")["ETag"]
    with (
        before(served, "read", lambda: mount.write("long", b"B" * 8)),
        pytest.raises(BotoCoreError),
    ):
        body_of(s3, Bucket=bucket, Key="long")


def test_an_upload_that_is_completed_twice_at_once_makes_one_version(s3, bucket) -> None:
    set_versioning(s3, bucket)
    upload = begin(s3, bucket)
    parts = send(s3, upload, [b"one"])
    with ThreadPoolExecutor(3) as pool:
        done = list(pool.map(lambda _: complete(s3, upload, parts)["VersionId"], range(3)))
    assert [version for _, version, *_ in versions_of(s3, bucket)] == list(set(done))
