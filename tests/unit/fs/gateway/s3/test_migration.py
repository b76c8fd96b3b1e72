"""A bucket in an older release's layout is always served, and migrated at feature level 4.

That release is 21860db.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from cfs.core import levels
from cfs.core.errors import Unavailable
from tests.unit.fs.gateway.s3.mounted import Mount
from tests.unit.fs.gateway.s3.served import ANN, Served, serve
from tests.unit.fs.gateway.s3.test_annexes import contents
from tests.unit.fs.gateway.s3.test_objects import keys_of
from tests.unit.fs.gateway.s3.test_races import body_of
from tests.unit.fs.gateway.s3.test_uploads import complete
from tests.unit.fs.gateway.s3.test_versions import versions_of

BUCKET = "old"
UPLOAD = {"Bucket": BUCKET, "Key": "d/big", "UploadId": "a" * 32}
LONG = "d/" + "y" * 300
QUOTED = quote(LONG, safe="")
FILES = {
    "d/f": "e1",
    ".s3/versions/=d%2Ff/e2": "e2",
    ".s3/versions/=d%2Ff/e3null": "",
    ".s3/keys/=d%2F": "",
    ".s3/keys/=d%2F%2Fx": "",
    ".s3/keys/=%2Flead": "",
    f".s3/keys/+{QUOTED[:240]}/={QUOTED[240:]}": "",
    ".s3/versions/=gone%2Ff/e4": "e4",
    ".s3/versions/=gone%2Ff/e5": "e5",
    f".s3/uploads/{'a' * 32}/00001": "",
}
"""The S3 version id of each test file, by path.

The bytes of a file are its path; `e4` is a delete marker.
"""
VERSIONS = sorted(
    [
        ("/lead", "null", True, False),
        ("d/", "null", True, False),
        ("d//x", "null", True, False),
        ("d/f", "e1", True, False),
        ("d/f", "e2", False, False),
        ("d/f", "null", False, False),
        (LONG, "null", True, False),
        ("gone/f", "e4", True, True),
        ("gone/f", "e5", False, False),
    ]
)


@pytest.fixture
def served() -> Iterator[Served]:
    """A test S3 gateway with a bucket in the storage layout of an older release.

    It runs at feature level 3, and the bucket is as release 21860db wrote it.
    """
    with serve(level=3) as running:
        running.do(write_old_bucket, running)
        yield running


async def write_old_bucket(served: Served) -> None:
    files = served.files
    top = await files.make_directories(f"/{BUCKET}")
    await files.setxattr(top.ino, b"trusted.s3.versioning", b'"Enabled"')
    for path, version in FILES.items():
        parts = path.split("/")
        for depth in range(1, len(parts)):
            directory = "/".join([BUCKET, *parts[:depth]])
            created = await files.make_directories(directory, 0o711 if path[0] == "." else 0o755)
            await files.setxattr(created.ino, b"user.s3.folder", b"1")
        body = path.encode()
        attr = await files.write_file(f"/{BUCKET}/{path}", body, sync=True)
        metadata = {
            "version": attr.data_version,
            "etag": hashlib.md5(body).hexdigest(),
            "id": version,
        }
        metadata["deleted"] = version == "e4"
        await files.setxattr(attr.ino, b"user.s3", json.dumps(metadata).encode())
    record = b'{"key":"d%2Fbig","user":"root","notes":{"type":"text/x"}}'
    await files.setxattr(created.ino, b"user.s3.upload", record)
    await files.sync()


def test_a_legacy_bucket_is_migrated_after_an_upgrade_and_only_protected_before(
    served: Served,
) -> None:
    s3, mount = served.client(), Mount(served, BUCKET)
    assert versions_of(s3, BUCKET) == VERSIONS
    before = contents(s3, BUCKET)
    assert all(etag == f'"{hashlib.md5(body).hexdigest()}"' for body, etag in before.values())
    served.do(served.gateway.migration.run_once)
    assert (mount.names(), mount.stat(".s3").mode & 0o777) == ([".s3", "d"], 0o700)
    served.raise_level(levels.newest())
    served.do(served.gateway.migration.run_once)
    assert (mount.names(), versions_of(s3, BUCKET)) == (["d"], VERSIONS)
    assert contents(s3, BUCKET) == before
    (part,) = s3.list_parts(**UPLOAD)["Parts"]
    complete(s3, UPLOAD, [{"PartNumber": 1, "ETag": part["ETag"]}])
    assert s3.head_object(Bucket=BUCKET, Key="d/big")["ContentType"] == "text/x"
    s3.delete_object(Bucket=BUCKET, Key="gone/f", VersionId="e4")
    assert mount.read("gone/f").endswith(b"e5")
    mount.remove("d")
    assert keys_of(s3, BUCKET) == ["/lead", "gone/f"]


def test_requests_succeed_while_migrating_gateways_crash(served: Served, monkeypatch) -> None:
    s3, files = served.client(), served.gateway.expiry._files
    served.raise_level(levels.newest())
    new = s3.put_object(Bucket=BUCKET, Key="d/f", Body=b"new")["VersionId"]
    expected, rename, passes = versions_of(s3, BUCKET), files.rename, 0
    assert len(expected) == len(VERSIONS) + 1
    while ".s3" in Mount(served, BUCKET).names():
        lives = [rename]

        async def once(*arguments, lives=lives, **more):
            if not lives:
                raise Unavailable("the gateway has died")
            step = lives.pop()
            try:
                await step(*arguments, **more)
            except BaseException:
                lives.append(step)
                raise

        with monkeypatch.context() as patch:
            patch.setattr(files, "rename", once)
            served.do(served.gateway.migration.run_once)
        assert versions_of(s3, BUCKET) == expected
        assert len(s3.list_multipart_uploads(Bucket=BUCKET)["Uploads"]) == 1
        passes += 1
        assert passes < 2 * len(FILES)
    assert passes > 1
    assert body_of(s3, Bucket=BUCKET, Key="d/f", VersionId=new) == b"new"


def test_a_bucket_that_was_given_to_a_user_with_chown_r_is_migrated(served: Served) -> None:
    mount = Mount(served, BUCKET)
    for path in FILES:
        parts = path.split("/")
        for depth in range(len(parts) + 1):
            mount.chown("/".join(parts[:depth]), ANN)
    ann = served.client(ANN)
    assert versions_of(ann, BUCKET) == VERSIONS
    served.raise_level(levels.newest())
    served.do(served.gateway.migration.run_once)
    assert (mount.names(), versions_of(ann, BUCKET)) == (["d"], VERSIONS)
