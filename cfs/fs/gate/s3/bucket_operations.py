"""The operations on buckets, and the list of all."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable
from functools import partial
from urllib.parse import quote

from cfs.core.api.s3 import Access
from cfs.fs.gate.s3.ask import Ask, xml
from cfs.fs.gate.s3.buckets import Buckets, Visit
from cfs.fs.gate.s3.canned import check_canned
from cfs.fs.gate.s3.conditions import xml_date
from cfs.fs.gate.s3.documents import Content
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.listing import KEYS_MAX, Entry, Lister, Page, Wish
from cfs.fs.gate.s3.policy_conditions import value_of
from cfs.fs.gate.s3.settings import Settings
from cfs.fs.gate.s3.tree import Bucket
from cfs.net.http.message import Response

Encode = Callable[[bytes], str]


class BucketOperations:
    """Carries them out."""

    def __init__(self, buckets: Buckets, lister: Lister) -> None:
        self._buckets = buckets
        self._lister = lister

    async def list_buckets(self, ask: Ask) -> Response:
        """`ListBuckets`."""
        if ask.user is None:
            raise S3Error("AccessDenied", "sign the request: nobody may list all buckets")
        prefix, after = ask.query.get("prefix", ""), ask.query.get("continuation-token", "")
        found = await self._buckets.open_to(ask.user, ask.access)
        found = [one for one in found if one.name.startswith(prefix) and one.name > after]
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
        check_canned(ask.headers)
        if ask.headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
            raise S3Error("NotImplemented", "there is no object lock here")
        await self._buckets.create(ask.bucket, ask.user, ask.access)
        return Response(headers={"location": f"/{ask.bucket}"})

    async def head(self, ask: Ask) -> Response:
        """`HeadBucket`."""
        await self.open(ask)
        return Response(headers={"x-amz-bucket-region": "us-east-1"})

    async def remove(self, ask: Ask) -> Response:
        """`DeleteBucket`."""
        await self._buckets.remove(await self.open(ask, writes=True), ask.access)
        return Response(status=204)

    async def location(self, ask: Ask) -> Response:
        """`GetBucketLocation`."""
        await self.open(ask)
        return xml("LocationConstraint", "")

    async def open(self, ask: Ask, *, writes: bool = False) -> Bucket:
        """Let a request into its bucket. Raises S3Error."""
        version = ask.query.get("versionId", "")
        values = partial(value_of, ask)
        request = Visit(ask.user, ask.key, ask.action, values, writes, version, _implied(ask))
        return await self._buckets.open(ask.bucket, ask.access, request)

    async def open_source(self, ask: Ask, name: str, key: bytes, version: str = "") -> Bucket:
        """Let a request read an object of another bucket. Raises S3Error."""
        request = Visit(ask.user, key, "GetObject", partial(value_of, ask), version=version)
        return await self._buckets.open(name, ask.access, request)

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
        after = start if token is None else _from_token(token)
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
        page = await self._lister.page(bucket, wish)
        begun: list[tuple[str, Content]] = [
            ("Name", ask.bucket), ("Prefix", encode(prefix)), ("MaxKeys", most),
            ("IsTruncated", bool(page.last)), *folding(ask, encode),
        ]  # fmt: skip
        return page, encode, begun


def _implied(ask: Ask) -> tuple[str, ...]:
    """Give the actions that a request does beside its own; `tagging` is the field of a form."""
    if ask.action == "GetObjectAttributes":
        return ("GetObject",)
    has_tags = ask.headers.get("x-amz-tagging") or ask.headers.get("tagging")
    return ("PutObjectTagging",) if ask.action == "PutObject" and has_tags else ()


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
