"""The S3 operations on multipart uploads."""

from __future__ import annotations

from contextlib import suppress

from cfs.core.errors import FsError
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations, encoding_of, listing_options
from cfs.fs.gateway.s3.api.object_operations import (
    ObjectOperations,
    checksum_elements,
    checksum_headers,
    sum_elements,
    version_header,
)
from cfs.fs.gateway.s3.auth.admitted import Admitted
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX, common_prefix
from cfs.fs.gateway.s3.objects.metadata import PARTS_MAX, ObjectMetadata, read_metadata, size_of
from cfs.fs.gateway.s3.objects.reading import Span, copy_span, exact_range
from cfs.fs.gateway.s3.objects.tree import Destination
from cfs.fs.gateway.s3.objects.uploads import RequestedPart, Upload, Uploads, record_of
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.checksum_join import joined_etag
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content, Tree, document, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import XML, S3Request, xml
from cfs.fs.gateway.s3.protocol.responses import slow_response
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.fs.gateway.s3.protocol.whole_checksums import check_parts, check_whole
from cfs.net.http.message import Response

_GONE = {"InvalidPart", "NoSuchKey", "NoSuchUpload"}
"""Error codes that occur when a concurrent request has just completed the same upload."""


class UploadOperations:
    """Handlers for the S3 multipart upload operations."""

    def __init__(
        self, buckets: BucketOperations, objects: ObjectOperations, uploads: Uploads, writer: Writer
    ) -> None:
        self._buckets = buckets
        self._objects = objects
        self._uploads = uploads
        self._writer = writer

    async def begin(self, request: S3Request) -> Response:
        """Handle the S3 `CreateMultipartUpload` request."""
        bucket = await self._buckets.open(request, writes=True)
        metadata = self._objects.upload_metadata(request, bucket)
        record = record_of(request.key, _name(request), metadata, request.headers)
        upload = await self._uploads.begin(bucket, request.key, record)
        elements: list[tuple[str, Content]] = [
            ("Bucket", request.bucket),
            ("Key", _text(request.key)),
            ("UploadId", upload),
        ]
        response = xml("InitiateMultipartUploadResult", elements)
        if record.algorithm:
            kind = "COMPOSITE" if record.composite else "FULL_OBJECT"
            response.headers = {
                **response.headers,
                "x-amz-checksum-algorithm": record.algorithm.upper(),
                "x-amz-checksum-type": kind,
            }
        return response

    async def put_part(self, request: S3Request) -> Response:
        """Handle the S3 `UploadPart` request."""
        bucket, upload = await self._open(request)
        payload = Payload(request.http, request.signed, md5=True)
        payload.compute(upload.record.algorithm)
        destination = self._destination(request, bucket, upload)
        stored = await self._writer.put(destination, payload, ObjectMetadata(), {})
        headers = {"etag": f'"{stored.metadata.etag}"', **checksum_headers(stored.metadata)}
        headers.pop("x-amz-checksum-type", None)
        return Response(headers=headers)

    async def copy_part(self, request: S3Request) -> Response:
        """Handle the S3 `UploadPartCopy` request, copying the source's data by reference."""
        file, metadata, source = await self._objects.source(request)
        bucket, upload = await self._open(source.request)
        size = size_of(file.attr)
        range_header = request.headers.get("x-amz-copy-source-range")
        span = Span(0, size) if range_header is None else exact_range(range_header, size)
        etag = f"{metadata.etag.replace('-', '')}-{span.start}-{span.stop}"

        async def fill(handle: int) -> ObjectMetadata:
            part = ObjectMetadata(etag=etag)
            if name := upload.record.algorithm:
                part.checksum = {name: await self._objects.checksum(file, source, name, span)}
            await copy_span(self._objects.files, file, source.bucket, handle, 0, span)
            return part

        destination = self._destination(source.request, bucket, upload)
        stored = await self._writer.put_filled(destination, fill, {})
        elements = [("ETag", f'"{etag}"'), ("LastModified", xml_date(stored.attr.mtime_ns))]
        response = xml("CopyPartResult", [*elements, *sum_elements(stored.metadata)])
        response.headers = {**response.headers, **source.headers}
        return response

    async def complete(self, request: S3Request) -> Response:
        """Handle the S3 `CompleteMultipartUpload` request; a retry after success succeeds."""
        body = await self._buckets.body(request, summed=False)
        wanted = [_wanted(item) for item in parse(body, "CompleteMultipartUpload").all("Part")]
        bucket = await self._buckets.open(request, writes=True)
        try:
            upload = await self._find_own(bucket, request)
            expected = request.headers.get(digests.PREFIX + upload.record.algorithm, "")
            join = await self._uploads.plan(bucket, upload, wanted, expected)
            _check_size(request, sum(join.metadata.parts))
            check_parts((item.checksum for item in wanted), (part.metadata for part in join.parts))
            check_whole(request.headers, join.metadata)
            join = join._replace(
                destination=self._objects.upload_destination(
                    request, bucket, join.metadata, join.destination
                )
            )
        except (FsError, S3Error) as error:
            metadata = await self._already_completed(bucket, request, wanted, error)
            return Response(
                headers=XML | version_header(metadata), body=_completed(request, metadata)
            )

        async def joined() -> ObjectMetadata:
            try:
                return (await self._uploads.complete(bucket, join, request.headers)).metadata
            except (FsError, S3Error) as error:  # another request may be completing it
                return await self._already_completed(bucket, request, wanted, error)

        async def result() -> bytes:
            return _completed(request, await joined())

        if join.is_slow:
            return slow_response(request.http, version_header(join.metadata), result)
        metadata = await joined()
        return Response(headers=XML | version_header(metadata), body=_completed(request, metadata))

    async def _already_completed(
        self,
        bucket: Admitted,
        request: S3Request,
        wanted: list[RequestedPart],
        error: FsError | S3Error,
    ) -> ObjectMetadata:
        """Return the S3 object's metadata if its multipart upload was already completed.

        Otherwise `error` is raised.
        """
        if translated(error).name not in _GONE:
            raise error
        file = await self._objects.tree.lookup(bucket, request.key)
        if file is None:
            raise error
        metadata = await read_metadata(self._objects.files, file.attr)
        if metadata.upload != request.query["uploadId"]:  # another upload can have the same parts
            raise error
        if not metadata.parts or metadata.etag != joined_etag(
            [part.etag.strip('"') for part in wanted]
        ):
            raise error
        with suppress(S3Error, FsError):  # it remains if a gateway crashed while completing it
            await self._uploads.remove(await self._find_own(bucket, request))
        return metadata

    async def abort(self, request: S3Request) -> Response:
        """Handle the S3 `AbortMultipartUpload` request."""
        bucket = await self._buckets.open(request, writes=True)
        upload = await self._uploads.find(bucket, request.query["uploadId"], request.key)
        await self._uploads.abort(bucket, upload, _name(request))
        return Response(status=204)

    async def remove_bucket(self, request: S3Request) -> Response:
        """Handle S3 `DeleteBucket`, discarding incomplete uploads and non-object files."""
        try:
            return await self._buckets.remove(request)
        except S3Error as error:
            if error.name != "BucketNotEmpty":
                raise
            if not await self._uploads.clear_if_no_objects(
                await self._buckets.open(request, writes=True)
            ):
                raise
        try:
            return await self._buckets.remove(request)
        except S3Error as error:
            if error.name != "BucketNotEmpty":
                raise
            raise S3Error(
                error.name,
                f"bucket {request.bucket} is still in use, perhaps by an offline mount with queued "
                "files; try again later, or ask an administrator to run: cfs admin sessions",
            ) from None

    async def list_parts(self, request: S3Request) -> Response:
        """Handle the S3 `ListParts` request."""
        bucket = await self._buckets.open(request)
        upload = await self._uploads.find(bucket, request.query["uploadId"], request.key)
        if not upload.is_of(bucket.principal, _name(request)):
            await self._uploads.check_removable(bucket, upload)
        after = request.number("part-number-marker", 0, PARTS_MAX)
        limit = request.number("max-parts", KEYS_MAX, KEYS_MAX)
        parts = [part for part in await self._uploads.parts(upload) if part.number > after]
        page = parts[:limit]
        elements: list[tuple[str, Content]] = [
            ("Bucket", request.bucket),
            ("Key", _text(request.key)),
            ("UploadId", upload.id),
            ("PartNumberMarker", after),
            ("NextPartNumberMarker", page[-1].number if page else 0),
            ("MaxParts", limit),
            ("IsTruncated", len(parts) > len(page)),
            ("StorageClass", "STANDARD"),
            *_owner_elements(request, upload),
        ]
        if upload.record.algorithm:
            elements.append(("ChecksumAlgorithm", upload.record.algorithm.upper()))
        for part in page:
            sums = sum_elements(part.metadata)
            details: list[tuple[str, Content]] = [
                ("PartNumber", part.number),
                ("LastModified", xml_date(part.attr.mtime_ns)),
                ("ETag", f'"{part.metadata.etag}"'),
                ("Size", part.attr.size),
                *sums,
            ]
            elements.append(("Part", details))
        return xml("ListPartsResult", elements)

    async def list_uploads(self, request: S3Request) -> Response:
        """Handle the S3 `ListMultipartUploads` request."""
        bucket = await self._buckets.open(request)
        encode = encoding_of(request)
        prefix, delimiter, marker = map(request.key_in, ("prefix", "delimiter", "key-marker"))
        after = request.query.get("upload-id-marker", "")
        limit = request.number("max-uploads", KEYS_MAX, KEYS_MAX)
        candidates = _following(await self._uploads.all(bucket), marker, after)
        uploads, common, more = _page(candidates, prefix, delimiter, marker, limit)
        elements: list[tuple[str, Content]] = [
            ("Bucket", request.bucket),
            ("KeyMarker", encode(marker)),
            ("UploadIdMarker", after),
            ("Prefix", encode(prefix)),
            ("MaxUploads", limit),
            ("IsTruncated", more),
        ]
        last = max([upload.key for upload in uploads[-1:]] + common[-1:], default=b"")
        if more and last:
            elements.append(("NextKeyMarker", encode(last)))
            if uploads and uploads[-1].key == last:
                elements.append(("NextUploadIdMarker", uploads[-1].id))
        elements += listing_options(request, encode)
        for upload in uploads:
            details: list[tuple[str, Content]] = [
                ("Key", encode(upload.key)),
                ("UploadId", upload.id),
                *_owner_elements(request, upload),
                ("StorageClass", "STANDARD"),
                ("Initiated", xml_date(upload.directory.btime_ns)),
            ]
            elements.append(("Upload", details))
        elements += [("CommonPrefixes", [("Prefix", encode(fold))]) for fold in common]
        return xml("ListMultipartUploadsResult", elements)

    def _destination(self, request: S3Request, bucket: Admitted, upload: Upload) -> Destination:
        number = request.number("partNumber", 0, PARTS_MAX + 1)
        destination = self._uploads.destination(bucket, upload, number)
        return self._buckets.confirmed(destination, request, bucket)

    async def _open(self, request: S3Request) -> tuple[Admitted, Upload]:
        bucket = await self._buckets.open(request, writes=True)
        return bucket, await self._find_own(bucket, request)

    async def _find_own(self, bucket: Admitted, request: S3Request) -> Upload:
        """Find the upload that an S3 request adds to or completes. Raises AccessDenied."""
        await self._objects.tree.check_writable(bucket, request.key)
        upload = await self._uploads.find(bucket, request.query["uploadId"], request.key)
        sponsored = request.user is None or request.user.uid != bucket.principal.uid
        # As in IAM, S3 users act for one owner, and so may add to each other's uploads.
        foreign = sponsored and not bucket.delegated and upload.record.user != _name(request)
        if foreign or not upload.is_of(bucket.principal, _name(request)):
            raise S3Error("AccessDenied", f"upload {upload.id} was begun by another user")
        return upload


def _name(request: S3Request) -> str:
    return "" if request.user is None else request.user.user


def _following(uploads: list[Upload], marker: bytes, after: str) -> list[Upload]:
    """Return the multipart uploads after an S3 listing's key marker and upload id marker."""
    if not marker:
        return uploads
    return [
        upload
        for upload in uploads
        if upload.key > marker or (upload.key == marker and after and upload.id > after)
    ]


def _page(
    candidates: list[Upload], prefix: bytes, delimiter: bytes, marker: bytes, limit: int
) -> tuple[list[Upload], list[bytes], bool]:
    """Return a page of multipart uploads, its common prefixes, and whether more follow."""
    uploads: list[Upload] = []
    common: list[bytes] = []
    for upload in candidates:
        fold = common_prefix(upload.key, prefix, delimiter)
        if not upload.key.startswith(prefix) or (fold and (fold in common or fold <= marker)):
            continue
        if len(uploads) + len(common) == limit:
            return uploads, common, True
        if fold:
            common.append(fold)
        else:
            uploads.append(upload)
    return uploads, common, False


def _check_size(request: S3Request, size: int) -> None:
    """Check the parts' total size against `x-amz-mp-object-size`. Raises InvalidRequest."""
    expected = request.headers.get("x-amz-mp-object-size")
    if expected is not None and read_decimal(expected) != size:
        raise S3Error("InvalidRequest", f"the parts have {size} bytes together, not {expected}")


def _completed(request: S3Request, metadata: ObjectMetadata) -> bytes:
    elements: list[tuple[str, Content]] = [
        ("Location", request.url),
        ("Bucket", request.bucket),
        ("Key", _text(request.key)),
        ("ETag", f'"{metadata.etag}"'),
        *checksum_elements(metadata),
    ]
    return document("CompleteMultipartUploadResult", elements)


def _wanted(part: Tree) -> RequestedPart:
    text = part.get("PartNumber").strip()
    number = read_decimal(text)
    if number is None:
        raise S3Error("MalformedXML", f"{text} is not a valid part number")
    sums = {
        name: part.get(f"Checksum{name.upper()}").strip()
        for name in digests.ALGORITHMS
        if part.all(f"Checksum{name.upper()}")
    }
    return RequestedPart(number, part.get("ETag").strip().strip('"'), sums)


def _owner_elements(request: S3Request, upload: Upload) -> list[tuple[str, Content]]:
    user: Content = [("ID", upload.record.user), ("DisplayName", upload.record.user)]
    if (uid := uid_of(upload.record.user, request.access)) is not None:
        user = request.user_elements(uid)
    return [("Initiator", user), ("Owner", user)]


def _text(key: bytes) -> str:
    return key.decode("utf-8", "replace")
