"""The S3 operations that read, write, copy and tag objects."""

from __future__ import annotations

import mimetypes
import os
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote_to_bytes

import trio

from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.members import META
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX
from cfs.fs.gateway.s3.objects.locks import NewLock, check_future, lock_headers
from cfs.fs.gateway.s3.objects.metadata import PARTS_MAX, XATTR, Notes, read_notes, size_of
from cfs.fs.gateway.s3.objects.new_objects import NewObject, deferred
from cfs.fs.gateway.s3.objects.reading import Span, check_unchanged, checksum, parse_range, read
from cfs.fs.gateway.s3.objects.tree import Bucket, Found, Goal, Tree, anew
from cfs.fs.gateway.s3.objects.versions import NULL, Versions
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES, Stored, Writer
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.conditions import check_read, http_date, is_as_known, xml_date
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import Ask, xml
from cfs.fs.gateway.s3.protocol.tagging import check_tags, read_tags, tag_elements
from cfs.net.http.message import Response

META_BYTES_MAX = 8 << 10
KEPT = ("cache-control", "content-disposition", "content-encoding", "content-language", "expires")
"""HTTP headers that are stored with an object and returned on download."""
UNKNOWN_TYPE = "binary/octet-stream"
_COMPRESSED = {
    "gzip": "application/gzip", "bzip2": "application/x-bzip2", "xz": "application/x-xz",
    "compress": "application/x-compress",
}  # fmt: skip
_ATTRIBUTES = {"ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"}


class Source(NamedTuple):
    """The source of a copy; it is read with the credentials that its own bucket admits."""

    bucket: Admitted
    key: bytes
    version: str


class ObjectOperations:
    """Handlers for the S3 operations on single objects."""

    def __init__(
        self, buckets: BucketOperations, tree: Tree, writer: Writer, versions: Versions
    ) -> None:
        self._buckets = buckets
        self.tree = tree
        self.files: Files = tree.files
        self._writer = writer
        self.versions = versions

    # --- reading

    async def get(self, ask: Ask) -> Response:
        """Handle the S3 `GetObject` request."""
        bucket = await self._buckets.open(ask)
        found, notes = await self.find(bucket, ask.key, ask.query.get("versionId", ""))
        access.check(found.attr, bucket.visitor.caller, access.READ)
        headers = shown(ask, found, notes)
        try:
            check_read(ask.headers, notes.etag, found.attr.mtime_ns)
        except S3Error as error:
            if error.name != "NotModified":
                raise
            return Response(status=304, headers=headers)
        size = size_of(found.attr)
        range_header = ask.headers.get("range")
        span = (
            parse_range(range_header, size)
            if range_header and is_as_known(ask.headers, headers)
            else None
        )
        summed = notes if span is None else Notes()
        if "partNumber" in ask.query:
            if range_header:
                raise S3Error("InvalidRequest", "specify either a range or a partNumber, not both")
            span = _part(ask, notes, size)
            summed = notes.of_part(ask.number("partNumber", 0, PARTS_MAX))
            headers["x-amz-mp-parts-count"] = str(len(notes.parts) or 1)
        status = 200
        if span is not None:
            status = 206
            headers["content-range"] = f"bytes {span.start}-{span.stop - 1}/{size}"
        if ask.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
            headers |= checksum_headers(summed)
        span = span or Span(0, size)
        length = span.stop - span.start
        if ask.request.method == "HEAD" or not length:
            return Response(status=status, headers=headers, length=length)
        body = await read(self.files, found, bucket.visitor, span)
        return Response(status=status, headers=headers, body=body, length=length)

    async def find(self, bucket: Admitted, key: bytes, version: str) -> tuple[Found, Notes]:
        """Find an object or version and its metadata. Raises S3Error, such as NoSuchKey."""
        found, notes = await self._find(bucket, key, version)
        bucket.confirm(found.attr)
        return found, notes

    async def _find(self, bucket: Bucket, key: bytes, version: str) -> tuple[Found, Notes]:
        if not version:
            try:
                found = await self.tree.find(bucket, key)
            except S3Error as error:
                if error.name == "NoSuchKey":
                    error.headers = marker_header(await self.versions.newest(bucket, key))
                raise
            return found, await read_notes(self.files, found.attr)
        found = await self.versions.find(bucket, key, version)
        notes = await read_notes(self.files, found.attr)
        if notes.deleted:
            refusal = S3Error("MethodNotAllowed", "this version is a delete marker")
            refusal.headers = marker_header(notes)
            raise refusal
        return found, notes

    # --- writing

    async def put(self, ask: Ask) -> Response:
        """Handle the S3 `PutObject` request."""
        notes = noted(told(ask))
        bucket = await self._buckets.open(ask, writes=True)
        payload = Payload(ask.request, ask.signed, md5=True)
        goal = await self.goal(ask, bucket, notes)
        stored = await self._writer.put(goal, payload, notes, ask.headers)
        headers = {"etag": f'"{stored.notes.etag}"', **checksum_headers(stored.notes)}
        return Response(headers=headers | version_header(stored.notes))

    async def goal(self, ask: Ask, bucket: Admitted, notes: Notes) -> Goal:
        """Return a new object's destination, including its ACL and lock. Raises S3Error."""
        new, lock = self._acl_and_lock(ask, bucket)
        goal = await self.versions.begin(bucket, ask.key, notes)
        return lock.at(new.at(goal), self.tree, self.versions, bucket, ask.key)

    def _acl_and_lock(self, ask: Ask, bucket: Admitted) -> tuple[NewObject, NewLock]:
        lock = NewLock.of(self.files, bucket, ask.headers)
        check_future(self.files, lock.retention)
        return NewObject.of(self.files, ask, bucket, ask.headers), lock

    def upload_notes(self, ask: Ask, bucket: Admitted) -> Notes:
        """Return a new multipart upload's metadata, with the headers applied on completion."""
        self._acl_and_lock(ask, bucket)
        notes = noted(told(ask))
        notes.headers |= deferred(ask.headers)
        return notes

    def upload_goal(self, ask: Ask, bucket: Admitted, notes: Notes, goal: Goal) -> Goal:
        """Revalidate an upload's deferred ACL and lock headers; apply them to its destination."""
        headers = deferred(notes.headers)
        notes.headers = {n: value for n, value in notes.headers.items() if n not in headers}
        goal = NewObject.of(self.files, ask, bucket, headers).at(goal)
        lock = NewLock.of(self.files, bucket, headers)
        return lock.at(goal, self.tree, self.versions, bucket, ask.key)

    async def copy(self, ask: Ask) -> Response:
        """Handle the S3 `CopyObject` request."""
        found, notes, source = await self.source(ask)
        replaces = ask.headers.get("x-amz-metadata-directive", "COPY").upper() == "REPLACE"
        itself = (source.bucket.name, source.key, source.version) == (ask.bucket, ask.key, "")
        if itself and not replaces:
            raise S3Error("InvalidRequest", "an object is copied to itself only to change metadata")
        after = noted(told(ask)) if replaces else notes
        if ask.headers.get("x-amz-tagging-directive", "COPY").upper() == "REPLACE":
            after.tags = noted(ask.headers).tags
        else:
            after.tags = notes.tags
        after.etag, after.checksum = notes.etag, notes.checksum
        after.parts, after.part_sums = notes.parts, notes.part_sums
        after.composite = notes.composite
        bucket = await self._buckets.open(ask, writes=True)
        name = ask.headers.get("x-amz-checksum-algorithm", "").lower()
        if name and name not in notes.checksum:
            value = await checksum(
                self.files, found, source.bucket.visitor, name, self._writer.threads
            )
            after.checksum, after.part_sums, after.composite = {name: value}, {}, False
        goal = await self.goal(ask, bucket, after)
        stored = await self._copy(source.bucket, ask, found, after, goal)
        response = xml(
            "CopyObjectResult",
            [
                ("ETag", f'"{stored.notes.etag}"'),
                ("LastModified", xml_date(stored.attr.mtime_ns)),
                *checksum_elements(stored.notes),
            ],
        )
        response.headers = {**response.headers, **version_header(stored.notes)}
        if source.version:
            response.headers = {**response.headers, "x-amz-copy-source-version-id": source.version}
        return response

    async def source(self, ask: Ask) -> tuple[Found, Notes, Source]:
        """Find the source object in the `x-amz-copy-source` header. Raises S3Error."""
        named, _, query = ask.headers["x-amz-copy-source"].partition("?")
        version = dict(parse_qsl(query)).get("versionId", "")
        path = unquote_to_bytes(named).removeprefix(b"/")
        name, _, key = path.partition(b"/")
        if not key:
            raise S3Error("InvalidArgument", f"x-amz-copy-source must be BUCKET/KEY, not {named}")
        bucket = await self._buckets.open_source(ask, name.decode("utf-8", "replace"), key, version)
        found, notes = await self.find(bucket, key, version)
        access.check(found.attr, bucket.visitor.caller, access.READ)
        check_read(ask.headers, notes.etag, found.attr.mtime_ns, prefix="x-amz-copy-source-")
        return found, notes, Source(bucket, key, version)

    async def _copy(
        self, bucket: Bucket, ask: Ask, found: Found, notes: Notes, goal: Goal
    ) -> Stored:
        size = size_of(found.attr)
        if size <= SMALL_BYTES:
            data = await read(self.files, found, bucket.visitor, Span(0, size)) if size else b""
            assert isinstance(data, bytes)
            return await self._writer.put_bytes(goal, data, notes, ask.headers)

        async def fill(handle: int) -> Notes:
            await copy_span(self.files, found, bucket, handle, 0, Span(0, size))
            return notes

        return await self._writer.put_filled(goal, fill, ask.headers)

    # --- tags and attributes

    async def _find_checked(self, ask: Ask, *, writes: bool = False) -> tuple[Bucket, Found, Notes]:
        bucket = await self._buckets.open(ask, writes=writes)
        found, notes = await self.find(bucket, ask.key, ask.query.get("versionId", ""))
        want = access.WRITE if writes else access.READ
        access.check(found.attr, bucket.visitor.caller, want)
        return bucket, found, notes

    async def get_tags(self, ask: Ask) -> Response:
        """Handle the S3 `GetObjectTagging` request."""
        _, _, notes = await self._find_checked(ask)
        return xml("Tagging", [("TagSet", tag_elements(notes.tags))])

    async def put_tags(self, ask: Ask) -> Response:
        """Handle the S3 `PutObjectTagging` request."""
        tags = read_tags(await self._buckets.body(ask))
        return await anew(lambda: self._tag(ask, tags, 200))

    async def remove_tags(self, ask: Ask) -> Response:
        """Handle the S3 `DeleteObjectTagging` request."""
        return await anew(lambda: self._tag(ask, {}, 204))

    async def _tag(self, ask: Ask, tags: dict[str, str], status: int) -> Response:
        _, found, notes = await self._find_checked(ask, writes=True)
        notes.tags = tags
        await self.files.setxattr(found.attr.ino, XATTR, notes.encoded())
        await self.files.sync_names()
        return Response(status=status)

    async def attributes(self, ask: Ask) -> Response:
        """Handle the S3 `GetObjectAttributes` request."""
        _, found, notes = await self._find_checked(ask)
        wanted = {w.strip() for w in ask.headers.get("x-amz-object-attributes", "").split(",")}
        if not wanted <= _ATTRIBUTES:
            names = ", ".join(sorted(_ATTRIBUTES))
            raise S3Error(
                "InvalidArgument", f"x-amz-object-attributes must list one or more of {names}"
            )
        elements: list[tuple[str, Content]] = []
        if "ETag" in wanted:
            elements.append(("ETag", notes.etag))
        if "Checksum" in wanted and notes.checksum:
            elements.append(("Checksum", checksum_elements(notes)))
        if "ObjectParts" in wanted and notes.parts:
            elements.append(("ObjectParts", _parts(ask, notes)))
        if "StorageClass" in wanted:
            elements.append(("StorageClass", "STANDARD"))
        if "ObjectSize" in wanted:
            elements.append(("ObjectSize", size_of(found.attr)))
        response = xml("GetObjectAttributesResponse", elements)
        headers = {"last-modified": http_date(found.attr.mtime_ns), **version_header(notes)}
        response.headers = {**response.headers, **headers}
        return response


async def copy_span(
    files: Files, found: Found, bucket: Bucket, target: int, to: int, span: Span
) -> None:
    """Copy a byte range of an object into an open file by reference, as the bucket's user."""
    source = await files.open(found.attr.ino, os.O_RDONLY, caller=bucket.visitor.caller)
    try:
        at = span.start
        while at < span.stop:
            done = await files.copy_file_range(
                source, at, target, to + at - span.start, span.stop - at
            )
            if not done:
                raise S3Error("ServiceUnavailable", "the source was truncated during the copy")
            at += done
        await check_unchanged(files, found.attr)
    finally:
        with trio.CancelScope(shield=True):
            await files.release(source)


def _parts(ask: Ask, notes: Notes) -> list[tuple[str, Content]]:
    """Return the XML elements for one page of a multipart object's parts."""
    after = ask.number("x-amz-part-number-marker", 0, len(notes.parts))
    limit = ask.number("x-amz-max-parts", KEYS_MAX, KEYS_MAX)
    page = list(enumerate(notes.parts, 1))[after : after + limit]
    last = page[-1][0] if page else after
    return [
        ("PartsCount", len(notes.parts)), ("PartNumberMarker", after),
        ("NextPartNumberMarker", last), ("MaxParts", limit),
        ("IsTruncated", last < len(notes.parts)),
        *(
            ("Part", [("PartNumber", number), ("Size", size), *sum_elements(notes.of_part(number))])
            for number, size in page
        ),
    ]  # fmt: skip


def _part(ask: Ask, notes: Notes, size: int) -> Span | None:
    """Return the byte range of the requested `partNumber`. Raises InvalidPartNumber."""
    lengths = notes.parts or [size]
    number = ask.number("partNumber", 0, len(lengths) + 1)
    if not 1 <= number <= len(lengths):
        raise S3Error("InvalidPartNumber", f"the object has {len(lengths)} parts")
    start = sum(lengths[: number - 1])
    return Span(start, start + lengths[number - 1]) if size else None


def told(ask: Ask) -> Mapping[str, str]:
    """Return a request's headers plus the user metadata in its presigned URL."""
    if ask.signed is None:
        return ask.headers
    query = {name.lower(): value for name, value in ask.query.items()}
    return {**{n: v for n, v in query.items() if n.startswith(META)}, **ask.headers}


def noted(headers: Mapping[str, str]) -> Notes:
    """Parse object metadata and tags from request headers. Raises S3Error."""
    meta = {n.removeprefix(META): v for n, v in headers.items() if n.startswith(META)}
    if sum(len(name) + len(value) for name, value in meta.items()) > META_BYTES_MAX:
        raise S3Error(
            "MetadataTooLarge", f"user metadata exceeds the limit of {META_BYTES_MAX} bytes"
        )
    kept = {name: headers[name] for name in KEPT if name in headers}
    encoding = kept.get("content-encoding", "")
    if "aws-chunked" in encoding:  # describes the transfer, not the object
        rest = [w.strip() for w in encoding.split(",") if w.strip() != "aws-chunked"]
        kept["content-encoding"] = ",".join(rest)
        if not rest:
            del kept["content-encoding"]
    pairs = parse_qsl(headers.get("x-amz-tagging", ""), keep_blank_values=True)
    tags = dict(sorted(pairs))
    if len(tags) < len(pairs):
        raise S3Error("InvalidTag", "x-amz-tagging names a tag twice")
    check_tags(tags)
    notes = Notes(type=headers.get("content-type", ""), headers=kept, meta=meta, tags=tags)
    try:
        notes.encoded()
    except UnicodeEncodeError:
        raise S3Error("InvalidArgument", "metadata in a query or a form must be UTF-8") from None
    return notes


def shown(ask: Ask, found: Found, notes: Notes) -> dict[str, str]:
    """Return the response headers that describe an object."""
    guessed, compression = mimetypes.guess_type(found.place.name.decode(errors="replace"))
    if compression:  # the guess describes the bytes after decompression
        guessed = _COMPRESSED.get(compression)
    headers = {
        "etag": f'"{notes.etag}"',
        "last-modified": http_date(found.attr.mtime_ns),
        "accept-ranges": "bytes",
        "content-type": notes.type or guessed or UNKNOWN_TYPE,
        **{name: value for name, value in notes.headers.items() if name in KEPT},
        **{META + name: value for name, value in notes.meta.items()},
    }
    headers |= version_header(notes) | lock_headers(found.attr)
    if notes.tags:
        headers["x-amz-tagging-count"] = str(len(notes.tags))
    for name, value in ask.query.items():
        header = name.removeprefix("response-")
        if header != name and (header == "content-type" or header in KEPT):
            if ask.signed is None:
                raise S3Error("InvalidRequest", f"{name} needs a signed request")
            headers[header] = value
    return headers


def version_header(notes: Notes) -> dict[str, str]:
    """Return the `x-amz-version-id` header, if the object has a version id."""
    return {"x-amz-version-id": notes.id} if notes.id else {}


def marker_header(notes: Notes | None) -> dict[str, str]:
    """Return the delete marker headers, if the version is a delete marker."""
    if notes is None or not notes.deleted:
        return {}
    return {"x-amz-delete-marker": "true", "x-amz-version-id": notes.id or NULL}


def checksum_headers(notes: Notes) -> dict[str, str]:
    """Return an object's checksums as response headers."""
    headers = {digests.PREFIX + name: value for name, value in notes.checksum.items()}
    if headers:
        headers["x-amz-checksum-type"] = "COMPOSITE" if notes.composite else "FULL_OBJECT"
    return headers


def sum_elements(notes: Notes) -> list[tuple[str, Content]]:
    """Return the checksums of an object or part as XML elements."""
    return [(f"Checksum{name.upper()}", value) for name, value in notes.checksum.items()]


def checksum_elements(notes: Notes) -> list[tuple[str, Content]]:
    """Return an object's checksums and their checksum type as XML elements."""
    elements = sum_elements(notes)
    if elements:
        elements.append(("ChecksumType", "COMPOSITE" if notes.composite else "FULL_OBJECT"))
    return elements
