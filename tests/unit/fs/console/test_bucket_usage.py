"""The console counts a bucket's objects by its listing, or asks the file index."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from cfs.core.api import admin, reports
from cfs.core.errors import Refused
from cfs.fs.console.api import objects as routes
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.local_s3 import objects
from cfs.fs.local_s3.gateway import LocalGateway
from tests.unit.fs.gateway.s3.served import ANN, BOB
from tests.unit.fs.gateway.s3.test_versions import set_versioning
from tests.unit.fs.gateway.s3.users import serve_users

TOKEN = admin.ApiToken(
    token_id="1", name="n", role="administrator", created_ms=0, expires_ms=0, state="", link=False
)


def test_a_bucket_is_counted_as_far_as_its_user_may_list_it(monkeypatch):
    def usage(holder):
        call = SimpleNamespace(cluster=cluster, holder=holder, actor=None, http=Mock(headers={}))
        found = served.do(routes.get_bucket_usage, call, routes.OneBucket(bucket=bucket))
        return found.objects, found.bytes, found.source

    with serve_users() as users:
        served, bucket = users.served, users.bucket("a", "d/b", "d//c", "e", "gone")
        set_versioning(users.ann, bucket)
        users.ann.put_object(Bucket=bucket, Key="a", Body=b"replaced")
        users.ann.delete_object(Bucket=bucket, Key="gone")
        gateway = served.gateway
        local = LocalGateway(gateway.objects.files, gateway._access, gateway)
        s3 = Mock(access=AsyncMock(return_value=local.access), open=lambda: nullcontext(local))
        cluster = Mock(s3=s3, command=AsyncMock(side_effect=Refused("the index is off")))
        assert usage(ANN) == usage(TOKEN) == (4, 20, "listing")
        with pytest.raises(S3Error, match="may not"):
            usage(BOB)

        monkeypatch.setattr(objects, "KEYS_MAX", 1)
        assert usage(ANN) == usage(TOKEN) == (4, 20, "listing")
        monkeypatch.setattr(routes, "COUNTED_MAX", 2)
        assert usage(TOKEN) == (2, 12, "part")
        total = reports.Consumer(name="", files=3, size=16)
        cluster.command = AsyncMock(return_value=reports.Consumers(total=total, rows=()))
        assert (usage(ANN), usage(TOKEN)) == ((2, 12, "part"), (3, 16, "index"))
        assert cluster.command.call_args.args[0].path == f"/{bucket}"
