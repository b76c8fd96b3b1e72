"""The metadata requests of a small PUT."""

import pytest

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


@pytest.mark.parametrize("kind", ["new", "replacing", "nested", "versioned"])
def test_a_small_put_is_one_request_and_one_log_entry(gateway, kind):
    served, s3 = gateway
    s3.create_bucket(Bucket=kind)
    if kind == "versioned":
        s3.put_bucket_versioning(Bucket=kind, VersioningConfiguration={"Status": "Enabled"})
    for number in range(4):
        key = {"new": f"{number}", "nested": f"{number}/key"}.get(kind, "key")
        first = len(served.world.log)
        s3.put_object(Bucket=kind, Key=key, Body=bytes(8192), Tagging="a=b")
    [(method, _, request)] = [call for call in served.world.log[first:] if call[0] not in PERIODIC]
    assert method == "meta.mutate"
    assert request.chained, "which makes it one log entry"
