"""A request needs its rights when its body is complete, however long the client has delayed it."""

import socket
from functools import partial
from unittest.mock import AsyncMock
from urllib.parse import urlsplit

import pytest
import trio
import urllib3
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from msgspec.structs import replace

from cfs.core.api.s3_users import Policy
from cfs.core.ids import ROOT_INO
from cfs.fs.gateway.s3.api import bucket_operations
from cfs.fs.gateway.s3.auth import grants
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES, Writer
from cfs.net.http.message import BytesBody, Request
from cfs.net.http.stream import Stream
from tests.unit.fs.gateway.s3.served import ANN, BOB
from tests.unit.fs.gateway.s3.temporary import SEALED, allow, deny, outcome, policy_of, serve_sts
from tests.unit.fs.gateway.s3.test_s3_users import EVE, EVES

ALL, READS = policy_of(allow("s3:*")), policy_of(allow("s3:GetObject"))
UPLOADS = ["small", "large", "post_object", "part"]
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
    if operation == "part":
        upload = eve.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
        return signed(eve, "PUT", f"{bucket}/k?partNumber=1&uploadId={upload}", b"new")
    grant = policy_of(allow("s3:*", f"{bucket}/*", Principal={"AWS": "eve"})).encode()
    method, rest, body = {
        "small": ("PUT", "/k", b"new"),
        "large": ("PUT", "/k", bytes(SMALL_BYTES + 1)),
        "policy": ("PUT", "?policy", grant),
        "tags": ("PUT", "/k?tagging", TAGS),
        "create": ("PUT", "-new", b"<CreateBucketConfiguration/>"),
        "delete": ("POST", "?delete", b"<Delete><Object><Key>k</Key></Object></Delete>"),
    }[operation]
    return signed(eve, method, bucket + rest, body)


def signed(client, method, path, body):
    request = AWSRequest(method, f"{client.meta.endpoint_url}/{path}", data=body)
    keys = client._request_signer._credentials
    S3SigV4Auth(keys, "s3", "us-east-1").add_auth(request)
    return method, request.url, {n.lower(): value for n, value in request.headers.items()}, body


def send_slowly(served, sent, meanwhile):
    method, url, headers, body = sent
    parts = urlsplit(url)
    request = Request(
        id="1",
        method=method,
        path=parts.path,
        query=parts.query,
        headers={"host": parts.netloc, **headers},
        body=SlowBody(body, meanwhile),
        peer="127.0.0.1",
        secure=False,
    )
    return served.do(served.gateway.answer, request)


@pytest.mark.parametrize(
    "later", [{}, {"user_policy": READS}, {"key_policy": READS}], ids=["none", "user", "key"]
)
@pytest.mark.parametrize("operation", [*UPLOADS, "policy", "tags", "create", "delete"])
def test_only_a_withdrawal_stops_a_slow_request(sts, operation, later):
    sts.set(**table())
    served, bucket = sts.served, sts.bucket("k")
    eve = served.client(EVES, signature_version="s3v4")

    async def reload():
        served._table = replace(SEALED, **table(**later))
        await served.gateway._access.refresh()

    response = send_slowly(served, request_of(eve, operation, bucket), reload)
    assert (b"AccessDenied" in response.body) == bool(later)
    if later:
        assert sts.ann.get_object(Bucket=bucket, Key="k")["Body"].read() == b"data"
    else:
        assert response.status < 300


def lent_to_bob(sts):
    """Return a bucket that Bob can enter by himself, and can write only through its policy."""
    sts.set()
    bucket = sts.bucket("k")
    sts.served.do(sts.served.files.removexattr, sts.stat(bucket).ino, grants.XATTR)
    sts.change(bucket, mode=0o755)
    sts.allow(bucket, {"AWS": "bob"}, "s3:*")
    return bucket


def change(sts, bucket, how):
    """Change a bucket without a reload of the access table."""
    match how:
        case "deleted":
            sts.ann.delete_bucket_policy(Bucket=bucket)
        case "denied":
            rule = deny("s3:PutObject", f"{bucket}/*") | {"Principal": {"AWS": "bob"}}
            sts.ann.put_bucket_policy(Bucket=bucket, Policy=policy_of(rule))
        case "narrowed":
            sts.allow(bucket, {"AWS": "bob"}, "s3:PutObject")
        case "opened":
            sts.change(bucket, mode=0o777)
        case "replaced":
            name = bucket.encode()
            sts.served.do(sts.served.files.rename, ROOT_INO, name, ROOT_INO, name + b"-old", 0)
            sts.allow(sts.bucket("k", name=bucket), {"AWS": "bob"}, "s3:*")


CHANGES = {
    "deleted": "AccessDenied",
    "denied": "AccessDenied",
    "narrowed": "ok",
    "opened": "ServiceUnavailable",
    "replaced": "ServiceUnavailable",
}


@pytest.mark.parametrize("how", CHANGES)
@pytest.mark.parametrize("operation", UPLOADS)
def test_a_slow_upload_is_admitted_again_by_its_bucket(sts, operation, how):
    bucket = lent_to_bob(sts)
    before = sts.stat(f"{bucket}/k").ino
    sent = request_of(sts.served.client(BOB, signature_version="s3v4"), operation, bucket)
    meanwhile = partial(trio.to_thread.run_sync, change, sts, bucket, how)
    response = send_slowly(sts.served, sent, meanwhile)
    if CHANGES[how] == "ok":
        assert response.status < 300
    else:
        assert CHANGES[how].encode() in response.body
        assert sts.stat(f"{bucket}-old/k" if how == "replaced" else f"{bucket}/k").ino == before


@pytest.mark.parametrize("how", CHANGES)
@pytest.mark.parametrize("operation", ["copy_object", "upload_part_copy"])
def test_a_slow_copy_is_admitted_again(sts, monkeypatch, operation, how):
    bucket, put_filled = lent_to_bob(sts), Writer.put_filled
    sts.ann.put_object(Bucket=bucket, Key="source", Body=bytes(SMALL_BYTES + 1))
    copy = {"Bucket": bucket, "Key": "k"}
    if operation == "upload_part_copy":
        copy |= {"UploadId": sts.bob.create_multipart_upload(**copy)["UploadId"], "PartNumber": 1}

    async def delayed(self, *arguments):
        await trio.to_thread.run_sync(change, sts, bucket, how)
        return await put_filled(self, *arguments)

    monkeypatch.setattr(Writer, "put_filled", delayed)
    call = getattr(sts.client(BOB), operation)
    assert outcome(call, **copy, CopySource=f"{bucket}/source") == CHANGES[how]


@pytest.mark.parametrize(("is_late", "is_large"), [(False, False), (True, False), (False, True)])
def test_a_put_is_admitted_once_unless_it_is_late_or_large(sts, monkeypatch, is_late, is_large):
    monkeypatch.setattr(bucket_operations, "PROMPT_BYTES_MAX", len(b"new") - is_large)
    sts.set()
    bucket, authorization = sts.bucket(), sts.served.gateway.buckets._authorization
    _, url, headers, body = signed(sts.client(ANN), "PUT", f"{bucket}/k", b"new")
    parts, wait = urlsplit(url), Stream._wait
    headers |= {"host": parts.netloc, "content-length": len(body), "connection": "close"}
    lines = [f"PUT {parts.path} HTTP/1.1", *(f"{n}: {v}" for n, v in headers.items()), "", ""]
    admissions, rest = AsyncMock(wraps=authorization.open), [body] if is_late else []

    async def send_the_rest(self, *arguments, **options):
        if admissions.called and rest:
            client.sendall(rest.pop())
        await wait(self, *arguments, **options)

    monkeypatch.setattr(authorization, "open", admissions)
    monkeypatch.setattr(Stream, "_wait", send_the_rest)
    with socket.create_connection((parts.hostname, parts.port), timeout=30) as client:
        client.sendall("\r\n".join(lines).encode() + (b"" if is_late else body))
        assert client.recv(100).startswith(b"HTTP/1.1 200")
    assert admissions.call_count == 1 + (is_late or is_large)
