"""The operations on buckets, and the list of all."""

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
    """Carries them out."""

    def __init__(self, buckets: Buckets, lister: Lister, authorization: Authorization) -> None:
        self._authorization = authorization
        self._files = authorization.files
        self._buckets = buckets
        self._lister = lister

    async def list_buckets(self, ask: Ask) -> Response:
        """`ListBuckets`."""
        if ask.user is None:
            raise S3Error("AccessDenied", "sign the request: nobody may list all buckets")
        prefix, after = ask.query.get("prefix", ""), ask.query.get("continuation-token", "")
        found = await self._buckets.open_to(ask.user, ask.access)
        found = [one for one in found if one.name.startswith(prefix) and one.name > after]
        if region := ask.query.get("bucket-region"):
            found = [one for one in found if await self._region(one.name, ask.access) == region]
        most = ask.number("max-buckets", 0, len(found)) or len(found)
        listed = [
            ("Bucket", [("Name", bucket.name), ("CreationDate", xml_date(bucket.attr.btime_ns))])
            for bucket in found[:most]
        ]
        said: list[tuple[str, Content]] = [("Owner", ask.person(ask.user.uid)), ("Buckets", listed)]
        if most < len(found):
            said.append(("ContinuationToken", found[most - 1].name))
        if prefix:
            said.append(("Prefix", prefix))
        return xml("ListAllMyBucketsResult", said)

    async def create(self, ask: Ask) -> Response:
        """`CreateBucket`."""
        if ask.user is None:
            raise S3Error("AccessDenied", "sign the request: nobody may make buckets")
        body = await Payload(ask.request, ask.signed).read(XATTR_BYTES_MAX)
        new = NewBucket.of(self._files, ask, ask.user, body)
        made = await self._buckets.create(ask.bucket, ask.user, ask.access, new.mode)
        bucket = await self._buckets.open(ask.bucket, ask.access, visitor_of(ask.user))
        await (new.apply if made else new.compare)(self._files, bucket)
        return Response(headers={"location": f"/{ask.bucket}"})

    async def head(self, ask: Ask) -> Response:
        """`HeadBucket`."""
        region = (await self.open(ask)).settings.region
        return Response(headers={"x-amz-bucket-region": region or DEFAULT_REGION})

    async def remove(self, ask: Ask) -> Response:
        """`DeleteBucket`."""
        bucket = await self.open(ask, writes=True)
        if await publication.is_published(self._files, ask.access, bucket.name, bucket.ino):
            await publication.bind(self._files, bucket.name, bucket.ino)
        await self._buckets.remove(bucket, ask.access)
        return Response(status=204)

    async def location(self, ask: Ask) -> Response:
        """`GetBucketLocation`."""
        return xml("LocationConstraint", (await self.open(ask)).settings.region)

    async def _region(self, name: str, access: Access) -> str:
        return (await self.settings(name, access)).region or DEFAULT_REGION

    async def open(self, ask: Ask, *, writes: bool = False) -> Admitted:
        """Let a request into its bucket. Raises S3Error."""
        visit = Visit(
            ask.user, ask.key, ask.action, partial(value_of, ask), writes,
            ask.query.get("versionId", ""), _implied(ask),
            ask.headers.get("x-amz-expected-bucket-owner"),
        )  # fmt: skip
        return await self._authorization.open(ask.bucket, ask.access, visit)

    async def open_source(self, ask: Ask, name: str, key: bytes, version: str = "") -> Admitted:
        """Let a request read an object of another bucket. Raises S3Error."""
        visit = Visit(
            ask.user, key, "GetObject", partial(value_of, ask), version=version,
            expected_owner=ask.headers.get("x-amz-source-expected-bucket-owner"),
        )  # fmt: skip
        return await self._authorization.open(name, ask.access, visit)

    async def body(self, ask: Ask, *, summed: bool = True) -> bytes:
        """Read the document of a request, but only once the request is admitted. Raises S3Error."""
        await self.open(ask, writes=True)
        return await Payload(ask.request, ask.signed, summed=summed).read(DOCUMENT_BYTES_MAX)

    async def settings(self, name: str, access: Access) -> Settings:
        """Give what the owner of a bucket has said; nothing of one that is not there."""
        return await self._buckets.settings(name, access)

    # --- listing objects

    async def list_objects(self, ask: Ask) -> Response:
        """`ListObjects`, the first version."""
        marker = ask.key_in("marker")
        page, encode, begun = await self._page(ask, marker, going_on=bool(marker))
        more: list[tuple[str, Content]] = [("Marker", encode(marker))]
        if page.last and ask.query.get("delimiter"):
            more.append(("NextMarker", encode(page.last)))
        return xml("ListBucketResult", [*begun, *more, *_contents(ask, page, encode, owner=True)])

    async def list_objects_2(self, ask: Ask) -> Response:
        """`ListObjectsV2`."""
        token = ask.query.get("continuation-token")
        start = ask.key_in("start-after")
        after = _from_token(token) if token else start
        page, encode, begun = await self._page(ask, after, going_on=token is not None)
        more: list[tuple[str, Content]] = [("KeyCount", len(page.entries) + len(page.common))]
        if token is not None:
            more.append(("ContinuationToken", token))
        if start:
            more.append(("StartAfter", encode(start)))
        if page.last:
            more.append(("NextContinuationToken", _token(page.last)))
        owner = ask.query.get("fetch-owner") == "true"
        return xml("ListBucketResult", [*begun, *more, *_contents(ask, page, encode, owner=owner)])

    async def _page(
        self, ask: Ask, after: bytes, *, going_on: bool
    ) -> tuple[Page, Encode, list[tuple[str, Content]]]:
        bucket = await self.open(ask)
        encode = encoding_of(ask)
        prefix, delimiter = ask.key_in("prefix"), ask.key_in("delimiter")
        most = ask.number("max-keys", KEYS_MAX, KEYS_MAX)
        wish = Wish(prefix, delimiter, after, most, going_on)
        page = await guests.page(self._authorization.tree, self._lister, bucket, wish)
        begun: list[tuple[str, Content]] = [
            ("Name", ask.bucket), ("Prefix", encode(prefix)), ("MaxKeys", most),
            ("IsTruncated", bool(page.last)), *folding(ask, encode),
        ]  # fmt: skip
        return page, encode, begun


def _implied(ask: Ask) -> tuple[str, ...]:
    """Give the actions that a request does beside its own; `tagging` is the field of a form."""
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
    return tuple(action for action, asked in implied.items() if asked)


def _contents(ask: Ask, page: Page, encode: Encode, *, owner: bool) -> list[tuple[str, Content]]:
    found = [("Contents", _object(ask, entry, encode, owner=owner)) for entry in page.entries]
    common = [("CommonPrefixes", [("Prefix", encode(prefix))]) for prefix in page.common]
    return [*found, *common]


def _object(ask: Ask, entry: Entry, encode: Encode, *, owner: bool) -> list[tuple[str, Content]]:
    attr, notes = entry.attr, entry.notes
    shown: list[tuple[str, Content]] = [
        ("Key", encode(entry.key)), ("LastModified", xml_date(attr.mtime_ns)),
        ("ETag", f'"{notes.etag}"'), ("Size", entry.size), ("StorageClass", "STANDARD"),
    ]  # fmt: skip
    shown += [("ChecksumAlgorithm", name.upper()) for name in notes.checksum]
    if owner:
        shown.append(("Owner", ask.person(attr.uid)))
    return shown


def encoding_of(ask: Ask) -> Encode:
    """Give how keys are written in the answer. Raises InvalidArgument."""
    wish = ask.query.get("encoding-type", "")
    if wish not in {"", "url"}:
        raise S3Error("InvalidArgument", f"encoding-type can only be url, not {wish}")
    if wish:
        return lambda key: quote(key, safe="/-_.~")
    return lambda key: key.decode("utf-8", "replace")


def folding(ask: Ask, encode: Encode) -> list[tuple[str, Content]]:
    """Give what every listing repeats of how it was asked for."""
    delimiter = ask.key_in("delimiter")
    said: list[tuple[str, Content]] = [("Delimiter", encode(delimiter))] if delimiter else []
    return [*said, ("EncodingType", "url")] if ask.query.get("encoding-type") else said


def _token(last: bytes) -> str:
    return base64.urlsafe_b64encode(last).decode()


def _from_token(token: str) -> bytes:
    try:
        return base64.urlsafe_b64decode(token.encode("ascii"))
    except (binascii.Error, ValueError):
        raise S3Error("InvalidArgument", "this is no continuation token of this listing") from None
