"""A read-only client of MinIO's S3 and admin APIs. Calls block, and may come from any thread.

obstore, which `cfs.fs.bucket` uses, has no requests for versions, tags or bucket settings.
"""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import closing
from typing import NamedTuple, TypeVar, TypeVarTuple
from urllib.parse import parse_qsl, quote, unquote_to_bytes, urlencode, urlsplit

from awscrt import auth
from awscrt.http import HttpHeaders, HttpRequest
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cfs.core.errors import Refused, Unavailable
from cfs.fs.gateway.s3.protocol.documents import Tree, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal, read_iso_date
from cfs.net.http.blocking import ClientThread
from cfs.net.http.client import Client, RequestFailure, Response, UntrustedServer

TIMEOUT_S = 120.0
DOCUMENT_BYTES_MAX = 64 << 20
"""More than a page of 1,000 versions with their metadata, or the export of 1,000 users."""
PAGE_MAX = 1000
_SEALED_BYTES = (16 << 10) + 16
_DETAIL = r"<{0}>([^<]*)</{0}>|\"{0}\":\s*\"([^\"]*)\""
"""Matches a field of an error, which is XML in the S3 API and JSON in the admin API."""
_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class Rejected(Refused):
    """MinIO has answered a request with an error that a repetition would not cure."""

    def __init__(
        self, message: str, status: int, name: str = "", *, is_marker: bool = False
    ) -> None:
        super().__init__(message)
        self.status = status
        self.name = name
        """The S3 error code."""
        self.is_marker = is_marker
        """Whether the key exists, and its newest version is a delete marker."""


class Version(NamedTuple):
    """A version, a delete marker or an unversioned object in MinIO's listing."""

    key: bytes
    id: str
    modified_ns: int
    is_marker: bool
    etag: str
    size: int
    headers: Mapping[str, str] | None
    """The stored headers, which include its lock; None if the listing does not have them."""
    tags: Mapping[str, str]


class VersionPage(NamedTuple):
    """Versions by key, newest first."""

    versions: list[Version]
    after: dict[str, str] | None
    """The parameters that select the next page; None after the last."""


class Download:
    """A response whose body has not been read yet. Closing it frees its connection."""

    def __init__(self, source: Source, response: Response) -> None:
        self._source, self._response = source, response
        self.status, self.headers = response.status, response.headers

    def read_into(self, buffer: memoryview) -> int:
        """Read a part of the body; return 0 at its end. Raises Unavailable."""
        return self._source.call(self._response.read_into, buffer)

    def read(self) -> bytes:
        """Read a body that is a document. Raises Unavailable, Refused."""
        data = self._source.call(self._response.read, DOCUMENT_BYTES_MAX)
        if len(data) == DOCUMENT_BYTES_MAX:
            raise Refused(f"{self._source.url} sends a document of {len(data)} bytes or more")
        return data

    def close(self) -> None:
        """Keep the connection for another request if the body was read, or else end it."""
        self._source.thread.release(self._response)


class Source:
    """One MinIO deployment. Every call raises Unavailable, or Rejected."""

    def __init__(self, url: str, access: str, secret: str, ca_certificate: str = "") -> None:
        """Prepare the client, without a request. Raises Refused."""
        self.url, self.access, self.secret = url.rstrip("/"), access, secret
        self._region = "us-east-1"
        if not re.fullmatch(r"https?://([\w.-]+|\[[0-9a-f:.]+\])(:\d{1,5})?", self.url, re.ASCII):
            shown = re.sub(r"^(\w+://)?.*@", r"\1USER@", url)  # it may have a password
            raise Refused(f"{shown!r} is not MinIO's S3 address; write one like http://minio:9000")
        if not re.fullmatch(r"[!-~]+", access):
            raise Refused(f"{access!r} is not an access key; give the name of MinIO's root user")
        self._host = urlsplit(self.url).netloc
        if ca_certificate and not url.startswith("https"):
            raise Refused(f"{url} does not use TLS; omit --ca, or write https://")
        self._client = Client(ca=ca_certificate, silence_s=TIMEOUT_S, direct_first=True)
        self.thread = ClientThread(self._client)

    def admin(self, name: str, **query: str) -> bytes:
        """Return the answer to a request of the admin API."""
        with closing(self._open("GET", f"/minio/admin/v3/{name}", query)) as response:
            return response.read()

    def inspect(self, bucket: str, pattern: str) -> set[str]:
        """Return the paths in a bucket's directory that match a pattern, on any drive.

        This is the request of `mc support inspect`. A directory's path ends with a slash.
        """
        try:
            answer = self.admin("inspect-data", volume=bucket, file=pattern)
            names = zipfile.ZipFile(io.BytesIO(_unsealed(answer))).namelist()
        except Rejected as error:
            if error.status == 501:  # its objects are plain files, so none is below another
                return set()
            raise
        except (InvalidTag, ValueError, zipfile.BadZipFile):
            raise Refused(f"{self.url} sends no list of files that can be read") from None
        if "GetRawData-err.txt" in names:
            raise Refused(f"{self.url} cannot read its drives")
        path = re.compile(rf"/{re.escape(bucket)}/((?:[^/]+/){{{pattern.count('/')}}}[^/]+/?)\Z")
        return {match[1] for match in map(path.search, names) if match}

    def buckets(self) -> list[str]:
        """Return the names of all buckets."""
        return list(self.creation_times())

    def creation_times(self) -> dict[str, int]:
        """Return when each bucket was created, in Unix milliseconds."""
        with closing(self._open("GET", "/", {})) as response:
            listing = parse(response.read(), "ListAllMyBucketsResult")
        buckets = [bucket for group in listing.all("Buckets") for bucket in group.all()]
        return {one.get("Name"): time_ms(one.get("CreationDate")) for one in buckets}

    def setting(self, bucket: str, subresource: str) -> bytes:
        """Return the document of a bucket's setting; an empty one if it is not set."""
        try:
            with closing(self._open("GET", f"/{bucket}", {subresource: ""})) as response:
                return response.read()
        except Rejected as error:
            if error.status in {404, 501} and error.name != "NoSuchBucket":
                return b""
            raise

    def versions(
        self, bucket: str, after: Mapping[str, str], *, described: bool = True
    ) -> VersionPage:
        """List a page of versions. `after` may also have a prefix."""
        query = {"versions": "", "encoding-type": "url", "max-keys": str(PAGE_MAX), **after}
        query |= {"metadata": "true"} if described else {}
        with closing(self._open("GET", f"/{bucket}", query)) as response:
            data = response.read()
        try:
            listing = parse(data, "ListVersionsResult")
        except S3Error:
            if described:  # MinIO uses the names of metadata as XML tags, whether valid or not
                return self.versions(bucket, after, described=False)
            raise
        versions = [
            _version(one) for one in listing.all() if one.name in {"Version", "DeleteMarker"}
        ]
        if not listing.flag("IsTruncated"):
            return VersionPage(versions, None)
        following = {**after, "version-id-marker": listing.get("NextVersionIdMarker", "")}
        following["key-marker"] = _text(_key(listing.get("NextKeyMarker")))
        if following == after:
            raise Refused(f"{self.url} repeats a page of the listing of {bucket}")
        return VersionPage(versions, following)

    def is_gone(self, bucket: str, key: bytes) -> bool:
        """Return whether MinIO says that a key has no version. Any other error is raised."""
        try:  # the answer to HEAD would not tell a missing key from a missing bucket
            self._open("GET", _path(bucket, key), {}).close()
        except Rejected as error:
            if error.name != "NoSuchKey":
                raise
            return not error.is_marker
        return False

    def is_removed(self, bucket: str) -> bool:
        """Return whether MinIO says that a bucket does not exist. Any other error is raised."""
        try:
            self.versions(bucket, {"max-keys": "1"}, described=False)
        except Rejected as error:
            if error.name != "NoSuchBucket":
                raise
            return True
        return False

    def described(self, bucket: str, version: Version) -> Version:
        """Return a version with the headers and tags that its listing did not have."""
        path, query = _path(bucket, version.key), {"versionId": version.id}
        with closing(self._open("HEAD", path, query)) as response:
            response.read()
            headers = response.headers
        with closing(self._open("GET", path, {**query, "tagging": ""})) as response:
            sets = parse(response.read(), "Tagging").all("TagSet")
        tags = {tag.get("Key"): tag.get("Value") for each in sets for tag in each.all("Tag")}
        return version._replace(headers=headers, tags=tags)

    def download(self, bucket: str, version: Version) -> Download:
        """Start to read a version. Its replacement or deletion since the listing is Rejected."""
        headers = {"if-match": f'"{version.etag}"', "x-amz-checksum-mode": "ENABLED"}
        if version.key.endswith(b"/") and not version.size:
            del headers["if-match"]  # MinIO would compare the sealed ETag of an encrypted folder
        return self._open("GET", _path(bucket, version.key), {"versionId": version.id}, headers)

    def close(self) -> None:
        """End the idle connections."""
        self.thread.close()

    def call(self, method: Callable[[*_Args], Awaitable[_T]], *arguments: *_Args) -> _T:
        """Run a method of the HTTP client or of a response, and translate its errors."""
        try:
            return self.thread.call(method, *arguments)
        except UntrustedServer as error:
            raise Refused(
                f"the certificate of {self.url} is not trusted ({error.detail['check']}); check "
                "its name, or give its CA with --ca"
            ) from None
        except RequestFailure as error:
            raise Unavailable(f"{self.url} cannot be reached: {error}") from None

    def _open(
        self, method: str, path: str, query: Mapping[str, str], headers: Mapping[str, str] = {}
    ) -> Download:
        target = f"{path}?{urlencode(query, quote_via=quote, errors='surrogateescape')}".rstrip("?")
        for _ in range(2):  # the second time in the region that the first refusal names
            region = self._region
            signed = self._signed(method, target, headers, region).items()
            response = Download(
                self, self.call(self._client.request, method, self.url + target, signed)
            )
            if response.status == 200:
                return response
            with closing(response):
                text = response.read().decode(errors="replace")
            code, message, named = (_detail(text, name) for name in ("Code", "Message", "Region"))
            if code != "AuthorizationHeaderMalformed" or named in {"", region}:
                break
            self._region = named
        message = message or ("" if "<" in text else text.strip()[:100])
        answer = f"{self.url} answers HTTP {response.status} {code}".rstrip()
        answer += f": {message.rstrip('.')}" if message else ""
        if response.status in {408, 429} or (response.status >= 500 and response.status != 501):
            raise Unavailable(answer)
        is_marker = response.headers.get("x-amz-delete-marker") == "true"
        raise Rejected(answer, response.status, code, is_marker=is_marker)

    def _signed(
        self, method: str, target: str, headers: Mapping[str, str], region: str
    ) -> dict[str, str]:
        configuration = auth.AwsSigningConfig(
            credentials_provider=auth.AwsCredentialsProvider.new_static(self.access, self.secret),
            region=region,
            service="s3",
            use_double_uri_encode=False,
            should_normalize_uri_path=False,
            signed_body_header_type=auth.AwsSignedBodyHeaderType.X_AMZ_CONTENT_SHA_256,
        )
        request = HttpRequest(method, target, HttpHeaders([("host", self._host), *headers.items()]))
        return dict(auth.aws_sign_request(request, configuration).result().headers)


def time_ms(text: str) -> int:
    """Read one of MinIO's times as Unix milliseconds. Raises S3Error."""
    if (date := read_iso_date(text)) is None:
        raise S3Error("MalformedXML", f"{text} is not a time")
    return round(date.timestamp() * 1000)


def _unsealed(answer: bytes) -> bytes:
    """Decrypt an answer: a version byte, the key, and the chunks of MinIO's `sio` stream."""
    cipher, starts = AESGCM(answer[1:33]), range(33, len(answer), _SEALED_BYTES)
    tag = cipher.encrypt(bytes(12), b"", None)
    return b"".join(
        cipher.decrypt(
            bytes(8) + number.to_bytes(4, "little"),
            answer[start : start + _SEALED_BYTES],
            (b"\x80" if start == starts[-1] else b"\x00") + tag,
        )
        for number, start in enumerate(starts, 1)
    )


def _version(element: Tree) -> Version:
    described = element.all("UserMetadata")
    return Version(
        key=_key(element.get("Key")),
        id=element.get("VersionId"),
        modified_ns=time_ms(element.get("LastModified")) * 1_000_000,
        is_marker=element.name == "DeleteMarker",
        etag=element.get("ETag", "").strip('"'),
        size=read_decimal(element.get("Size", "")) or 0,
        headers={one.name.lower(): one.text for one in described[0].all()} if described else None,
        tags=dict(parse_qsl(element.get("UserTags", ""), keep_blank_values=True)),
    )


def _key(encoded: str) -> bytes:
    return unquote_to_bytes(encoded.replace("+", " "))


def _text(key: bytes) -> str:
    return key.decode("utf-8", "surrogateescape")


def _path(bucket: str, key: bytes) -> str:
    return f"/{bucket}/{quote(key)}"


def _detail(error: str, name: str) -> str:
    match = re.search(_DETAIL.format(name), error)
    return (match[1] or match[2] or "")[:300] if match else ""
