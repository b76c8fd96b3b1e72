"""Whatever a client sends, or a program notes on a mount, the gateway answers or refuses by name.

Requests go to `Gateway.answer` without a socket, so what it raises fails the test. They are signed
after they were damaged, so the damage reaches what reads behind the signature.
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
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cfs.core.errors import Corrupt
from cfs.fs.gate.s3 import checking, notes, uploads, writing
from cfs.fs.gate.s3.documents import parse
from cfs.fs.gate.s3.payload import carry_out
from cfs.fs.gate.s3.settings import PREFIX, Settings, read_settings
from cfs.fs.gate.s3.signature import parse_query, signing_key
from cfs.net.http import head
from cfs.net.http.body import StreamBody
from cfs.net.http.message import Request
from tests.unit.damage import DIGITS, ODD, json_values, quickly, seeded, spliced
from tests.unit.fs.gate.s3.served import ROOT, Served, serve

pytestmark = pytest.mark.slow

NUMBERS = itertools.count(1)
DATE = "Mon, 01 Jan 2024 00:00:00 GMT"
FAR = "Mon, 01 Jan 99999999999999999999 00:00:00 GMT"
STARS = "*a" * 7 + "*b"
MANY = "a" * 60
"""A regular expression takes many seconds to find that this does not fit `STARS`."""
few = settings(seeded, max_examples=10)


class Said(NamedTuple):
    """An answer; `code` is that of an error."""

    status: int
    code: str
    headers: Mapping[str, str]
    body: bytes


class Ended:
    """A stream that has no more than what came with the head."""

    async def receive_into(self, _buffer: memoryview) -> int:
        return 0


class Client:
    """Asks of a bucket of its own, which has the object `k` and an upload to it."""

    def __init__(self, served: Served) -> None:
        self.served = served
        self.bucket = f"decoders-{next(NUMBERS)}"
        assert self.ask("PUT", "").status == self.ask("PUT", "/k", body=b"bytes").status == 200
        begun = self.ask("POST", "/k?uploads").body
        self.upload = parse(begun, "InitiateMultipartUploadResult").get("UploadId")
        self.etag = self.ask("PUT", "/k?uploadId=UPLOAD&partNumber=1", body=b"x").headers["etag"]

    def ask(
        self, method: str, target: str, headers: Mapping[str, str] | None = None,
        body: bytes = b"", *, signs: bool = True,
    ) -> Said:  # fmt: skip
        """Send a request; fail unless the answer can be sent, and is no fault of the server."""
        path, _, query = target.replace("UPLOAD", getattr(self, "upload", "")).partition("?")
        path = f"/{self.bucket}{path}"
        sent = {"host": "h", **(headers or {})}
        if signs:
            sent = _signed(method, path, query, sent)
        found = head.parse(bytearray(b"PUT / HTTP/1.0\r\ncontent-length: %d\r\n\r\n" % len(body)))
        request = Request(
            id="1", method=method, path=path, query=query, headers=sent, peer="127.0.0.1",
            body=StreamBody(found, Ended(), bytearray(body)), secure=False,
        )  # fmt: skip
        with quickly(2.0):
            answer = self.served.do(self.served.gateway.answer, request)
        assert answer.status != 500, answer.body
        head.compose(answer.status, answer.headers)
        assert not {"content-length", "transfer-encoding"} & set(map(str.lower, answer.headers))
        code = ""
        if answer.body[:5] == b"<?xml":
            code = ET.fromstring(answer.body).findtext("Code", "")
        return Said(answer.status, code, answer.headers, answer.body)

    def note(self, path: str, name: bytes, value: bytes) -> None:
        """Set an attribute as a program on a mount does."""
        files = self.served.files
        self.served.do(files.setxattr, self.attr(path).ino, name, value)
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
    said = f"Credential=ROOT/{scope}, SignedHeaders={';'.join(names)}, Signature={signature}"
    return {"authorization": f"AWS4-HMAC-SHA256 {said}", **headers}


def _now() -> tuple[str, str]:
    """Give the stamp and the scope of a signature."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    return stamp, f"{stamp[:8]}/r/s3/aws4_request"


@pytest.fixture(scope="module")
def gateway() -> Iterator[Served]:
    """Not the one of the other tests: these leave buckets that cannot be opened."""
    with serve() as served:
        yield served


@pytest.fixture
def client(gateway: Served) -> Client:
    return Client(gateway)


def changed(good: Mapping[str, str]) -> st.SearchStrategy[dict[str, bytes]]:
    """Give names and values, one or two of the values damaged."""
    whole = {name: value.encode() for name, value in good.items()}
    one = st.one_of(
        st.tuples(st.just(name), spliced(value) | st.sampled_from(ODD))
        for name, value in whole.items()
    )
    return st.lists(one, min_size=1, max_size=2).map(lambda some: whole | dict(some))


def as_query(values: Mapping[str, bytes]) -> str:
    return "&".join(f"{name}={quote(value)}" for name, value in values.items())


def as_headers(values: Mapping[str, bytes]) -> dict[str, str]:
    """Give what HTTP lets through."""
    return {n: v.translate(None, b"\0\r\n\v\f").decode("latin-1") for n, v in values.items()}


# --- signatures


def presigned(**changes: str) -> dict[str, str]:
    stamp, scope = _now()
    said = {
        "Algorithm": "AWS4-HMAC-SHA256", "Credential": f"ROOT/{scope}", "Date": stamp,
        "Expires": "3600", "SignedHeaders": "host", "Signature": "00", "Content-Sha256": "x",
    }  # fmt: skip
    return {f"X-Amz-{name}": value for name, value in (said | changes).items()}


def test_signatures(client: Client) -> None:
    old = {"AWSAccessKeyId": "ROOT", "Signature": "AA==", "Expires": "9999999999", "versionId": "a"}
    headers = _signed("GET", "/other", "", {"host": "h", "date": DATE})

    @settings(seeded, max_examples=25)
    @given(changed(presigned()), changed(old), changed(headers))
    def check(new: dict[str, bytes], old: dict[str, bytes], headers: dict[str, bytes]) -> None:
        assert client.ask("GET", f"/k?{as_query(new)}", signs=False).code
        assert client.ask("GET", f"/k?{as_query(old)}", signs=False).code
        assert client.ask("GET", "/k", as_headers(headers), signs=False).code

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
def test_odd_addresses(client: Client, name: str, value: str, code: str) -> None:
    values = presigned(**{name: value.replace("DAY", _now()[0][:8])})
    query = "&".join(map("=".join, values.items()))
    said = client.ask("GET", f"/k?{query}", {"x": "x" * 2000}, signs=False)
    assert said.code == code
    assert len(said.body) < 20_000


def test_odd_times_of_signatures(client: Client) -> None:
    old = f"/k?AWSAccessKeyId=ROOT&Signature=x&Expires={DIGITS}"
    assert client.ask("GET", old, signs=False).code == "AccessDenied"
    assert client.ask("GET", "/k", {"x-amz-date": "", "date": FAR}).code == "AccessDenied"
    for stamp in ("20240230T000000Z", "20240101T250000Z", "00000101T000000Z", "20240101T000000"):
        assert client.ask("GET", "/k", {"x-amz-date": stamp}).code == "AccessDenied"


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

    def ask(values: dict[str, bytes]) -> Said:
        values = {n: v.replace(b"BUCKET", client.bucket.encode()) for n, v in values.items()}
        target = f"{path}?{as_query({n: values[n] for n in query})}"
        return client.ask(method, target, as_headers({n: values[n] for n in headers}))

    assert not ask({n: v.encode() for n, v in (query | headers).items()}).code

    @few
    @given(changed(query | headers))
    def check(values: dict[str, bytes]) -> None:
        ask(values)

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
def test_odd_requests(client: Client, name: str) -> None:
    method, target, headers, code = ODD_REQUESTS[name]
    assert client.ask(method, target, headers).code == code


# --- bodies in chunks


def test_chunks_and_trailers(client: Client) -> None:
    plain = b"3\r\none\r\n0\r\nx-amz-checksum-crc32:emyG8Q==\r\n\r\n"
    mark = b";chunk-signature=" + b"0" * 64
    signed = b"3%b\r\none\r\n0%b\r\nx-amz-trailer-signature:0\r\n\r\n" % (mark, mark)
    headers = WRAPPED | {"x-amz-trailer": "x-amz-checksum-crc32"}
    signing = headers | {"x-amz-content-sha256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER"}
    assert client.ask("PUT", "/k", headers, plain).status == 200

    @settings(seeded, max_examples=25)
    @given(spliced(plain), spliced(signed))
    def check(plain: bytes, signed: bytes) -> None:
        client.ask("PUT", "/k", headers, plain)
        assert client.ask("PUT", "/k", signing, signed).code

    check()


def peak_bytes(client: Client, target: str, headers: dict[str, str], body: bytes) -> int:
    """Give how much memory it takes to refuse a document that nobody signed."""
    tracemalloc.start()
    try:
        assert client.ask("PUT", target, headers, body, signs=False).code
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_short_chunks_take_no_memory(client: Client) -> None:
    headers = WRAPPED | {"x-amz-decoded-content-length": "5000", "content-md5": "A" * 22 + "=="}
    assert peak_bytes(client, "?tagging", headers, b"1\r\nx\r\n" * 5000 + b"0\r\n\r\n") < 1 << 20


def test_short_chunks_of_a_long_object_are_digested_as_they_come(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    taken: list[int] = []
    monkeypatch.setattr(writing, "DUE_MAX", 100)
    monkeypatch.setattr(checking, "DUE_MAX", 100)
    monkeypatch.setattr(checking, "carry_out", lambda due: (taken.append(len(due)), carry_out(due)))
    rest = bytes(writing.SMALL_BYTES)
    body = b"1\r\nx\r\n" * 1000 + b"%x\r\n%s\r\n0\r\n\r\n" % (len(rest), rest)
    headers = WRAPPED | {"x-amz-decoded-content-length": str(1000 + len(rest))}
    whole = b"x" * 1000 + rest
    etag = client.ask("PUT", "/long", headers, body).headers["etag"]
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
"""Each takes the place of every text of every document."""


@pytest.mark.parametrize("line", DOCUMENTS)
def test_documents(client: Client, line: str) -> None:
    method, target = line.split()
    good = DOCUMENTS[line]

    def send(body: bytes) -> Said:
        said = client.ask(method, target, body=body)
        if method == "PUT" and not said.code:
            assert client.ask("GET", target, {"origin": "http://a"}).status == 200
        return said

    for found, text in itertools.product(re.finditer(r"(?<=>)[^<]+", good), TEXTS):
        send((good[: found.start()] + text + good[found.end() :]).encode())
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
    assert client.ask("PUT", "?tagging", body=declared.encode(encoding)).code == "MalformedXML"
    assert client.ask("PUT", "?tagging", body=TAGS.encode(encoding)).status == 204


def test_namespaces_mean_nothing_and_take_no_memory(client: Client) -> None:
    assert parse(b'<s:A xmlns:s="x" xmlns="y"><B>b<!-- c -->d</B></s:A>', "A").get("B") == "bd"
    body = f'<a xmlns="{"x" * 20_000}">{"".join(f"<b{n}/>" for n in range(1000))}</a>'
    assert peak_bytes(client, "?tagging", {}, body.encode()) < 4 << 20


def test_stars_in_rules_take_no_time(client: Client) -> None:
    rules = DOCUMENTS["PUT ?cors"].replace("*", STARS)
    assert client.ask("PUT", "?cors", body=rules.encode()).status == 200
    assert "vary" not in client.ask("GET", "/k", {"origin": MANY}).headers
    assert "vary" in client.ask("GET", "/k", {"origin": MANY + "b"}).headers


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

    @settings(seeded, max_examples=25)
    @given(st.dictionaries(st.sampled_from(list(STATEMENT)), json_values, max_size=1) | conditions)
    @example({"Effect": []})
    @example({"Resource": 1})
    @example({"Action": True})
    @example({"Resource": f"arn:aws:s3:::*/{STARS}"})
    @example({"Condition": {"StringLike": {"aws:Referer": STARS}}})
    def check(changes: dict[str, Any]) -> None:
        body = json.dumps({"Statement": [STATEMENT | changes]}).encode()
        assert client.ask("PUT", "?policy", body=body).code in {"", "MalformedPolicy"}
        said = client.ask("GET", f"/{MANY}", {"referer": MANY}, signs=False)
        assert said.code in {"NoSuchKey", "AccessDenied"}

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
def test_odd_policies(client: Client, body: bytes, code: str) -> None:
    assert client.ask("PUT", "?policy", body=body).code == code
    assert client.ask("PUT", "?policy", body=body, signs=False).code == "AccessDenied"


# --- forms

FORM = {"content-type": "multipart/form-data; boundary=B"}
FIELDS = {
    "key": "${filename}", "tagging": TAGS, "content-type": "a/b", "x-amz-meta-a": "b",
    "success_action_redirect": "http://a.example/", "content-encoding": "gzip",
}  # fmt: skip


def form(fields: Mapping[str, bytes], policy: bytes | None = None) -> bytes:
    """Give a form that is signed; its policy allows it, unless another is given."""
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
    assert client.ask("POST", "", FORM, good, signs=False).status == 303
    policies = st.builds(
        lambda end, one: json.dumps({"expiration": end, "conditions": [one]}).encode(),
        st.just("2100-01-01T00:00:00Z") | json_values, json_values,
    )  # fmt: skip
    version_4 = {"x-amz-algorithm": b"AWS4-HMAC-SHA256", "x-amz-signature": b"0"}

    @settings(seeded, max_examples=50)
    @given(spliced(good) | changed(FIELDS).map(form) | policies.map(lambda one: form({}, one)))
    @example(form({}, b"[" * 10_000))
    @example(form({"key": b"k", "redirect": b"http://["}))
    @example(form({"key": b"k", "redirect": b"http://a/\0"}))
    @example(form({"key": b"k", "x-amz-meta-a": b"\xff"}))
    @example(form({"key": b"k", **{name: value.encode() for name, value in WRAPPED.items()}}))
    @example(form(version_4 | {"x-amz-credential": b"ROOT/\xff/r/s3/aws4_request"}))
    @example(b"--B\r\nContent-Disposition:" + b';name="\\' * 500 + b";" + b" " * 4000)
    def check(body: bytes) -> None:
        client.ask("POST", "", FORM, body, signs=False)

    check()
    for kind in (" " * 30_000, "boundary= " * 3000, 'boundary="' * 3000):
        headers = {"content-type": f"multipart/form-data;{kind}"}
        assert client.ask("POST", "", headers, good, signs=False).code


@pytest.mark.parametrize(
    "body",
    [b"--B\r\n" + b"x: y\r\n" * 20_000, form({f"{n:01000}": b"" for n in range(100)}, b"{}")],
    ids=["lines", "names"],
)
def test_the_heads_of_a_form_are_bounded(client: Client, body: bytes) -> None:
    assert client.ask("POST", "", FORM, body, signs=False).code == "MaxPostPreDataLengthExceeded"


# --- what programs on a mount can set

words = st.sampled_from(["", "a\r\nb", "a/b", "<", "\0", "x" * 300, "Content-Length", "sha1"])
noted = json_values | words | st.dictionaries(words, words) | st.lists(st.integers(-9, 9))


def test_notes(gateway: Served) -> None:
    @few
    @given(st.dictionaries(st.sampled_from(notes.Notes.__struct_fields__), noted, max_size=2))
    @example({"id": "a\r\nb"})
    @example({"id": "a/b"})
    @example({"checksum": {"<": "a"}})
    @example({"checksum": {"sha1": "a\r\nb"}})
    @example({"headers": {"transfer-encoding": "chunked"}})
    @example({"parts": [-3, 8]})
    @example({"parts": [99]})
    def check(said: dict[str, Any]) -> None:
        client = Client(gateway)
        client.ask("PUT", "?versioning", body=DOCUMENTS["PUT ?versioning"].encode())
        whole = {"version": client.attr("/k").data_version, "etag": "e"}
        client.note("/k", notes.XATTR, json.dumps(whole | said).encode())
        wishes = {"x-amz-checksum-mode": "ENABLED", "x-amz-object-attributes": "Checksum"}
        for target in ("/k", "/k?attributes", "/k?tagging", "?versions"):
            assert client.ask("GET", target, wishes).status == 200
        assert "--" not in client.ask("GET", "/k?partNumber=1").headers["content-range"]
        assert client.ask("DELETE", "/k").status == 204

    check()


def test_records_of_uploads(gateway: Served) -> None:
    @few
    @given(st.dictionaries(st.sampled_from(uploads.Record.__struct_fields__), noted, max_size=2))
    @example({"algorithm": "sha1"})
    @example({"notes": {"checksum": {"<": "a"}}})
    def check(said: dict[str, Any]) -> None:
        client = Client(gateway)
        summed = {"x-amz-sdk-checksum-algorithm": "sha1"}
        client.ask("PUT", "/k?uploadId=UPLOAD&partNumber=1", summed, b"x")
        record = {"key": "k", "user": "root", "notes": {}} | said
        client.note(f"/.s3/uploads/{client.upload}", uploads.XATTR, json.dumps(record).encode())
        assert client.ask("GET", "?uploads").status == 200
        line = "POST /k?uploadId=UPLOAD"
        client.ask(*line.split(), body=DOCUMENTS[line].encode())

    check()


def test_other_names_among_uploads_and_parts(client: Client) -> None:
    files, part = client.served.files, client.attr(f"/.s3/uploads/{client.upload}/00001").ino
    for path in ("", f"/{client.upload}"):
        client.served.do(files.link, part, client.attr(f"/.s3/uploads{path}").ino, b"\xff")
    client.served.do(files.sync)
    assert client.ask("GET", "?uploads").body.count(b"<Upload>") == 1
    assert client.ask("GET", "/k?uploadId=UPLOAD").body.count(b"<Part>") == 1


def test_settings(gateway: Served) -> None:
    @few
    @given(st.sampled_from(Settings.__struct_fields__), noted.map(json.dumps))
    @example("policy", "{")
    @example("expiry", json.dumps([{"date_ms": 10**20}]))
    @example("cors", '[{"x":' + "[" * 50_000)
    def check(name: str, value: str) -> None:
        client = Client(gateway)
        client.note("", PREFIX + name.encode(), value.encode())
        with suppress(Corrupt):
            gateway.do(read_settings, gateway.files, client.attr("").ino)
            for word in ("cors", "lifecycle", "policy", "tagging", "versioning"):
                client.ask("GET", f"?{word}", {"origin": "http://a"})

    check()
    gateway.do(gateway.gateway.expiry.look)
