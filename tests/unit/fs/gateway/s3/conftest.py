"""One gateway for all tests here; each takes a bucket of its own."""

import pytest

from tests.unit.fs.gateway.s3.served import NUMBERS, serve
from tests.unit.fs.gateway.s3.users import serve_users


@pytest.fixture(scope="session")
def served(request):
    with serve(getattr(request, "param", 1)) as found:
        yield found


@pytest.fixture(scope="session")
def s3(served):
    return served.client()


@pytest.fixture(scope="session")
def users():
    with serve_users() as found:
        yield found


@pytest.fixture
def bucket(s3):
    name = f"bucket-{next(NUMBERS)}"
    s3.create_bucket(Bucket=name)
    return name
