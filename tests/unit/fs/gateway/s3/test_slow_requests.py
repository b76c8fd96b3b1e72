"""A request needs its rights when its body is complete, however long the client has delayed it."""

from urllib.parse import urlsplit

import pytest
import urllib3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from msgspec.structs import replace

from cfs.core.api.s3_users import Policy
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES
from cfs.net.http.message import BytesBody, Request
from tests.unit.fs.gateway.s3.temporary import SEALED, allow, policy_of, serve_sts
from tests.unit.fs.gateway.s3.test_s3_users import EVE, EVES

ALL, READS = policy_of(allow("s3:*")), policy_of(allow("s3:GetObject"))
TAGS = b"<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>"


class SlowBody(BytesBody):
    """A body before whose last byte something happens."""

    def __init__(self, data, meanwhile):
        super().__init__(data)
        self._meanwhile = meanwhile

    async def receive_into(self, buffer):
        count = await super().receive_into(buffer)
        await self._pause()
        return count

    async def line(self, limit):
        line = await super().line(limit)
        await self._pause()
        return line

    async def _pause(self):
        if self._meanwhile and self._stream.tell() == self.length:
            meanwhile, self._meanwhile = self._meanwhile, None
            await meanwhile()


@pytest.fixture(scope="module")
def sts():
    with serve_sts() as running:
        yield running


def table(user_policy=ALL, key_policy=""):
    return {
        "keys": (*SEALED.keys, replace(EVES, policy=key_policy)),
        "users": (replace(EVE, policies=("own",)),),
        "policies": (Policy(name="own", document=user_policy),),
    }


def request_of(eve, operation, bucket):
    """Return the method, URL, headers and body of a request."""
    if operation == "post_object":
        form = eve.generate_presigned_post(bucket, "k")
        parts = [*form["fields"].items(), ("file", ("a", b"new"))]
        body, kind = urllib3.encode_multipart_formdata(parts)
        return "POST", form["url"], {"content-type": kind}, body
    grant = policy_of(allow("s3:*", f"{bucket}/*", Principal={"AWS": "eve"})).encode()
    method, rest, body = {
        "small": ("PUT", "/k", b"new"),
        "large": ("PUT", "/k", bytes(SMALL_BYTES + 1)),
        "policy": ("PUT", "?policy", grant),
        "tags": ("PUT", "/k?tagging", TAGS),
        "create": ("PUT", "-new", b"<CreateBucketConfiguration/>"),
        "delete": ("POST", "?delete", b"<Delete><Object><Key>k</Key></Object></Delete>"),
    }[operation]
    request = AWSRequest(method, f"{eve.meta.endpoint_url}/{bucket}{rest}", data=body)
    S3SigV4Auth(Credentials(EVES.access, EVES.secret), "s3", "us-east-1").add_auth(request)
    return method, request.url, {n.lower(): value for n, value in request.headers.items()}, body


@pytest.mark.parametrize(
    "later", [{}, {"user_policy": READS}, {"key_policy": READS}], ids=["none", "user", "key"]
)
@pytest.mark.parametrize(
    "operation", ["small", "large", "post_object", "policy", "tags", "create", "delete"]
)
def test_only_a_withdrawal_stops_a_slow_request(sts, operation, later):
    sts.set(**table())
    served, bucket = sts.served, sts.bucket("k")
    eve = served.client(EVES, signature_version="s3v4")
    method, url, headers, body = request_of(eve, operation, bucket)

    async def reload():
        served._table = replace(SEALED, **table(**later))
        await served.gateway._access.refresh()

    parts = urlsplit(url)
    request = Request(
        id="1",
        method=method,
        path=parts.path,
        query=parts.query,
        headers={"host": parts.netloc, **headers},
        body=SlowBody(body, reload),
        peer="127.0.0.1",
        secure=False,
    )
    response = served.do(served.gateway.answer, request)
    assert (b"AccessDenied" in response.body) == bool(later)
    if later:
        assert sts.ann.get_object(Bucket=bucket, Key="k")["Body"].read() == b"data"
    else:
        assert response.status < 300
