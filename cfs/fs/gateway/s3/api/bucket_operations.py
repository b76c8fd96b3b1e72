"""The S3 operations that create, delete and list buckets, and list their objects."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable
from functools import partial
from urllib.parse import quote

from cfs.core.api.s3 import Access
from cfs.fs.gateway.s3.api.new_buckets import DEFAULT_REGION, NewBucket
from cfs.fs.gateway.s3.auth import canned, guests, publication
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.authorization import Authorization, Visit
from cfs.fs.gateway.s3.auth.policy_conditions import value_of
from cfs.fs.gateway.s3.objects import locks
from cfs.fs.gateway.s3.objects.buckets import Buckets, visitor_of
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX, Entry, Lister, Page, Wish
from cfs.fs.gateway.s3.objects.settings import XATTR_BYTES_MAX, Settings
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import DOCUMENT_BYTES_MAX, Ask, xml
from cfs.net.http.message import Response

Encode = Callable[[bytes], str]


class BucketOperations:
    """Handlers for the S3 bucket operations and object listings."""

    def __init__(self, buckets: Buckets, lister: Lister, authorization: Authorization) -> None:
        self._authorization = authorization
        self._files = authorization.files
        self._buckets = buckets
        self._lister = lister

    async def list_buckets(self, ask: Ask) -> Response:
        """Handle the S3 `ListBuckets` request."""
        if ask.user is None:
            raise S3Error("AccessDenied", "anonymous users cannot list buckets; sign the request")
        prefix, after = ask.query.get("prefix", ""), ask.query.get("continuation-token", "")
        buckets = await self._buckets.open_to(ask.user, ask.access)
        buckets = [
            candidate
            for candidate in buckets
            if candidate.name.startswith(prefix) and candidate.name > after
        ]
        if region := ask.query.get("bucket-region"):
            buckets = [
                candidate
                for candidate in buckets
                if await self._region(candidate.name, ask.access) == region
            ]
        limit = ask.number("max-buckets", 0, len(buckets)) or len(buckets)
        listed = [
            ("Bucket", [("Name", bucket.name), ("CreationDate", xml_date(bucket.attr.btime_ns))])
            for bucket in buckets[:limit]
        ]
        elements: list[tuple[str, Content]] = [
            ("Owner", ask.person(ask.user.uid)),
            ("Buckets", listed),
        ]
        if limit < len(buckets):
            elements.append(("ContinuationToken", buckets[limit - 1].name))
        if prefix:
            elements.append(("Prefix", prefix))
        return xml("ListAllMyBucketsResult", elements)

    async def create(self, ask: Ask) -> Response:
        """Handle the S3 `CreateBucket` request."""
        if ask.user is None:
            raise S3Error("AccessDenied", "anonymous users cannot create buckets; sign the request")
        body = await Payload(ask.request, ask.signed).read(XATTR_BYTES_MAX)
        new = NewBucket.of(self._files, ask, ask.user, body)
        created = await self._buckets.create(ask.bucket, ask.user, ask.access, new.mode)
        bucket = await self._buckets.open(ask.bucket, ask.access, visitor_of(ask.user))
        await (new.apply if created else new.compare)(self._files, bucket)
        return Response(headers={"location": f"/{ask.bucket}"})

    async def head(self, ask: Ask) -> Response:
        """Handle the S3 `HeadBucket` request."""
        region = (await self.open(ask)).settings.region
        return Response(headers={"x-amz-bucket-region": region or DEFAULT_REGION})

    async def remove(self, ask: Ask) -> Response:
        """Handle the S3 `DeleteBucket` request."""
        bucket = await self.open(ask, writes=True)
        if await publication.is_published(self._files, ask.access, bucket.name, bucket.ino):
            await publication.bind(self._files, bucket.name, bucket.ino)
        await self._buckets.remove(bucket, ask.access)
        return Response(status=204)

    async def location(self, ask: Ask) -> Response:
        """Handle the S3 `GetBucketLocation` request."""
        return xml("LocationConstraint", (await self.open(ask)).settings.region)

    async def _region(self, name: str, access: Access) -> str:
        return (await self.settings(name, access)).region or DEFAULT_REGION

    async def open(self, ask: Ask, *, writes: bool = False) -> Admitted:
        """Authorize a request and return its bucket. Raises S3Error."""
        visit = Visit(
            ask.user, ask.key, ask.action, partial(value_of, ask), writes,
            ask.query.get("versionId", ""), _implied(ask),
            ask.headers.get("x-amz-expected-bucket-owner"),
        )  # fmt: skip
        return await self._authorization.open(ask.bucket, ask.access, visit)

    async def open_source(self, ask: Ask, name: str, key: bytes, version: str = "") -> Admitted:
        """Authorize reading the source object of a copy and return its bucket. Raises S3Error."""
        visit = Visit(
            ask.user, key, "GetObject", partial(value_of, ask), version=version,
            expected_owner=ask.headers.get("x-amz-source-expected-bucket-owner"),
        )  # fmt: skip
        return await self._authorization.open(name, ask.access, visit)

    async def body(self, ask: Ask, *, summed: bool = True) -> bytes:
        """Authorize a request, then read its body. Raises S3Error."""
        await self.open(ask, writes=True)
        return await Payload(ask.request, ask.signed, summed=summed).read(DOCUMENT_BYTES_MAX)

    async def settings(self, name: str, access: Access) -> Settings:
        """Return a bucket's settings, or the defaults if the bucket does not exist."""
        return await self._buckets.settings(name, access)

    # --- listing objects

    async def list_objects(self, ask: Ask) -> Response:
        """Handle the S3 `ListObjects` request (version 1)."""
        marker = ask.key_in("marker")
        page, encode, common = await self._page(ask, marker, going_on=bool(marker))
        more: list[tuple[str, Content]] = [("Marker", encode(marker))]
        if page.last and ask.query.get("delimiter"):
            more.append(("NextMarker", encode(page.last)))
        return xml("ListBucketResult", [*common, *more, *_contents(ask, page, encode, owner=True)])

    async def list_objects_2(self, ask: Ask) -> Response:
        """Handle the S3 `ListObjectsV2` request."""
        token = ask.query.get("continuation-token")
        start = ask.key_in("start-after")
        after = _from_token(token) if token else start
        page, encode, common = await self._page(ask, after, going_on=token is not None)
        more: list[tuple[str, Content]] = [("KeyCount", len(page.entries) + len(page.common))]
        if token is not None:
            more.append(("ContinuationToken", token))
        if start:
            more.append(("StartAfter", encode(start)))
        if page.last:
            more.append(("NextContinuationToken", _token(page.last)))
        owner = ask.query.get("fetch-owner") == "true"
        return xml("ListBucketResult", [*common, *more, *_contents(ask, page, encode, owner=owner)])

    async def _page(
        self, ask: Ask, after: bytes, *, going_on: bool
    ) -> tuple[Page, Encode, list[tuple[str, Content]]]:
        bucket = await self.open(ask)
        encode = encoding_of(ask)
        prefix, delimiter = ask.key_in("prefix"), ask.key_in("delimiter")
        limit = ask.number("max-keys", KEYS_MAX, KEYS_MAX)
        query = Wish(prefix, delimiter, after, limit, going_on)
        page = await guests.page(self._authorization.tree, self._lister, bucket, query)
        common: list[tuple[str, Content]] = [
            ("Name", ask.bucket), ("Prefix", encode(prefix)), ("MaxKeys", limit),
            ("IsTruncated", bool(page.last)), *folding(ask, encode),
        ]  # fmt: skip
        return page, encode, common


def _implied(ask: Ask) -> tuple[str, ...]:
    """Return the additional policy actions that a request's headers or form fields imply."""
    if ask.action == "GetObjectAttributes":
        return ("GetObject",)
    if ask.action != "PutObject":
        return ()
    implied = {
        "PutObjectTagging": ask.headers.get("x-amz-tagging") or ask.headers.get("tagging"),
        "PutObjectAcl": canned.shares(ask.headers),
        "PutObjectRetention": ask.headers.get(locks.MODE),
        "PutObjectLegalHold": ask.headers.get(locks.HOLD),
    }
    return tuple(action for action, requested in implied.items() if requested)


def _contents(ask: Ask, page: Page, encode: Encode, *, owner: bool) -> list[tuple[str, Content]]:
    contents = [("Contents", _object(ask, entry, encode, owner=owner)) for entry in page.entries]
    common = [("CommonPrefixes", [("Prefix", encode(prefix))]) for prefix in page.common]
    return [*contents, *common]


def _object(ask: Ask, entry: Entry, encode: Encode, *, owner: bool) -> list[tuple[str, Content]]:
    attr, notes = entry.attr, entry.notes
    elements: list[tuple[str, Content]] = [
        ("Key", encode(entry.key)), ("LastModified", xml_date(attr.mtime_ns)),
        ("ETag", f'"{notes.etag}"'), ("Size", entry.size), ("StorageClass", "STANDARD"),
    ]  # fmt: skip
    elements += [("ChecksumAlgorithm", name.upper()) for name in notes.checksum]
    if owner:
        elements.append(("Owner", ask.person(attr.uid)))
    return elements


def encoding_of(ask: Ask) -> Encode:
    """Return the key encoder for a listing's `encoding-type`. Raises InvalidArgument."""
    encoding = ask.query.get("encoding-type", "")
    if encoding not in {"", "url"}:
        raise S3Error("InvalidArgument", f"encoding-type can only be url, not {encoding}")
    if encoding:
        return lambda key: quote(key, safe="/-_.~")
    return lambda key: key.decode("utf-8", "replace")


def folding(ask: Ask, encode: Encode) -> list[tuple[str, Content]]:
    """Return the Delimiter and EncodingType elements that a listing echoes."""
    delimiter = ask.key_in("delimiter")
    elements: list[tuple[str, Content]] = [("Delimiter", encode(delimiter))] if delimiter else []
    return [*elements, ("EncodingType", "url")] if ask.query.get("encoding-type") else elements


def _token(last: bytes) -> str:
    return base64.urlsafe_b64encode(last).decode()


def _from_token(token: str) -> bytes:
    try:
        return base64.urlsafe_b64decode(token.encode("ascii"))
    except (binascii.Error, ValueError):
        raise S3Error("InvalidArgument", "the continuation token is invalid") from None
