"""Fixtures for the S3 tests: a gateway for each module, and a new bucket for each test."""

import pytest

from cfs.core import levels
from cfs.fs.client import whole_files
from tests.unit.fs.gateway.s3.served import NUMBERS, serve
from tests.unit.fs.gateway.s3.users import serve_users


@pytest.fixture(scope="module")
def served(request):
    with serve(getattr(request, "param", levels.newest())) as running:
        yield running


@pytest.fixture(scope="module")
def s3(served):
    return served.client()


@pytest.fixture(scope="module")
def users():
    with serve_users() as running:
        yield running


@pytest.fixture
def unnamed(monkeypatch):
    """Make every large body go through an unnamed file, as one does that cannot stay in memory."""
    monkeypatch.setattr(whole_files, "FILE_BYTES_MAX", 0)
    monkeypatch.setattr(whole_files, "JOINED_BYTES_MAX", 0)


@pytest.fixture(params=["in memory", "unnamed"])
def both_uploads(request):
    """Run a test with each way to store a large body."""
    if request.param == "unnamed":
        request.getfixturevalue("unnamed")


@pytest.fixture
def bucket(s3):
    name = f"bucket-{next(NUMBERS)}"
    s3.create_bucket(Bucket=name)
    return name
