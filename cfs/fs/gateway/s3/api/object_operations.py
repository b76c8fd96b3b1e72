"""The S3 operations that read, write, copy and tag objects."""

from __future__ import annotations

import mimetypes
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple
from urllib.parse import parse_qsl, urlencode

from cfs.core.errors import FsError
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations
from cfs.fs.gateway.s3.api.described_listings import hidden_locks, is_allowed
from cfs.fs.gateway.s3.api.members import META, WITH_TAGS
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX
from cfs.fs.gateway.s3.objects.locks import NewLock, check_future, lock_headers
from cfs.fs.gateway.s3.objects.metadata import (
    PARTS_MAX,
    XATTR,
    ObjectMetadata,
    size_of,
)
from cfs.fs.gateway.s3.objects.new_objects import NewObject, deferred
from cfs.fs.gateway.s3.objects.reading import (
    Span,
    checksum,
    copy_span,
    parse_range,
    read,
)
from cfs.fs.gateway.s3.objects.tree import Bucket, Destination, ObjectFile, Tree, retry_on_enoent
from cfs.fs.gateway.s3.objects.versions import NULL, Versions
from cfs.fs.gateway.s3.objects.writing import SMALL_BYTES, Stored, Writer
from cfs.fs.gateway.s3.protocol import copy_source, digests
from cfs.fs.gateway.s3.protocol.conditions import check_read, http_date, if_range_matches, xml_date
from cfs.fs.gateway.s3.protocol.documents import Content
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.query_headers import as_text
from cfs.fs.gateway.s3.protocol.request import S3Request, xml
from cfs.fs.gateway.s3.protocol.tagging import check_tags, read_tags, tag_elements
from cfs.net.http.message import Response

META_BYTES_MAX = 8 << 10
STORED_HEADERS = (
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "expires",
)
"""HTTP headers that are stored with an S3 object and returned on download."""
UNKNOWN_TYPE = "binary/octet-stream"
_COMPRESSED = {
    "gzip": "application/gzip",
    "bzip2": "application/x-bzip2",
    "xz": "application/x-xz",
    "compress": "application/x-compress",
}
_ATTRIBUTES = {"ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"}


class Source(NamedTuple):
    """The source object of an S3 copy, read with the credentials authorized for its bucket."""

    bucket: Admitted
    key: bytes
    version: str
    request: S3Request
    """The request with a header that names only this object, as policy conditions need it."""

    @property
    def headers(self) -> dict[str, str]:
        """The response headers that describe the source."""
        return {"x-amz-copy-source-version-id": self.version} if self.version else {}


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

    async def get(self, request: S3Request) -> Response:
        """Handle the S3 `GetObject` request."""
        bucket = await self._buckets.open(request)
        file, metadata = await self.find(bucket, request.key, request.query.get("versionId", ""))
        access.check(file.attr, bucket.principal.caller, access.READ)
        hidden = await hidden_locks(self._buckets.open, request, file.attr)
        described = object_headers(request, file, metadata).items()
        headers = {name: value for name, value in described if name not in hidden}
        try:
            check_read(request.headers, metadata.etag, file.attr.mtime_ns)
        except S3Error as error:
            if error.name != "NotModified":
                raise
            return Response(status=304, headers=headers)
        size = size_of(file.attr)
        range_header = request.headers.get("range")
        span = (
            parse_range(range_header, size)
            if range_header and if_range_matches(request.headers, headers)
            else None
        )
        summed = metadata if span is None else ObjectMetadata()
        if "partNumber" in request.query:
            if range_header:
                raise S3Error("InvalidRequest", "specify either a range or a partNumber, not both")
            span = _part(request, metadata, size)
            summed = metadata.of_part(request.number("partNumber", 0, PARTS_MAX))
            headers["x-amz-mp-parts-count"] = str(len(metadata.parts) or 1)
        status = 200
        if span is not None:
            status = 206
            headers["content-range"] = f"bytes {span.start}-{span.stop - 1}/{size}"
        if request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
            headers |= checksum_headers(summed)
        if metadata.tags and WITH_TAGS in request.headers.items():
            tagging = replace(request, action="GetObjectTagging")
            if await is_allowed(self._buckets.open, tagging, file.attr):
                headers["x-amz-tagging"] = urlencode(metadata.tags)
        span = span or Span(0, size)
        length = span.stop - span.start
        if request.http.method == "HEAD" or not length:
            return Response(status=status, headers=headers, length=length)
        body = await read(self.files, file, bucket.principal, span)
        return Response(status=status, headers=headers, body=body, length=length)

    async def find(
        self, bucket: Admitted, key: bytes, version: str
    ) -> tuple[ObjectFile, ObjectMetadata]:
        """Find an object or version and its metadata. Raises S3Error, such as NoSuchKey."""
        file, metadata = await self._find(bucket, key, version)
        bucket.confirm(file.attr)
        return file, metadata

    async def _find(
        self, bucket: Bucket, key: bytes, version: str
    ) -> tuple[ObjectFile, ObjectMetadata]:
        if not version:
            try:
                file = await self.tree.find(bucket, key)
            except S3Error as error:
                if error.name == "NoSuchKey":
                    error.headers = marker_header(await self.versions.newest(bucket, key))
                raise
            return file, await self.versions.metadata(bucket, key, file)
        file = await self.versions.find(bucket, key, version)
        metadata = await self.versions.metadata(bucket, key, file)
        if metadata.deleted:
            refusal = S3Error("MethodNotAllowed", "this version is a delete marker")
            refusal.headers = marker_header(metadata)
            raise refusal
        return file, metadata

    # --- writing

    async def put(self, request: S3Request) -> Response:
        """Handle the S3 `PutObject` request."""
        metadata = parse_metadata(headers_with_metadata(request))
        bucket = await self._buckets.open(request, writes=True)
        payload = Payload(request.http, request.signed, md5=True)
        destination = await self.destination(request, bucket, metadata)
        stored = await self._writer.put(destination, payload, metadata, request.headers)
        headers = {"etag": f'"{stored.metadata.etag}"', **checksum_headers(stored.metadata)}
        return Response(headers=headers | version_header(stored.metadata))

    async def destination(
        self, request: S3Request, bucket: Admitted, metadata: ObjectMetadata
    ) -> Destination:
        """Return a new object's destination, including its ACL and lock. Raises S3Error."""
        new, lock = self._acl_and_lock(request, bucket)
        metadata.uploader = _uploader(request)
        destination = await self.versions.begin(bucket, request.key, metadata)
        destination = self._buckets.confirmed(destination, request, bucket)
        return lock.at(new.at(destination), self.tree, self.versions, bucket, request.key)

    def _acl_and_lock(self, request: S3Request, bucket: Admitted) -> tuple[NewObject, NewLock]:
        lock = NewLock.of(self.files, bucket, request.headers)
        check_future(lock.retention, request.time_ns)
        return NewObject.of(self.files, request, bucket, request.headers), lock

    def upload_metadata(self, request: S3Request, bucket: Admitted) -> ObjectMetadata:
        """Return a new multipart upload's metadata, with the headers applied on completion."""
        self._acl_and_lock(request, bucket)
        metadata = parse_metadata(headers_with_metadata(request))
        metadata.headers |= deferred(request.headers)
        return metadata

    def upload_destination(
        self,
        request: S3Request,
        bucket: Admitted,
        metadata: ObjectMetadata,
        destination: Destination,
    ) -> Destination:
        """Revalidate and apply the ACL and Object Lock headers saved with a multipart upload."""
        headers, metadata.uploader = deferred(metadata.headers), _uploader(request)
        metadata.headers = {n: value for n, value in metadata.headers.items() if n not in headers}
        destination = NewObject.of(self.files, request, bucket, headers).at(destination)
        destination = self._buckets.confirmed(destination, request, bucket)
        lock = NewLock.of(self.files, bucket, headers)
        return lock.at(destination, self.tree, self.versions, bucket, request.key)

    async def copy(self, request: S3Request) -> Response:
        """Handle the S3 `CopyObject` request."""
        file, metadata, source = await self.source(request)
        request, name = source.request, request.headers.get("x-amz-checksum-algorithm", "").lower()
        replaces = request.headers.get("x-amz-metadata-directive", "COPY").upper() == "REPLACE"
        itself = (source.bucket.name, source.key, source.version) == (
            request.bucket,
            request.key,
            "",
        )
        if itself and not (replaces or name):
            raise S3Error("InvalidRequest", "an object is copied to itself only to change metadata")
        after = parse_metadata(headers_with_metadata(request)) if replaces else metadata
        if request.headers.get("x-amz-tagging-directive", "COPY").upper() == "REPLACE":
            after.tags = parse_metadata(request.headers).tags
        else:
            after.tags = metadata.tags
        after.etag, after.checksum = metadata.etag, metadata.checksum
        after.parts, after.part_sums = metadata.parts, metadata.part_sums
        after.composite = metadata.composite
        bucket = await self._buckets.open(request, writes=True)
        if name and name not in metadata.checksum:
            value = await self.checksum(file, source, name, Span(0, size_of(file.attr)))
            after.checksum, after.part_sums, after.composite = {name: value}, {}, False
        destination = await self.destination(request, bucket, after)
        stored = await self.copy_file(source.bucket, request, file, after, destination)
        response = xml(
            "CopyObjectResult",
            [
                ("ETag", f'"{stored.metadata.etag}"'),
                ("LastModified", xml_date(stored.attr.mtime_ns)),
                *checksum_elements(stored.metadata),
            ],
        )
        response.headers = {**response.headers, **version_header(stored.metadata), **source.headers}
        return response

    async def checksum(self, file: ObjectFile, source: Source, name: str, span: Span) -> str:
        """Read a range of a copy's source, and return its checksum. Raises S3Error."""
        principal, threads = source.bucket.principal, self._writer.threads
        return await checksum(self.files, file, principal, name, threads, span)

    async def source(self, request: S3Request) -> tuple[ObjectFile, ObjectMetadata, Source]:
        """Find the source object in the `x-amz-copy-source` header. Raises S3Error."""
        errors = []
        for header in copy_source.readings(request.headers[copy_source.HEADER]):
            http = replace(request.http, headers={**request.headers, copy_source.HEADER: header})
            try:
                return await self._source(replace(request, http=http))
            except (FsError, S3Error) as error:
                if translated(error).name not in {"AccessDenied", "NoSuchKey", "NoSuchVersion"}:
                    raise
                errors.append(error)
        raise errors[0]

    async def _source(self, request: S3Request) -> tuple[ObjectFile, ObjectMetadata, Source]:
        name, key, version = copy_source.split_source(request.headers[copy_source.HEADER])
        reading = replace(request, query={"versionId": version})  # for conditions on the version
        bucket = await self._buckets.open_source(reading, name, key, version)
        file, metadata = await self.find(bucket, key, version)
        access.check(file.attr, bucket.principal.caller, access.READ)
        check_read(request.headers, metadata.etag, file.attr.mtime_ns, prefix="x-amz-copy-source-")
        return file, metadata, Source(bucket, key, version, request)

    async def copy_file(
        self,
        bucket: Bucket,
        request: S3Request,
        file: ObjectFile,
        metadata: ObjectMetadata,
        destination: Destination,
    ) -> Stored:
        """Store a file's contents at a destination, reading them as the user of `bucket`."""
        size = size_of(file.attr)
        if size <= SMALL_BYTES:
            data = await read(self.files, file, bucket.principal, Span(0, size)) if size else b""
            assert isinstance(data, bytes)
            return await self._writer.put_bytes(destination, data, metadata, request.headers)

        async def fill(handle: int) -> ObjectMetadata:
            await copy_span(self.files, file, bucket, handle, 0, Span(0, size))
            return metadata

        return await self._writer.put_filled(destination, fill, request.headers)

    # --- tags and attributes

    async def _find_checked(
        self, request: S3Request, *, writes: bool = False
    ) -> tuple[Bucket, ObjectFile, ObjectMetadata]:
        bucket = await self._buckets.open(request, writes=writes)
        file, metadata = await self.find(bucket, request.key, request.query.get("versionId", ""))
        want = access.WRITE if writes else access.READ
        access.check(file.attr, bucket.principal.caller, want)
        return bucket, file, metadata

    async def get_tags(self, request: S3Request) -> Response:
        """Handle the S3 `GetObjectTagging` request."""
        _, _, metadata = await self._find_checked(request)
        return xml("Tagging", [("TagSet", tag_elements(metadata.tags))])

    async def put_tags(self, request: S3Request) -> Response:
        """Handle the S3 `PutObjectTagging` request."""
        tags = read_tags(await self._buckets.body(request))
        return await retry_on_enoent(lambda: self._tag(request, tags, 200))

    async def remove_tags(self, request: S3Request) -> Response:
        """Handle the S3 `DeleteObjectTagging` request."""
        return await retry_on_enoent(lambda: self._tag(request, {}, 204))

    async def _tag(self, request: S3Request, tags: dict[str, str], status: int) -> Response:
        _, file, metadata = await self._find_checked(request, writes=True)
        metadata.tags = tags
        await self.files.setxattr(file.attr.ino, XATTR, metadata.encoded())
        await self.files.sync_names()
        return Response(status=status)

    async def attributes(self, request: S3Request) -> Response:
        """Handle the S3 `GetObjectAttributes` request."""
        _, file, metadata = await self._find_checked(request)
        wanted = {w.strip() for w in request.headers.get("x-amz-object-attributes", "").split(",")}
        if not wanted <= _ATTRIBUTES:
            names = ", ".join(sorted(_ATTRIBUTES))
            raise S3Error(
                "InvalidArgument", f"x-amz-object-attributes must list one or more of {names}"
            )
        elements: list[tuple[str, Content]] = []
        if "ETag" in wanted:
            elements.append(("ETag", metadata.etag))
        if "Checksum" in wanted and metadata.checksum:
            elements.append(("Checksum", checksum_elements(metadata)))
        if "ObjectParts" in wanted and metadata.parts:
            elements.append(("ObjectParts", _parts(request, metadata)))
        if "StorageClass" in wanted:
            elements.append(("StorageClass", "STANDARD"))
        if "ObjectSize" in wanted:
            elements.append(("ObjectSize", size_of(file.attr)))
        response = xml("GetObjectAttributesResponse", elements)
        headers = {"last-modified": http_date(file.attr.mtime_ns), **version_header(metadata)}
        response.headers = {**response.headers, **headers}
        return response


def _parts(request: S3Request, metadata: ObjectMetadata) -> list[tuple[str, Content]]:
    """Return the XML elements for one page of a multipart object's parts."""
    after = request.number("x-amz-part-number-marker", 0, len(metadata.parts))
    limit = request.number("x-amz-max-parts", KEYS_MAX, KEYS_MAX)
    page = list(enumerate(metadata.parts, 1))[after : after + limit]
    last = page[-1][0] if page else after
    return [
        ("PartsCount", len(metadata.parts)),
        ("PartNumberMarker", after),
        ("NextPartNumberMarker", last),
        ("MaxParts", limit),
        ("IsTruncated", last < len(metadata.parts)),
        *(
            (
                "Part",
                [("PartNumber", number), ("Size", size), *sum_elements(metadata.of_part(number))],
            )
            for number, size in page
        ),
    ]


def _part(request: S3Request, metadata: ObjectMetadata, size: int) -> Span | None:
    """Return the byte range of the requested `partNumber`. Raises InvalidPartNumber."""
    lengths = metadata.parts or [size]
    number = request.number("partNumber", 0, len(lengths) + 1)
    if not 1 <= number <= len(lengths):
        raise S3Error("InvalidPartNumber", f"the object has {len(lengths)} parts")
    start = sum(lengths[: number - 1])
    return Span(start, start + lengths[number - 1]) if size else None


def headers_with_metadata(request: S3Request) -> Mapping[str, str]:
    """Return an S3 request's headers plus the user metadata in its presigned URL."""
    if request.signed is None:
        return request.headers
    query = {name.lower(): value for name, value in request.query.items()}
    return {**{n: v for n, v in query.items() if n.startswith(META)}, **request.headers}


def parse_metadata(headers: Mapping[str, str]) -> ObjectMetadata:
    """Parse object metadata and tags from request headers. Raises S3Error."""
    meta = {n.removeprefix(META): v for n, v in headers.items() if n.startswith(META)}
    if sum(len(name) + len(value) for name, value in meta.items()) > META_BYTES_MAX:
        raise S3Error(
            "MetadataTooLarge", f"user metadata exceeds the limit of {META_BYTES_MAX} bytes"
        )
    kept = {name: headers[name] for name in STORED_HEADERS if name in headers}
    encoding = kept.get("content-encoding", "")
    if "aws-chunked" in encoding:  # describes the transfer, not the object
        rest = [w.strip() for w in encoding.split(",") if w.strip() != "aws-chunked"]
        kept["content-encoding"] = ",".join(rest)
        if not rest:
            del kept["content-encoding"]
    pairs = parse_qsl(as_text(headers.get("x-amz-tagging", "")), keep_blank_values=True)
    tags = dict(sorted(pairs))
    if len(tags) < len(pairs):
        raise S3Error("InvalidTag", "x-amz-tagging names a tag twice")
    check_tags(tags)
    metadata = ObjectMetadata(
        type=headers.get("content-type", ""), headers=kept, meta=meta, tags=tags
    )
    try:
        metadata.encoded()
    except UnicodeEncodeError:
        raise S3Error("InvalidArgument", "metadata in a query or a form must be UTF-8") from None
    return metadata


def object_headers(
    request: S3Request, file: ObjectFile, metadata: ObjectMetadata
) -> dict[str, str]:
    """Return the response headers that describe an S3 object."""
    guessed, compression = mimetypes.guess_type(file.dentry.name.decode(errors="replace"))
    if compression:  # the guess describes the bytes after decompression
        guessed = _COMPRESSED.get(compression)
    headers = {
        "etag": f'"{metadata.etag}"',
        "last-modified": http_date(file.attr.mtime_ns),
        "accept-ranges": "bytes",
        "content-type": metadata.type or guessed or UNKNOWN_TYPE,
        **{name: value for name, value in metadata.headers.items() if name in STORED_HEADERS},
        **{META + name: value for name, value in metadata.meta.items()},
    }
    headers |= version_header(metadata) | lock_headers(file.attr)
    if metadata.tags:
        headers["x-amz-tagging-count"] = str(len(metadata.tags))
    for name, value in request.query.items():
        header = name.removeprefix("response-")
        if header != name and (header == "content-type" or header in STORED_HEADERS):
            if request.signed is None:
                raise S3Error("InvalidRequest", f"{name} needs a signed request")
            headers[header] = value
    return headers


def version_header(metadata: ObjectMetadata) -> dict[str, str]:
    """Return the `x-amz-version-id` header, if the S3 object has a version id."""
    return {"x-amz-version-id": metadata.id} if metadata.id else {}


def marker_header(metadata: ObjectMetadata | None) -> dict[str, str]:
    """Return the delete marker headers, if the version is a delete marker."""
    if metadata is None or not metadata.deleted:
        return {}
    return {"x-amz-delete-marker": "true", "x-amz-version-id": metadata.id or NULL}


def checksum_headers(metadata: ObjectMetadata) -> dict[str, str]:
    """Return an S3 object's checksums as response headers."""
    headers = {digests.PREFIX + name: value for name, value in metadata.checksum.items()}
    if headers:
        headers["x-amz-checksum-type"] = "COMPOSITE" if metadata.composite else "FULL_OBJECT"
    return headers


def sum_elements(metadata: ObjectMetadata) -> list[tuple[str, Content]]:
    """Return the checksums of an S3 object or part as XML elements."""
    return [(f"Checksum{name.upper()}", value) for name, value in metadata.checksum.items()]


def checksum_elements(metadata: ObjectMetadata) -> list[tuple[str, Content]]:
    """Return an S3 object's checksums and their checksum type as XML elements."""
    elements = sum_elements(metadata)
    if elements:
        elements.append(("ChecksumType", "COMPOSITE" if metadata.composite else "FULL_OBJECT"))
    return elements


def _uploader(request: S3Request) -> int | None:
    """Return the uid to record in a new object, whose owner may be another user."""
    return None if request.user is None else request.user.uid
