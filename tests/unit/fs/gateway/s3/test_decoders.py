"""Fuzzes the S3 gateway's parsers: any input gets a response or a named S3 error.

Input comes from clients and from attributes set on a mount. Requests go to the gateway without a
socket, so any exception fails the test. They are signed after mutation, so that the mutation
reaches the parsers behind the signature check.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import itertools
import json
import re
import time
import tracemalloc
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import quote
from xml.etree import ElementTree as ET

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from cfs.core.api.annex import UPLOADS
from cfs.core.errors import Corrupt
from cfs.fs.gateway.s3.auth.signature import parse_query, signing_key
from cfs.fs.gateway.s3.objects import metadata, uploads, writing
from cfs.fs.gateway.s3.objects.settings import PREFIX, BucketConfiguration, read_settings
from cfs.fs.gateway.s3.protocol import checking
from cfs.fs.gateway.s3.protocol.documents import parse
from cfs.fs.gateway.s3.protocol.payload import run_hashing
from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import Request
from tests.unit.damage import DIGITS, ODD, examples, json_values, quickly, spliced
from tests.unit.fs.gateway.s3.served import ROOT, Served, serve

pytestmark = pytest.mark.slow

NUMBERS = itertools.count(1)
DATE = "Mon, 01 Jan 2024 00:00:00 GMT"
FAR = "Mon, 01 Jan 99999999999999999999 00:00:00 GMT"
STARS = "*a" * 7 + "*b"
MANY = "a" * 60
"""A string that a backtracking match of a many-wildcard pattern would take seconds to reject.

The pattern is `STARS`.
"""
few = examples(10)


class Reply(NamedTuple):
    """An S3 response; `code` is its error code, if any."""

    status: int
    code: str
    headers: Mapping[str, str]
    body: bytes


class Ended:
    """A fake connection at end of file, for HTTP bodies already received with their headers."""

    async def receive_into(self, _buffer: memoryview) -> int:
        return 0


class Client:
    """A client that sends raw S3 requests to its own test bucket, for fuzzing.

    The bucket holds the object `k` and a multipart upload to it.
    """

    def __init__(self, served: Served) -> None:
        self.served = served
        self.bucket = f"decoders-{next(NUMBERS)}"
        assert (
            self.send_request("PUT", "").status
            == self.send_request("PUT", "/k", body=b"bytes").status
            == 200
        )
        begun = self.send_request("POST", "/k?uploads").body
        self.upload = parse(begun, "InitiateMultipartUploadResult").get("UploadId")
        self.etag = self.send_request("PUT", "/k?uploadId=UPLOAD&partNumber=1", body=b"x").headers[
            "etag"
        ]

    def send_request(
        self, method: str, target: str, headers: Mapping[str, str] | None = None,
        body: bytes = b"", *, signs: bool = True,
    ) -> Reply:  # fmt: skip
        """Send a request; assert that the response is valid HTTP and not a server error."""
        path, _, query = target.replace("UPLOAD", getattr(self, "upload", "")).partition("?")
        path = f"/{self.bucket}{path}"
        sent = {"host": "h", **(headers or {})}
        if signs:
            sent = _signed(method, path, query, sent)
        parsed = head.parse(bytearray(b"PUT / HTTP/1.0\r\ncontent-length: %d\r\n\r\n" % len(body)))
        request = Request(
            id="1", method=method, path=path, query=query, headers=sent, peer="127.0.0.1",
            body=StreamBody(parsed, Ended(), bytearray(body)), secure=False,
        )  # fmt: skip
        with quickly(2.0):
            answer = self.served.do(self.served.gateway.answer, request)
        assert answer.status != 500, answer.body
        head.compose(answer.status, answer.headers)
        assert not {"content-length", "transfer-encoding"} & set(map(str.lower, answer.headers))
        code = ""
        if answer.body[:5] == b"<?xml":
            code = ET.fromstring(answer.body).findtext("Code", "")
        return Reply(answer.status, code, answer.headers, answer.body)

    def set_xattr(self, ino: int, name: bytes, value: bytes) -> None:
        """Set one of the gateway's extended attributes, as any program could below level 4."""
        files = self.served.world.clients["gateway"]
        self.served.do(files.setxattr, ino, name, value)
        self.served.do(files.sync)

    def attr(self, path: str) -> Any:
        return self.served.do(self.served.files.walk, f"/{self.bucket}{path}")


def _signed(method: str, path: str, query: str, headers: dict[str, str]) -> dict[str, str]:
    stamp, scope = _now()
    headers = {"x-amz-date": stamp, "x-amz-content-sha256": "UNSIGNED-PAYLOAD", **headers}
    names = sorted(name for name in headers if name == "host" or name.startswith("x-amz-"))
    pairs = [[quote(t, "", errors="surrogateescape") for t in pair] for pair in parse_query(query)]
    canonical = "\n".join((
        method, quote(path), "&".join(map("=".join, sorted(pairs))),
        *(f"{name}:{re.sub(' +', ' ', headers[name].strip())}" for name in names), "",
        ";".join(names), headers["x-amz-content-sha256"],
    ))  # fmt: skip
    digest = hashlib.sha256(canonical.encode("latin-1")).hexdigest()
    text = f"AWS4-HMAC-SHA256\n{stamp}\n{scope}\n{digest}".encode()
    signature = hmac.new(signing_key(ROOT.secret, stamp[:8], "r"), text, "sha256").hexdigest()
    fields = f"Credential=ROOT/{scope}, SignedHeaders={';'.join(names)}, Signature={signature}"
    return {"authorization": f"AWS4-HMAC-SHA256 {fields}", **headers}


def _now() -> tuple[str, str]:
    """Return the current SigV4 timestamp and credential scope."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    return stamp, f"{stamp[:8]}/r/s3/aws4_request"


@pytest.fixture(scope="module")
def gateway() -> Iterator[Served]:
    """A dedicated S3 gateway for the fuzz tests, which leave unusable buckets behind."""
    with serve() as served:
        yield served


@pytest.fixture
def client(gateway: Served) -> Client:
    return Client(gateway)


def changed(good: Mapping[str, str]) -> st.SearchStrategy[dict[str, bytes]]:
    """Return a Hypothesis strategy that corrupts one or two values of a dictionary."""
    whole = {name: value.encode() for name, value in good.items()}
    item = st.one_of(
        st.tuples(st.just(name), spliced(value) | st.sampled_from(ODD))
        for name, value in whole.items()
    )
    return st.lists(item, min_size=1, max_size=2).map(lambda some: whole | dict(some))


def as_query(values: Mapping[str, bytes]) -> str:
    return "&".join(f"{name}={quote(value)}" for name, value in values.items())


def as_headers(values: Mapping[str, bytes]) -> dict[str, str]:
    """Convert values to headers, removing the bytes that HTTP forbids."""
    return {n: v.translate(None, b"\0\r\n\v\f").decode("latin-1") for n, v in values.items()}


# --- signatures


def presigned(**changes: str) -> dict[str, str]:
    stamp, scope = _now()
    fields = {
        "Algorithm": "AWS4-HMAC-SHA256", "Credential": f"ROOT/{scope}", "Date": stamp,
        "Expires": "3600", "SignedHeaders": "host", "Signature": "00", "Content-Sha256": "x",
    }  # fmt: skip
    return {f"X-Amz-{name}": value for name, value in (fields | changes).items()}


def test_signatures(client: Client) -> None:
    old = {"AWSAccessKeyId": "ROOT", "Signature": "AA==", "Expires": "9999999999", "versionId": "a"}
    headers = _signed("GET", "/other", "", {"host": "h", "date": DATE})

    @examples(25)
    @given(changed(presigned()), changed(old), changed(headers))
    def check(new: dict[str, bytes], old: dict[str, bytes], headers: dict[str, bytes]) -> None:
        assert client.send_request("GET", f"/k?{as_query(new)}", signs=False).code
        assert client.send_request("GET", f"/k?{as_query(old)}", signs=False).code
        assert client.send_request("GET", "/k", as_headers(headers), signs=False).code

    check()


@pytest.mark.parametrize(
    ("name", "value", "code"),
    [
        ("Expires", DIGITS, "AuthorizationQueryParametersError"),
        ("SignedHeaders", "host;%e2%82%ac", "AuthorizationQueryParametersError"),
        ("Content-Sha256", "%ff", "AuthorizationQueryParametersError"),
        ("Signature", "%ff", "AuthorizationQueryParametersError"),
        ("Credential", "ROOT/DAY/%ff/s3/aws4_request", "SignatureDoesNotMatch"),
        ("SignedHeaders", "host" + ";x" * 2000, "SignatureDoesNotMatch"),
    ],
    ids=lambda text: text[:20],
)
def test_malformed_presigned_urls(client: Client, name: str, value: str, code: str) -> None:
    values = presigned(**{name: value.replace("DAY", _now()[0][:8])})
    query = "&".join(map("=".join, values.items()))
    response = client.send_request("GET", f"/k?{query}", {"x": "x" * 2000}, signs=False)
    assert response.code == code
    assert len(response.body) < 20_000


def test_malformed_signature_timestamps(client: Client) -> None:
    old = f"/k?AWSAccessKeyId=ROOT&Signature=x&Expires={DIGITS}"
    assert client.send_request("GET", old, signs=False).code == "AccessDenied"
    assert client.send_request("GET", "/k", {"x-amz-date": "", "date": FAR}).code == "AccessDenied"
    for stamp in ("20240230T000000Z", "20240101T250000Z", "00000101T000000Z", "20240101T000000"):
        assert client.send_request("GET", "/k", {"x-amz-date": stamp}).code == "AccessDenied"


# --- queries and headers

CONDITIONS = {"if-none-match": '"x"', "if-modified-since": DATE, "if-unmodified-since": "x"}
LISTING = {"prefix": "k", "delimiter": "/", "encoding-type": "url", "max-keys": "5"}
COPY = {"x-amz-copy-source": "/BUCKET/k?versionId=null", "x-amz-copy-source-if-match": "*"}
PART = {"uploadId": "UPLOAD", "partNumber": "2"}
REQUESTS = {
    "range": ("GET /k", {}, {"range": "bytes=1-2", "if-range": "", **CONDITIONS}),
    "overrides": ("GET /k", {"response-expires": "0", "partNumber": "1", "versionId": "null"}, {}),
    "attributes": ("GET /k", {"attributes": ""}, {"x-amz-object-attributes": "ETag,ObjectParts"}),
    "list": ("GET ", {"marker": "a", **LISTING}, {"origin": "http://a"}),
    "list 2": ("GET ", {"list-type": "2", "continuation-token": "YQ==", **LISTING}, {}),
    "versions": ("GET ", {"versions": "", "key-marker": "k", "version-id-marker": "null"}, {}),
    "uploads": ("GET ", {"uploads": "", "key-marker": "a", "upload-id-marker": "b"}, {}),
    "parts": ("GET /k", {"uploadId": "UPLOAD", "part-number-marker": "0", "max-parts": "1"}, {}),
    "put": ("PUT /new", {"x-amz-meta-a": "b"}, {
        "x-amz-tagging": "a=b&c=d", "content-md5": "1B2M2Y8AsgTpgAmY7PhCfg==", "expires": DATE,
        "x-amz-checksum-crc32": "AAAAAA==", "content-type": "a/b"}),
    "copy": ("PUT /new", {}, COPY),
    "copy a part": ("PUT /k", PART, {"x-amz-copy-source-range": "bytes=0-1", **COPY}),
    "remove": ("DELETE /none", {"versionId": "null"}, {"x-amz-if-match-size": ""}),
}  # fmt: skip


@pytest.mark.parametrize("name", REQUESTS)
def test_queries_and_headers(client: Client, name: str) -> None:
    line, query, headers = REQUESTS[name]
    method, _, path = line.partition(" ")

    def send_request(values: dict[str, bytes]) -> Reply:
        values = {n: v.replace(b"BUCKET", client.bucket.encode()) for n, v in values.items()}
        target = f"{path}?{as_query({n: values[n] for n in query})}"
        return client.send_request(method, target, as_headers({n: values[n] for n in headers}))

    assert not send_request({n: v.encode() for n, v in (query | headers).items()}).code

    @few
    @given(changed(query | headers))
    def check(values: dict[str, bytes]) -> None:
        send_request(values)

    check()


WRAPPED = {"content-encoding": "aws-chunked", "x-amz-decoded-content-length": "3"}
ODD_REQUESTS = {
    "far date": ("GET", "/k", {"if-modified-since": FAR}, ""),
    "far removal": ("DELETE", "/k", {"x-amz-if-match-last-modified-time": FAR},
                    "PreconditionFailed"),
    "blank range": ("GET", "/k", {"range": "bytes=" + " " * 32_000 + "x"}, ""),
    "lines in an override": ("GET", "/k?response-expires=a%0d%0ab", {}, ""),
    "lines in a version": ("DELETE", "/k?versionId=a%0d%0ab", {}, ""),
    "version of no key": ("GET", "?versions&version-id-marker=x", {}, "InvalidArgument"),
    "metadata in no UTF-8": ("PUT", "/k?x-amz-meta-a=%ff", {}, "InvalidArgument"),
    "long type": ("PUT", "/k", {"content-type": "\x01" * 20_000}, "MetadataTooLarge"),
    "long upload": ("GET", "/k?uploadId=" + "a" * 300, {}, "NoSuchUpload"),
    "long length": ("PUT", "/k", WRAPPED | {"x-amz-decoded-content-length": DIGITS},
                    "MissingContentLength"),
    "hyphens in a bucket": ("PUT", "-a" * 25 + "_", {}, "InvalidBucketName"),
}  # fmt: skip


@pytest.mark.parametrize("name", ODD_REQUESTS)
def test_malformed_requests(client: Client, name: str) -> None:
    method, target, headers, code = ODD_REQUESTS[name]
    assert client.send_request(method, target, headers).code == code


# --- bodies in chunks


def test_chunks_and_trailers(client: Client) -> None:
    plain = b"3\r\none\r\n0\r\nx-amz-checksum-crc32:emyG8Q==\r\n\r\n"
    mark = b";chunk-signature=" + b"0" * 64
    signed = b"3%b\r\none\r\n0%b\r\nx-amz-trailer-signature:0\r\n\r\n" % (mark, mark)
    headers = WRAPPED | {"x-amz-trailer": "x-amz-checksum-crc32"}
    signing = headers | {"x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"}
    assert client.send_request("PUT", "/k", headers, plain).status == 200

    @examples(25)
    @given(spliced(plain), spliced(signed))
    def check(plain: bytes, signed: bytes) -> None:
        client.send_request("PUT", "/k", headers, plain)
        assert client.send_request("PUT", "/k", signing, signed).code

    check()


def peak_bytes(client: Client, target: str, headers: dict[str, str], body: bytes) -> int:
    """Return the peak memory used to refuse an unsigned request body."""
    tracemalloc.start()
    try:
        assert client.send_request("PUT", target, headers, body, signs=False).code
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_short_chunks_take_no_memory(client: Client) -> None:
    headers = WRAPPED | {"x-amz-decoded-content-length": "5000", "content-md5": "A" * 22 + "=="}
    assert peak_bytes(client, "?tagging", headers, b"1\r\nx\r\n" * 5000 + b"0\r\n\r\n") < 1 << 20


def test_short_chunks_of_a_large_object_are_hashed_as_they_arrive(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    monkeypatch.setattr(writing, "DUE_MAX", 100)
    monkeypatch.setattr(checking, "DUE_MAX", 100)
    monkeypatch.setattr(
        checking, "run_hashing", lambda due: (taken.append(len(due)), run_hashing(due))
    )
    rest = bytes(writing.SMALL_BYTES)
    body = b"1\r\nx\r\n" * 1000 + b"%x\r\n%s\r\n0\r\n\r\n" % (len(rest), rest)
    headers = WRAPPED | {"x-amz-decoded-content-length": str(1000 + len(rest))}
    whole = b"x" * 1000 + rest
    etag = client.send_request("PUT", "/long", headers, body).headers["etag"]
    assert etag == f'"{hashlib.md5(whole).hexdigest()}"'
    assert max(taken) == 100


# --- documents

TAG = "<Tag><Key>a</Key><Value>b</Value></Tag>"
TAGS = f"<Tagging><TagSet>{TAG}</TagSet></Tagging>"
DOCUMENTS = {
    "PUT ?tagging": TAGS,
    "PUT /k?tagging": TAGS,
    "PUT ?versioning":
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    "PUT ?acl": "<AccessControlPolicy><AccessControlList><Grant><Grantee><ID>root</ID></Grantee>"
        "</Grant></AccessControlList></AccessControlPolicy>",
    "PUT ?cors": "<CORSConfiguration><CORSRule><AllowedOrigin>*</AllowedOrigin>"
        "<AllowedMethod>GET</AllowedMethod><ExposeHeader>etag</ExposeHeader>"
        "<MaxAgeSeconds>1</MaxAgeSeconds></CORSRule></CORSConfiguration>",
    "PUT ?lifecycle": f"<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter><And>{TAG}"
        "<ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter><Expiration><Days>1</Days>"
        "<Date>2100-01-01T00:00:00Z</Date></Expiration></Rule></LifecycleConfiguration>",
    "POST ?delete": "<Delete><Object><Key>k</Key><VersionId>null</VersionId><Size>7</Size>"
        "<LastModifiedTime>2100-01-01T00:00:00Z</LastModifiedTime></Object></Delete>",
    "POST /k?uploadId=UPLOAD": "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>"
        "<ETag>9dd4e461268c8034f5c8564e155c67a6</ETag></Part></CompleteMultipartUpload>",
}  # fmt: skip
TEXTS = (
    "",
    DIGITS,
    "9" * 25,
    "-1",
    "a&#13;\nb",
    "\u20ac",
    FAR,
    "9999-12-31T23:00:00-01:00",
    "<a/>",
)
"""Unusual values that the fuzz test puts into every text node of each S3 XML request."""


@pytest.mark.parametrize("line", DOCUMENTS)
def test_documents(client: Client, line: str) -> None:
    method, target = line.split()
    good = DOCUMENTS[line]

    def send(body: bytes) -> Reply:
        response = client.send_request(method, target, body=body)
        if method == "PUT" and not response.code:
            assert client.send_request("GET", target, {"origin": "http://a"}).status == 200
        return response

    for match, text in itertools.product(re.finditer(r"(?<=>)[^<]+", good), TEXTS):
        send((good[: match.start()] + text + good[match.end() :]).encode())
    assert not send(good.encode()).code

    @few
    @given(spliced(b'<?xml version="1.0" encoding="UTF-8"?>' + good.encode()))
    @example(b"<a>" * 50_000 + b"</a>" * 50_000)
    @example(b'<?xml version="1.0" encoding="hex"?><a/>')
    @example(b'<?xml version="1.0" encoding="big5"?><a/>')
    def check(body: bytes) -> None:
        send(body)

    check()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-le", "utf-16-be"])
def test_declarations_are_refused_in_every_encoding(client: Client, encoding: str) -> None:
    declared = '<!DOCTYPE Tagging [<!ENTITY e "a">]>' + TAGS.replace(">a<", ">&e;<")
    assert (
        client.send_request("PUT", "?tagging", body=declared.encode(encoding)).code
        == "MalformedXML"
    )
    assert client.send_request("PUT", "?tagging", body=TAGS.encode(encoding)).status == 204


def test_namespaces_are_ignored_and_take_no_memory(client: Client) -> None:
    assert parse(b'<s:A xmlns:s="x" xmlns="y"><B>b<!-- c -->d</B></s:A>', "A").get("B") == "bd"
    body = f'<a xmlns="{"x" * 20_000}">{"".join(f"<b{n}/>" for n in range(1000))}</a>'
    assert peak_bytes(client, "?tagging", {}, body.encode()) < 4 << 20


def test_wildcards_in_cors_rules_match_quickly(client: Client) -> None:
    rules = DOCUMENTS["PUT ?cors"].replace("*", STARS)
    assert client.send_request("PUT", "?cors", body=rules.encode()).status == 200
    assert "vary" not in client.send_request("GET", "/k", {"origin": MANY}).headers
    assert "vary" in client.send_request("GET", "/k", {"origin": MANY + "b"}).headers


# --- policies

STATEMENT = {
    "Effect": "Allow", "Principal": "*", "Action": "s3:Get*", "Resource": "arn:aws:s3:::*",
    "Condition": {"StringLike": {"aws:Referer": "*"}},
}  # fmt: skip


def test_policies(client: Client) -> None:
    operators = st.sampled_from(["StringLike", "IpAddress", "NumericLessThan", "Null", "Bool"])
    conditions = st.builds(
        lambda o, v: {"Condition": {o: {"aws:Referer": v}}}, operators, json_values
    )

    @examples(25)
    @given(st.dictionaries(st.sampled_from(list(STATEMENT)), json_values, max_size=1) | conditions)
    @example({"Effect": []})
    @example({"Resource": 1})
    @example({"Action": True})
    @example({"Resource": f"arn:aws:s3:::*/{STARS}"})
    @example({"Condition": {"StringLike": {"aws:Referer": STARS}}})
    def check(changes: dict[str, Any]) -> None:
        body = json.dumps({"Statement": [STATEMENT | changes]}).encode()
        assert client.send_request("PUT", "?policy", body=body).code in {"", "MalformedPolicy"}
        response = client.send_request("GET", f"/{MANY}", {"referer": MANY}, signs=False)
        assert response.code in {"NoSuchKey", "AccessDenied"}

    check()


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"[" * 50_000, "MalformedPolicy"),
        (b'{"Statement": %b}' % DIGITS.encode(), "MalformedPolicy"),
        (b'{"Statement": "\\udc00"}', "MalformedPolicy"),
        (b'{"Statement": [], "Id": "%b"}' % (b"x" * 70_000), "EntityTooLarge"),
    ],
    ids=["deep", "digits", "surrogate", "long"],
)
def test_malformed_policies(client: Client, body: bytes, code: str) -> None:
    assert client.send_request("PUT", "?policy", body=body).code == code
    assert client.send_request("PUT", "?policy", body=body, signs=False).code == "AccessDenied"


# --- forms

FORM = {"content-type": "multipart/form-data; boundary=B"}
FIELDS = {
    "key": "${filename}", "tagging": TAGS, "content-type": "a/b", "x-amz-meta-a": "b",
    "success_action_redirect": "http://a.example/", "content-encoding": "gzip",
}  # fmt: skip


def form(fields: Mapping[str, bytes], policy: bytes | None = None) -> bytes:
    """Build a signed upload form, by default with a policy that allows it."""
    conditions = [["starts-with", f"${name}", ""] for name in (*fields, "bucket")]
    allowing = json.dumps({"expiration": "2100-01-01T00:00:00Z", "conditions": conditions})
    text = base64.b64encode(allowing.encode() if policy is None else policy)
    signature = base64.b64encode(hmac.digest(ROOT.secret.encode(), text, "sha1"))
    fields = {"key": b"k", **fields, "policy": text, "awsaccesskeyid": b"ROOT"}
    part = b'--B\r\nContent-Disposition: form-data; name="%b"%b\r\n\r\n%b\r\n'
    parts = [part % (n.encode(), b"", v) for n, v in {**fields, "signature": signature}.items()]
    return b"".join(parts) + part % (b"file", b'; filename="f"', b"bytes") + b"--B--\r\n"


def test_forms(client: Client) -> None:
    good = form({name: value.encode() for name, value in FIELDS.items()})
    assert client.send_request("POST", "", FORM, good, signs=False).status == 303
    policies = st.builds(
        lambda end, item: json.dumps({"expiration": end, "conditions": [item]}).encode(),
        st.just("2100-01-01T00:00:00Z") | json_values, json_values,
    )  # fmt: skip
    version_4 = {"x-amz-algorithm": b"AWS4-HMAC-SHA256", "x-amz-signature": b"0"}

    @examples(50)
    @given(spliced(good) | changed(FIELDS).map(form) | policies.map(lambda item: form({}, item)))
    @example(form({}, b"[" * 10_000))
    @example(form({"key": b"k", "redirect": b"http://["}))
    @example(form({"key": b"k", "redirect": b"http://a/\0"}))
    @example(form({"key": b"k", "x-amz-meta-a": b"\xff"}))
    @example(form({"key": b"k", **{name: value.encode() for name, value in WRAPPED.items()}}))
    @example(form(version_4 | {"x-amz-credential": b"ROOT/\xff/r/s3/aws4_request"}))
    @example(b"--B\r\nContent-Disposition:" + b';name="\\' * 500 + b";" + b" " * 4000)
    def check(body: bytes) -> None:
        client.send_request("POST", "", FORM, body, signs=False)

    check()
    for kind in (" " * 30_000, "boundary= " * 3000, 'boundary="' * 3000):
        headers = {"content-type": f"multipart/form-data;{kind}"}
        assert client.send_request("POST", "", headers, good, signs=False).code


@pytest.mark.parametrize(
    "body",
    [b"--B\r\n" + b"x: y\r\n" * 20_000, form({f"{n:01000}": b"" for n in range(100)}, b"{}")],
    ids=["lines", "names"],
)
def test_form_part_headers_are_limited(client: Client, body: bytes) -> None:
    assert (
        client.send_request("POST", "", FORM, body, signs=False).code
        == "MaxPostPreDataLengthExceeded"
    )


# --- damaged attributes of the gateway

words = st.sampled_from(["", "a\r\nb", "a/b", "<", "\0", "x" * 300, "Content-Length", "sha1"])
stored_values = json_values | words | st.dictionaries(words, words) | st.lists(st.integers(-9, 9))


def test_corrupt_object_metadata(gateway: Served) -> None:
    @few
    @given(
        st.dictionaries(
            st.sampled_from(metadata.ObjectMetadata.__struct_fields__), stored_values, max_size=2
        )
    )
    @example({"id": "a\r\nb"})
    @example({"id": "a/b"})
    @example({"checksum": {"<": "a"}})
    @example({"checksum": {"sha1": "a\r\nb"}})
    @example({"headers": {"transfer-encoding": "chunked"}})
    @example({"parts": [-3, 8]})
    @example({"parts": [99]})
    def check(fields: dict[str, Any]) -> None:
        client = Client(gateway)
        client.send_request("PUT", "?versioning", body=DOCUMENTS["PUT ?versioning"].encode())
        whole = {"version": client.attr("/k").data_version, "etag": "e"}
        client.set_xattr(client.attr("/k").ino, metadata.XATTR, json.dumps(whole | fields).encode())
        headers = {"x-amz-checksum-mode": "ENABLED", "x-amz-object-attributes": "Checksum"}
        for target in ("/k", "/k?attributes", "/k?tagging", "?versions"):
            assert client.send_request("GET", target, headers).status == 200
        assert "--" not in client.send_request("GET", "/k?partNumber=1").headers["content-range"]
        assert client.send_request("DELETE", "/k").status == 204

    check()


def test_corrupt_upload_records(gateway: Served) -> None:
    @few
    @given(
        st.dictionaries(
            st.sampled_from(uploads.Record.__struct_encode_fields__), stored_values, max_size=2
        )
    )
    @example({"algorithm": "sha1"})
    @example({"notes": {"checksum": {"<": "a"}}})
    def check(fields: dict[str, Any]) -> None:
        client = Client(gateway)
        summed = {"x-amz-sdk-checksum-algorithm": "sha1"}
        client.send_request("PUT", "/k?uploadId=UPLOAD&partNumber=1", summed, b"x")
        record = {"key": "k", "user": "root", "notes": {}} | fields
        client.set_xattr(
            gateway.hidden(client.bucket, UPLOADS, client.upload.encode()),
            uploads.XATTR,
            json.dumps(record).encode(),
        )
        assert client.send_request("GET", "?uploads").status == 200
        line = "POST /k?uploadId=UPLOAD"
        client.send_request(*line.split(), body=DOCUMENTS[line].encode())

    check()


def test_stray_entries_among_uploads_and_parts(client: Client) -> None:
    files, upload = client.served.world.clients["gateway"], client.upload.encode()
    part = client.served.hidden(client.bucket, UPLOADS, upload, b"00001")
    for path in ([UPLOADS], [UPLOADS, upload]):
        client.served.do(files.link, part, client.served.hidden(client.bucket, *path), b"\xff")
    client.served.do(files.sync)
    assert client.send_request("GET", "?uploads").body.count(b"<Upload>") == 1
    assert client.send_request("GET", "/k?uploadId=UPLOAD").body.count(b"<Part>") == 1


def test_corrupt_bucket_settings(gateway: Served) -> None:
    @few
    @given(st.sampled_from(BucketConfiguration.__struct_fields__), stored_values.map(json.dumps))
    @example("policy", "{")
    @example("expiry", json.dumps([{"date_ms": 10**20}]))
    @example("cors", '[{"x":' + "[" * 50_000)
    def check(name: str, value: str) -> None:
        client = Client(gateway)
        client.set_xattr(client.attr("").ino, PREFIX + name.encode(), value.encode())
        with suppress(Corrupt):
            gateway.do(read_settings, gateway.files, client.attr("").ino)
            for word in ("cors", "lifecycle", "policy", "tagging", "versioning"):
                client.send_request("GET", f"?{word}", {"origin": "http://a"})

    check()
    gateway.do(gateway.gateway.expiry.run_once)
