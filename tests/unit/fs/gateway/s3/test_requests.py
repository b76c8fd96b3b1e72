"""Tests of S3 authentication: signatures, clock skew, presigned URLs, anonymous access."""

import datetime as dt
import http.client
import json
import re
from unittest import mock
from urllib.parse import urlsplit

import botocore.auth
import pytest
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from cfs.core.api.s3 import Key
from tests.unit.fs.gateway.s3.served import GUEST, ROOT, http_request
from tests.unit.fs.gateway.s3.test_objects import code_of, keys_of


def test_wrong_keys_and_clocks(s3, served, bucket):
    stranger = served.client(Key(access="WHO", secret="x", user="", uid=0, gid=0))
    assert code_of(stranger.list_buckets) == "InvalidAccessKeyId"
    thief = served.client(Key(access="ROOT", secret="guessed", user="", uid=0, gid=0))
    assert code_of(thief.list_objects_v2, Bucket=bucket) == "SignatureDoesNotMatch"
    late = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=20)
    with mock.patch.object(botocore.auth, "get_current_datetime", return_value=late):
        status, answer = signed(served, "GET", f"/{bucket}")
    assert (status, b"RequestTimeTooSkewed" in answer) == (403, True)


def test_grants_restrict_a_key_to_its_buckets(s3, served, bucket):
    for name in ("shown", "inbox"):
        s3.create_bucket(Bucket=name)
    guest = served.client(GUEST)
    assert [b["Name"] for b in guest.list_buckets()["Buckets"]] == ["inbox", "shown"]
    guest.put_object(Bucket="inbox", Key="a", Body=b"a")
    assert keys_of(guest, "shown") == []
    source = {"Bucket": bucket, "Key": "a"}
    s3.put_object(**source, Body=b"")
    for function, arguments in (
        (guest.put_object, {"Bucket": "shown", "Key": "a", "Body": b""}),
        (guest.list_objects_v2, {"Bucket": bucket}),
        (guest.copy_object, {"Bucket": "inbox", "Key": "b", "CopySource": source}),
    ):
        assert code_of(function, **arguments) == "AccessDenied"


@pytest.mark.parametrize("version", ["s3", "s3v4"])
def test_presigned_urls(s3, served, bucket, version):
    client = served.client(signature_version=version)
    for key in ("a b+c/ü", "plain"):
        target = {"Bucket": bucket, "Key": key}
        assert (
            http_request(client.generate_presigned_url("put_object", target), "PUT", b"body")[0]
            == 200
        )
        url = client.generate_presigned_url(
            "get_object", {**target, "ResponseContentType": "text/x"}
        )
        status, body, headers = http_request(url)
        assert (status, body, headers["content-type"]) == (200, b"body", "text/x")
        assert http_request(url.replace(bucket, f"{bucket}x"))[0] == 403
        assert http_request(url, "DELETE")[0] == 403
        expired = re.sub(r"Expires=\d{5,}", "Expires=12345", url)
        expired = re.sub(r"Amz-Date=\d{4}", "Amz-Date=2020", expired)
        assert b"Request has expired" in http_request(expired)[1]


def test_user_metadata_in_a_presigned_url(s3, served, bucket):
    """User metadata in the query of a presigned URL is stored with the object.

    Some SDKs put metadata in the query, where a name sorts before its extensions.
    """
    path = f"{served.url}/{bucket}/k"
    names = {"x-amz-meta-file-name": "a b.txt", "x-amz-meta-file": "1", "X-Amz-Meta-Note": "x\r\ny"}
    request = AWSRequest("PUT", path, params=names)
    S3SigV4QueryAuth(Credentials(ROOT.access, ROOT.secret), "s3", "us-east-1").add_auth(request)
    assert http_request(request.prepare().url, "PUT", b"")[0] == 200
    result = s3.get_object(Bucket=bucket, Key="k")["Metadata"]
    assert result == {"file-name": "a b.txt", "file": "1", "note": "x y"}


def test_anonymous_aws_chunked_bodies_are_decoded(s3, served, bucket):
    allowed = {
        "Effect": "Allow",
        "Principal": "*",
        "Action": "s3:*",
        "Resource": [f"arn:aws:s3:::{bucket}", f"arn:aws:s3:::{bucket}/*"],
    }
    s3.put_bucket_policy(Bucket=bucket, Policy=json.dumps({"Statement": [allowed]}))
    served.do(make_world_writable, served.files, bucket)
    headers = {
        "Content-Encoding": "gzip, aws-chunked",
        "x-amz-decoded-content-length": "5",
        "x-amz-trailer": "x-amz-checksum-crc32",
    }
    body = b"5\r\nhello\r\n0\r\nx-amz-checksum-crc32:NhCmhg==\r\n\r\n"
    assert http_request(f"{served.url}/{bucket}/k", "PUT", body, headers)[0] == 200
    result = s3.get_object(Bucket=bucket, Key="k")
    assert (result["Body"].read(), result["ContentEncoding"]) == (b"hello", "gzip")


async def make_world_writable(files, bucket):
    await files.setattr((await files.walk(bucket)).ino, mode=0o777)


@pytest.mark.parametrize("version", ["s3", "s3v4"])
@pytest.mark.parametrize("domain", ["s3.example", "localhost"])
def test_virtual_hosted_style(s3, served, bucket, version, domain):
    s3.put_object(Bucket=bucket, Key="a b/c", Body=b"body")
    for url in (f"http://{domain}:{served.port}", f"http://{domain}"):  # a proxy may hide the port
        client = served.client(
            url=url, signature_version=version, s3={"addressing_style": "virtual"}
        )
        for call, arguments, expected in (
            ("get_object", {"Key": "a b/c"}, b"body"),
            ("list_objects_v2", {}, b"<Key>a"),
        ):
            signed = urlsplit(client.generate_presigned_url(call, {"Bucket": bucket, **arguments}))
            assert signed.hostname == f"{bucket}.{domain}"
            target = f"{served.url}{signed.path}?{signed.query}"
            status, body, _ = http_request(target, headers={"Host": signed.netloc})
            assert (status, expected in body) == (200, True)
            assert http_request(target, headers={"Host": f"x{signed.netloc}"})[0] == 403


def test_anonymous_users_read_only_public_buckets(s3, served, bucket):
    s3.create_bucket(Bucket="open")
    s3.put_object(Bucket="open", Key="a", Body=b"for all")
    assert http_request(f"{served.url}/open/a")[:2] == (200, b"for all")
    assert b"<Key>a</Key>" in http_request(f"{served.url}/open")[1]
    for method, path in (("PUT", "open/b"), ("DELETE", "open/a"), ("GET", bucket), ("GET", "")):
        status, body, _ = http_request(
            f"{served.url}/{path}", method, b"" if method == "PUT" else None
        )
        assert (status, b"AccessDenied" in body) == (403, True), path


def signed(served, method, path, body=b"", key=ROOT, **headers):
    """Send a signed request with custom headers; return the status and body."""
    request = AWSRequest(method, served.url + path, headers=headers, data=body)
    signer = S3SigV4Auth(Credentials(key.access, key.secret), "s3", "us-east-1")
    if "x-amz-content-sha256" in headers:
        signer.payload = lambda _request: headers["x-amz-content-sha256"]
    signer.add_auth(request)
    client = http.client.HTTPConnection("127.0.0.1", served.port, timeout=10)
    client.putrequest(method, path, skip_host="Host" in request.headers)
    for name, value in request.headers.items():
        client.putheader(name, value)
    if "Content-Length" not in request.headers:
        client.putheader("Content-Length", str(len(body)))
    client.endheaders(body)
    if "Content-Length" in request.headers:
        client.sock.shutdown(1)
    answer = client.getresponse()
    return answer.status, answer.read()


def test_an_unimplemented_operation_is_named_in_the_error(s3, served, bucket):
    assert code_of(s3.get_object_torrent, Bucket=bucket, Key="a") == "NotImplemented"
    status, answer = signed(served, "PUT", f"/{bucket}?website")
    assert (status, b"PutBucketWebsite" in answer) == (501, True)
    assert code_of(s3.get_bucket_website, Bucket=bucket) == "NoSuchWebsiteConfiguration"
