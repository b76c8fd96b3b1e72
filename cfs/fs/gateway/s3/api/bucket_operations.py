"""The S3 operations that create, delete and list buckets, and list their objects."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from urllib.parse import quote

import msgspec

from cfs.core.api.s3 import Key
from cfs.fs.gateway.s3.api.described_listings import description
from cfs.fs.gateway.s3.api.new_buckets import DEFAULT_REGION, NewBucket
from cfs.fs.gateway.s3.auth import added_rules, canned, evaluation, publication
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.authorization import Authorization
from cfs.fs.gateway.s3.auth.condition_keys import value_of
from cfs.fs.gateway.s3.auth.evaluation import AccessRequest
from cfs.fs.gateway.s3.auth.namespace import SEPARATOR, Namespace
from cfs.fs.gateway.s3.auth.users import key_of_user
from cfs.fs.gateway.s3.auth.visible_buckets import VisibleBuckets
from cfs.fs.gateway.s3.objects import locks
from cfs.fs.gateway.s3.objects.buckets import Buckets, replaced
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX, ListedObject, Lister, ListQuery, Page
from cfs.fs.gateway.s3.objects.settings import XATTR_BYTES_MAX, BucketConfiguration
from cfs.fs.gateway.s3.objects.tree import GATEWAY, Destination
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content, Markup, escaped, serialised
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import DOCUMENT_BYTES_MAX, S3Request, xml
from cfs.net.http.message import Response

Encode = Callable[[bytes], str]
PROMPT_BYTES_MAX = 64 << 10
"""The largest body that takes no time to read once it has arrived, however it is framed."""


class BucketOperations:
    """Handlers for the S3 bucket operations and object listings."""

    def __init__(
        self,
        buckets: Buckets,
        lister: Lister,
        authorization: Authorization,
        current: Callable[[S3Request], Awaitable[S3Request]],
    ) -> None:
        """Create the handlers; `current` gives a request the access table that is in effect."""
        self._current = current
        self._authorization = authorization
        self._files = authorization.files
        self._buckets = buckets
        self._lister = lister
        self._visible = VisibleBuckets(buckets, authorization)

    async def list_buckets(self, request: S3Request) -> Response:
        """Handle the S3 `ListBuckets` request."""
        if request.user is None:
            raise S3Error("AccessDenied", "anonymous users cannot list buckets; sign the request")
        prefix, after = request.query.get("prefix", ""), request.query.get("continuation-token", "")
        buckets = await self._visible.of(request.user, request.access, partial(value_of, request))
        buckets = [
            candidate
            for candidate in buckets
            if candidate.name.startswith(prefix) and candidate.name > after
        ]
        if region := request.query.get("bucket-region"):
            buckets = [
                candidate
                for candidate in buckets
                if await self._region(candidate.name, request.access) == region
            ]
        limit = request.number("max-buckets", 0, len(buckets)) or len(buckets)
        listed = [
            ("Bucket", [("Name", bucket.name), ("CreationDate", xml_date(bucket.attr.btime_ns))])
            for bucket in buckets[:limit]
        ]
        elements: list[tuple[str, Content]] = [
            ("Owner", request.user_elements(request.user.uid)),
            ("Buckets", listed),
        ]
        if limit < len(buckets):
            elements.append(("ContinuationToken", buckets[limit - 1].name))
        if prefix:
            elements.append(("Prefix", prefix))
        return xml("ListAllMyBucketsResult", elements)

    async def create(self, request: S3Request) -> Response:
        """Handle the S3 `CreateBucket` request."""
        if request.user is None:
            raise S3Error("AccessDenied", "anonymous users cannot create buckets; sign the request")
        body = await Payload(request.http, request.signed).read(XATTR_BYTES_MAX)
        request = await self._current(request)
        user, name, access = request.user, request.bucket, request.access
        assert user is not None
        maker = _owner_for(user, access) if user.s3_user else user
        new = NewBucket.of(self._files, request, maker, body)
        for action in sorted({request.action, *new.actions}):
            intent = AccessRequest(user, b"", action, partial(value_of, request))
            evaluation.require(name, access, intent)
        try:
            bucket, made = await self._buckets.create(
                name, maker, access, new.mode, privileged=user.s3_user
            )
        except S3Error as error:
            # Applications create their bucket at each start, and expect this answer if it exists.
            if error.name == "BucketAlreadyExists" and await self._visible.is_opened(
                user, access, name, "CreateBucket"
            ):
                message = f"bucket {name} exists, and a policy lets you use it"
                raise S3Error("BucketAlreadyOwnedByYou", message, BucketName=name) from None
            raise
        await (new.apply if made else new.compare)(self._files, bucket)
        return Response(headers={"location": f"/{request.bucket}"})

    async def head(self, request: S3Request) -> Response:
        """Handle the S3 `HeadBucket` request."""
        region = (await self.open(request)).settings.region
        return Response(headers={"x-amz-bucket-region": region or DEFAULT_REGION})

    async def remove(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteBucket` request."""
        bucket = await self.open(request, writes=True)
        if await publication.is_published(self._files, request.access, bucket.name, bucket.ino):
            await publication.bind(self._files, request.access.root, bucket.name, bucket.ino)
        # An S3 user creates and deletes buckets without write permission on the volume's root.
        remover = replace(bucket, principal=GATEWAY) if bucket.delegated else bucket
        await self._buckets.remove(remover, request.access)
        return Response(status=204)

    async def location(self, request: S3Request) -> Response:
        """Handle the S3 `GetBucketLocation` request."""
        return xml("LocationConstraint", (await self.open(request)).settings.region)

    async def _region(self, name: str, access: Namespace) -> str:
        return (await self.settings(name, access)).region or DEFAULT_REGION

    async def open(self, request: S3Request, *, writes: bool = False) -> Admitted:
        """Authorize a request by the present rights, and return its bucket. Raises S3Error.

        A client can delay its body for long, so a handler calls this after it has read one.
        """
        return await self._open(await self._current(request), writes=writes)

    def confirmed(
        self, destination: Destination, request: S3Request, bucket: Admitted
    ) -> Destination:
        """Arrange for a request to be authorized again when the data to store is complete."""
        return destination._replace(confirm=partial(self._confirm, request, bucket))

    async def _confirm(self, request: S3Request, bucket: Admitted) -> None:
        """Raise S3Error or EACCES unless a request is still admitted as it was at its start.

        Conditions on the time still see the start, as in S3.
        """
        if _was_prompt(request):
            return
        current = replace(await self._current(request), time_ns=request.time_ns)
        now = await self._open(current, writes=True)
        if now.ino != bucket.ino:
            raise replaced(bucket.name)
        is_same = now.acts_like(bucket)
        if not is_same or "uploadId" in request.query:  # no later step checks this for a part
            await self._authorization.tree.check_writable(now, request.key)
        if not is_same:
            raise S3Error(
                "ServiceUnavailable",
                f"the access to bucket {bucket.name} changed during the upload; send it again",
            )

    async def _open(self, request: S3Request, *, writes: bool) -> Admitted:
        intent = _intent(request, writes=writes)
        return await self._authorization.open(request.bucket, request.access, intent)

    async def with_identity(self, request: S3Request) -> S3Request:
        """Return a request with the user that several sign-on rules give for its bucket."""
        if request.signed is None or not (request.bucket and added_rules.has_several(request.user)):
            return request
        intent = _intent(request, writes=request.http.method not in {"GET", "HEAD"})
        key = await self._authorization.choose(request.bucket, request.access, intent)
        return replace(request, signed=replace(request.signed, key=key or request.signed.key))

    async def open_source(
        self, request: S3Request, name: str, key: bytes, version: str = ""
    ) -> Admitted:
        """Authorize reading the source object of a copy and return its bucket. Raises S3Error."""
        intent = AccessRequest(
            request.user,
            key,
            "GetObject",
            partial(value_of, request),
            version=version,
            expected_owner=request.headers.get("x-amz-source-expected-bucket-owner"),
        )
        name = name.removeprefix(request.access.name + SEPARATOR)
        intent = intent._replace(
            user=await self._authorization.choose(name, request.access, intent)
        )
        return await self._authorization.open(name, request.access, intent)

    async def body(self, request: S3Request, *, summed: bool = True) -> bytes:
        """Read the body of an authorized request; `open` must follow. Raises S3Error."""
        await self.open(request, writes=True)
        return await Payload(request.http, request.signed, summed=summed).read(DOCUMENT_BYTES_MAX)

    async def settings(self, name: str, access: Namespace) -> BucketConfiguration:
        """Return a bucket's settings, or the defaults if the bucket does not exist."""
        return await self._buckets.settings(name, access)

    # --- listing objects

    async def list_objects(self, request: S3Request) -> Response:
        """Handle the S3 `ListObjects` request (version 1)."""
        marker = request.key_in("marker")
        page, encode, common = await self._page(request, marker, continued=bool(marker))
        more: list[tuple[str, Content]] = [("Marker", encode(marker))]
        if page.last and request.query.get("delimiter"):
            more.append(("NextMarker", encode(page.last)))
        return xml(
            "ListBucketResult",
            [*common, *more, *await self._contents(request, page, encode, owner=True)],
        )

    async def list_objects_2(self, request: S3Request) -> Response:
        """Handle the S3 `ListObjectsV2` request."""
        if (kind := request.query["list-type"]) != "2":
            raise S3Error("InvalidArgument", f"list-type can only be 2, not {kind}")
        token = request.query.get("continuation-token")
        start = request.key_in("start-after")
        after = _from_token(token) if token else start
        page, encode, common = await self._page(request, after, continued=token is not None)
        more: list[tuple[str, Content]] = [("KeyCount", len(page.entries) + len(page.common))]
        if token is not None:
            more.append(("ContinuationToken", token))
        if start:
            more.append(("StartAfter", encode(start)))
        if page.last:
            more.append(("NextContinuationToken", _token(page.last)))
        owner = request.query.get("fetch-owner") == "true"
        return xml(
            "ListBucketResult",
            [*common, *more, *await self._contents(request, page, encode, owner=owner)],
        )

    async def _page(
        self, request: S3Request, after: bytes, *, continued: bool
    ) -> tuple[Page, Encode, list[tuple[str, Content]]]:
        bucket = await self.open(request)
        encode = encoding_of(request)
        prefix, delimiter = request.key_in("prefix"), request.key_in("delimiter")
        limit = request.number("max-keys", KEYS_MAX, KEYS_MAX)
        query = ListQuery(prefix, delimiter, after, limit, continued, prompt=True)
        page = await self._lister.page(bucket, query)
        common: list[tuple[str, Content]] = [
            ("Name", request.bucket),
            ("Prefix", encode(prefix)),
            ("MaxKeys", limit),
            ("IsTruncated", bool(page.last)),
            *listing_options(request, encode),
        ]
        return page, encode, common

    async def _contents(
        self, request: S3Request, page: Page, encode: Encode, *, owner: bool
    ) -> list[tuple[str, Content]]:
        contents: list[tuple[str, Content]] = []
        for entry in page.entries:
            more = await description(self.open, request, entry.key, entry.attr, entry.metadata)
            if owner:
                more.insert(0, ("Owner", request.user_elements(entry.attr.uid)))
            contents.append(("Contents", _object(entry, encode, more)))
        common = [("CommonPrefixes", [("Prefix", encode(prefix))]) for prefix in page.common]
        return [*contents, *common]


def _was_prompt(request: S3Request) -> bool:
    """Return whether all the data that a request stores was there at its admission."""
    length = request.http.body.length
    is_short = length is not None and length <= PROMPT_BYTES_MAX
    is_in_body = request.operation in {"PutObject", "UploadPart"}
    return is_in_body and is_short and not request.http.has_waited()


def _intent(request: S3Request, *, writes: bool) -> AccessRequest:
    return AccessRequest(
        request.user,
        request.key,
        request.action,
        partial(value_of, request),
        writes,
        request.query.get("versionId", ""),
        _implied(request),
        request.headers.get("x-amz-expected-bucket-owner"),
    )


def _owner_for(key: Key, access: Namespace) -> Key:
    """Return the key of an S3 user with the ids of the owner of that user's new buckets."""
    uid = access.holder_of(key).user.owner or 0
    owner = key_of_user(uid, access)
    return msgspec.structs.replace(key, uid=uid, gid=owner.gid if owner else uid)


def _implied(request: S3Request) -> tuple[str, ...]:
    """Return the additional policy actions that an S3 request's headers or form fields imply."""
    if request.action == "GetObjectAttributes":
        return ("GetObject",)
    if request.operation == "ListenBucketNotification":
        return (request.operation,)
    if request.action != "PutObject":
        return ()
    implied = {
        "PutObjectTagging": request.headers.get("x-amz-tagging") or request.headers.get("tagging"),
        "PutObjectAcl": canned.shares(request.headers),
        "PutObjectRetention": request.headers.get(locks.MODE),
        "PutObjectLegalHold": request.headers.get(locks.HOLD),
    }
    return tuple(action for action, requested in implied.items() if requested)


def _object(entry: ListedObject, encode: Encode, more: list[tuple[str, Content]]) -> Markup:
    metadata = entry.metadata
    text = (
        f"<Key>{escaped(encode(entry.key))}</Key>"
        f"<LastModified>{xml_date(entry.attr.mtime_ns, exact=metadata.imported)}</LastModified>"
        f'<ETag>"{escaped(metadata.etag)}"</ETag>'
        f"<Size>{entry.size}</Size><StorageClass>STANDARD</StorageClass>"
    )
    for name in metadata.checksum:
        text += f"<ChecksumAlgorithm>{escaped(name.upper())}</ChecksumAlgorithm>"
    return Markup(text + serialised(more) if more else text)


def encoding_of(request: S3Request) -> Encode:
    """Return the key encoder for an S3 listing's `encoding-type`. Raises InvalidArgument."""
    encoding = request.query.get("encoding-type", "")
    if encoding not in {"", "url"}:
        raise S3Error("InvalidArgument", f"encoding-type can only be url, not {encoding}")
    if encoding:
        return lambda key: quote(key, safe="/-_.~")
    return lambda key: key.decode("utf-8", "replace")


def listing_options(request: S3Request, encode: Encode) -> list[tuple[str, Content]]:
    """Return the Delimiter and EncodingType elements that an S3 listing echoes."""
    delimiter = request.key_in("delimiter")
    elements: list[tuple[str, Content]] = [("Delimiter", encode(delimiter))] if delimiter else []
    return [*elements, ("EncodingType", "url")] if request.query.get("encoding-type") else elements


def _token(last: bytes) -> str:
    return base64.urlsafe_b64encode(last).decode()


def _from_token(token: str) -> bytes:
    try:
        return base64.urlsafe_b64decode(token.encode("ascii"))
    except (binascii.Error, ValueError):
        raise S3Error("InvalidArgument", "the continuation token is invalid") from None
