"""The contract suite for backup stores: a directory, and a bucket on a real S3 server."""

from __future__ import annotations

import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from cfs.cli.commands.up import free_port
from cfs.core.errors import NotFound, Refused
from cfs.fs.bucket.client import S3Bucket
from cfs.fs.bucket.port import Account
from cfs.fs.recovery.directory import Directory
from cfs.fs.recovery.port import Objects


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start an S3 server with one bucket; return its address."""
    data = tmp_path_factory.mktemp("s3")
    (data / "bucket").mkdir()
    port = free_port()
    command = [sys.executable, "-m", "localbucket", str(data), "--port", str(port)]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process:
        address = f"http://127.0.0.1:{port}"
        deadline = time.monotonic() + 60
        while True:
            try:
                urllib.request.urlopen(address, timeout=5).close()
                break
            except OSError:
                assert time.monotonic() < deadline
                assert process.poll() is None
                time.sleep(0.05)
        yield address
        process.terminate()


@pytest.fixture(params=["directory", "bucket", "whole bucket"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> Objects:
    if request.param == "directory":
        return Directory(tmp_path / "deep" / "er")
    address = request.getfixturevalue("server")
    account = Account(endpoint=address, key_id="someone", secret="whispered")
    return S3Bucket("bucket", "part/of it" * (request.param == "bucket"), account)


def test_objects_are_stored_and_replaced_completely(place: Objects) -> None:
    for data in (b"", b"x", bytes(range(256)) * 9000):
        place.put("pieces/ab/abcd", data)
        assert place.get("pieces/ab/abcd") == data
        assert place.has("pieces/ab/abcd")


def test_a_missing_object_is_reported_as_missing(place: Objects) -> None:
    assert not place.has("pieces/no")
    with pytest.raises(NotFound, match="pieces/no"):
        place.get("pieces/no")
    assert place.names("nowhere") == []


def test_names_are_listed_in_order(place: Objects) -> None:
    for name in ("manifests/c", "manifests/a", "manifests/b", "other/d"):
        place.put(name, b"")
    assert place.names("manifests") == ["manifests/a", "manifests/b", "manifests/c"]


def test_secrets_are_not_shown_when_something_fails(server: str) -> None:
    account = Account(endpoint=server, key_id="someone", secret="whispered")
    assert "whispered" not in repr(account)
    with pytest.raises((NotFound, Refused)) as failed:
        S3Bucket("no-such-bucket", "", account).put("a", b"x")
    assert "whispered" not in str(failed.value)
