"""The S3 operations on multipart uploads."""

from __future__ import annotations

from contextlib import suppress
from urllib.parse import quote

from cfs.core.errors import FsError
from cfs.fs.gateway.s3.api.bucket_operations import BucketOperations, encoding_of, folding
from cfs.fs.gateway.s3.api.object_operations import (
    ObjectOperations,
    checksum_elements,
    checksum_headers,
    copy_span,
    sum_elements,
    version_header,
)
from cfs.fs.gateway.s3.auth.users import uid_of
from cfs.fs.gateway.s3.objects.listing import KEYS_MAX, folded
from cfs.fs.gateway.s3.objects.metadata import PARTS_MAX, Notes, read_notes, size_of
from cfs.fs.gateway.s3.objects.reading import Span, exact_range
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.gateway.s3.objects.uploads import Upload, Uploads, Wanted, record_of
from cfs.fs.gateway.s3.objects.writing import Writer
from cfs.fs.gateway.s3.protocol import digests
from cfs.fs.gateway.s3.protocol.checksum_join import joined_etag
from cfs.fs.gateway.s3.protocol.conditions import xml_date
from cfs.fs.gateway.s3.protocol.documents import Content, Tree, document, parse
from cfs.fs.gateway.s3.protocol.errors import S3Error, translated
from cfs.fs.gateway.s3.protocol.payload import Payload
from cfs.fs.gateway.s3.protocol.request import XML, Ask, xml
from cfs.fs.gateway.s3.protocol.responses import slow_answer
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

    async def begin(self, ask: Ask) -> Response:
        """Handle the S3 `CreateMultipartUpload` request."""
        bucket = await self._buckets.open(ask, writes=True)
        notes = self._objects.upload_notes(ask, bucket)
        record = record_of(ask.key, _name(ask), notes, ask.headers)
        upload = await self._uploads.begin(bucket, ask.key, record)
        elements: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("Key", _text(ask.key)), ("UploadId", upload),
        ]  # fmt: skip
        response = xml("InitiateMultipartUploadResult", elements)
        if record.algorithm:
            kind = "COMPOSITE" if record.composite else "FULL_OBJECT"
            response.headers = {
                **response.headers, "x-amz-checksum-algorithm": record.algorithm.upper(),
                "x-amz-checksum-type": kind,
            }  # fmt: skip
        return response

    async def put_part(self, ask: Ask) -> Response:
        """Handle the S3 `UploadPart` request."""
        bucket, upload = await self._open(ask)
        payload = Payload(ask.request, ask.signed, md5=True)
        goal = self._uploads.goal(bucket, upload, ask.number("partNumber", 0, PARTS_MAX + 1))
        stored = await self._writer.put(goal, payload, Notes(), {})
        headers = {"etag": f'"{stored.notes.etag}"', **checksum_headers(stored.notes)}
        headers.pop("x-amz-checksum-type", None)
        return Response(headers=headers)

    async def copy_part(self, ask: Ask) -> Response:
        """Handle the S3 `UploadPartCopy` request, copying the source's data by reference."""
        found, notes, source = await self._objects.source(ask)
        bucket, upload = await self._open(ask)
        size = size_of(found.attr)
        range_header = ask.headers.get("x-amz-copy-source-range")
        span = Span(0, size) if range_header is None else exact_range(range_header, size)
        etag = f"{notes.etag.replace('-', '')}-{span.start}-{span.stop}"

        async def fill(handle: int) -> Notes:
            await copy_span(self._objects.files, found, source.bucket, handle, 0, span)
            return Notes(etag=etag)

        goal = self._uploads.goal(bucket, upload, ask.number("partNumber", 0, PARTS_MAX + 1))
        stored = await self._writer.put_filled(goal, fill, {})
        elements = [("ETag", f'"{etag}"'), ("LastModified", xml_date(stored.attr.mtime_ns))]
        return xml("CopyPartResult", elements)

    async def complete(self, ask: Ask) -> Response:
        """Handle the S3 `CompleteMultipartUpload` request; a retry after success succeeds."""
        body = await self._buckets.body(ask, summed=False)
        wanted = [_wanted(item) for item in parse(body, "CompleteMultipartUpload").all("Part")]
        bucket = await self._buckets.open(ask, writes=True)
        try:
            upload = await self._find_own(bucket, ask)
            expected = ask.headers.get(digests.PREFIX + upload.record.algorithm, "")
            join = await self._uploads.plan(bucket, upload, wanted, expected)
            _check_size(ask, sum(join.notes.parts))
            check_parts((item.checksum for item in wanted), (part.notes for part in join.parts))
            check_whole(ask.headers, join.notes)
            join = join._replace(goal=self._objects.upload_goal(ask, bucket, join.notes, join.goal))
        except (FsError, S3Error) as error:
            notes = await self._already_completed(bucket, ask, wanted, error)
            return Response(headers=XML | version_header(notes), body=_completed(ask, notes))

        async def joined() -> Notes:
            try:
                return (await self._uploads.complete(bucket, join, ask.headers)).notes
            except (FsError, S3Error) as error:  # another request may be completing it
                return await self._already_completed(bucket, ask, wanted, error)

        async def result() -> bytes:
            return _completed(ask, await joined())

        if join.is_slow:
            return slow_answer(ask.request, version_header(join.notes), result)
        notes = await joined()
        return Response(headers=XML | version_header(notes), body=_completed(ask, notes))

    async def _already_completed(
        self, bucket: Bucket, ask: Ask, wanted: list[Wanted], error: FsError | S3Error
    ) -> Notes:
        """Return the object's metadata if the upload is already complete; else raise `error`."""
        if translated(error).name not in _GONE:
            raise error
        found = await self._objects.tree.look(bucket, ask.key)
        if found is None:
            raise error
        notes = await read_notes(self._objects.files, found.attr)
        if not notes.parts or notes.etag != joined_etag([part.etag.strip('"') for part in wanted]):
            raise error
        with suppress(S3Error, FsError):  # it remains if a gateway crashed while completing it
            await self._uploads.remove(await self._find_own(bucket, ask))
        return notes

    async def abort(self, ask: Ask) -> Response:
        """Handle the S3 `AbortMultipartUpload` request."""
        bucket = await self._buckets.open(ask, writes=True)
        upload = await self._uploads.find(bucket, ask.query["uploadId"], ask.key)
        await self._uploads.abort(bucket, upload, _name(ask))
        return Response(status=204)

    async def remove_bucket(self, ask: Ask) -> Response:
        """Handle S3 `DeleteBucket`, discarding incomplete uploads and `leftovers`."""
        try:
            return await self._buckets.remove(ask)
        except S3Error as error:
            if error.name != "BucketNotEmpty":
                raise
            if not await self._uploads.end_if_alone(await self._buckets.open(ask, writes=True)):
                raise
        return await self._buckets.remove(ask)

    async def list_parts(self, ask: Ask) -> Response:
        """Handle the S3 `ListParts` request."""
        bucket = await self._buckets.open(ask)
        upload = await self._uploads.find(bucket, ask.query["uploadId"], ask.key)
        if not upload.is_of(bucket.visitor, _name(ask)):
            await self._uploads.check_removable(bucket, upload)
        after = ask.number("part-number-marker", 0, PARTS_MAX)
        limit = ask.number("max-parts", KEYS_MAX, KEYS_MAX)
        parts = [part for part in await self._uploads.parts(upload) if part.number > after]
        page = parts[:limit]
        elements: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("Key", _text(ask.key)), ("UploadId", upload.id),
            ("PartNumberMarker", after),
            ("NextPartNumberMarker", page[-1].number if page else 0),
            ("MaxParts", limit), ("IsTruncated", len(parts) > len(page)),
            ("StorageClass", "STANDARD"), *_owner_elements(ask, upload),
        ]  # fmt: skip
        if upload.record.algorithm:
            elements.append(("ChecksumAlgorithm", upload.record.algorithm.upper()))
        for part in page:
            sums = sum_elements(part.notes)
            details: list[tuple[str, Content]] = [
                ("PartNumber", part.number), ("LastModified", xml_date(part.attr.mtime_ns)),
                ("ETag", f'"{part.notes.etag}"'), ("Size", part.attr.size), *sums,
            ]  # fmt: skip
            elements.append(("Part", details))
        return xml("ListPartsResult", elements)

    async def list_uploads(self, ask: Ask) -> Response:
        """Handle the S3 `ListMultipartUploads` request."""
        bucket = await self._buckets.open(ask)
        encode = encoding_of(ask)
        prefix, delimiter, marker = map(ask.key_in, ("prefix", "delimiter", "key-marker"))
        after = ask.query.get("upload-id-marker", "")
        limit = ask.number("max-uploads", KEYS_MAX, KEYS_MAX)
        candidates = _following(await self._uploads.all(bucket), marker, after)
        uploads, common, more = _page(candidates, prefix, delimiter, marker, limit)
        elements: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("KeyMarker", encode(marker)), ("UploadIdMarker", after),
            ("Prefix", encode(prefix)), ("MaxUploads", limit), ("IsTruncated", more),
        ]  # fmt: skip
        last = max([upload.key for upload in uploads[-1:]] + common[-1:], default=b"")
        if more and last:
            elements.append(("NextKeyMarker", encode(last)))
            if uploads and uploads[-1].key == last:
                elements.append(("NextUploadIdMarker", uploads[-1].id))
        elements += folding(ask, encode)
        for upload in uploads:
            details: list[tuple[str, Content]] = [
                ("Key", encode(upload.key)), ("UploadId", upload.id), *_owner_elements(ask, upload),
                ("StorageClass", "STANDARD"), ("Initiated", xml_date(upload.directory.btime_ns)),
            ]  # fmt: skip
            elements.append(("Upload", details))
        elements += [("CommonPrefixes", [("Prefix", encode(fold))]) for fold in common]
        return xml("ListMultipartUploadsResult", elements)

    async def _open(self, ask: Ask) -> tuple[Bucket, Upload]:
        bucket = await self._buckets.open(ask, writes=True)
        return bucket, await self._find_own(bucket, ask)

    async def _find_own(self, bucket: Bucket, ask: Ask) -> Upload:
        """Find the upload that a request adds to or completes. Raises AccessDenied."""
        await self._objects.tree.check_writable(bucket, ask.key)
        upload = await self._uploads.find(bucket, ask.query["uploadId"], ask.key)
        sponsored = ask.user is None or ask.user.uid != bucket.visitor.uid
        foreign = sponsored and upload.record.user != _name(ask)
        if foreign or not upload.is_of(bucket.visitor, _name(ask)):
            raise S3Error("AccessDenied", f"upload {upload.id} was begun by another user")
        return upload


def _name(ask: Ask) -> str:
    return "" if ask.user is None else ask.user.user


def _following(uploads: list[Upload], marker: bytes, after: str) -> list[Upload]:
    """Return the multipart uploads after a listing's key marker and upload id marker."""
    if not marker:
        return uploads
    ids = [upload.id for upload in uploads if upload.key == marker]
    listed = set(ids[: ids.index(after) + 1]) if after in ids else set() if after else set(ids)
    return [upload for upload in uploads if upload.key >= marker and upload.id not in listed]


def _page(
    candidates: list[Upload], prefix: bytes, delimiter: bytes, marker: bytes, limit: int
) -> tuple[list[Upload], list[bytes], bool]:
    """Return a page of multipart uploads, its common prefixes, and whether more follow."""
    uploads: list[Upload] = []
    common: list[bytes] = []
    for upload in candidates:
        fold = folded(upload.key, prefix, delimiter)
        if not upload.key.startswith(prefix) or (fold and (fold in common or fold <= marker)):
            continue
        if len(uploads) + len(common) == limit:
            return uploads, common, True
        if fold:
            common.append(fold)
        else:
            uploads.append(upload)
    return uploads, common, False


def _check_size(ask: Ask, size: int) -> None:
    """Check the parts' total size against `x-amz-mp-object-size`. Raises InvalidRequest."""
    expected = ask.headers.get("x-amz-mp-object-size")
    if expected is not None and read_decimal(expected) != size:
        raise S3Error("InvalidRequest", f"the parts have {size} bytes together, not {expected}")


def _completed(ask: Ask, notes: Notes) -> bytes:
    elements: list[tuple[str, Content]] = [
        ("Location", f"/{ask.bucket}/{quote(ask.key)}"), ("Bucket", ask.bucket),
        ("Key", _text(ask.key)), ("ETag", f'"{notes.etag}"'), *checksum_elements(notes),
    ]  # fmt: skip
    return document("CompleteMultipartUploadResult", elements)


def _wanted(part: Tree) -> Wanted:
    text = part.get("PartNumber").strip()
    number = read_decimal(text)
    if number is None:
        raise S3Error("MalformedXML", f"{text} is not a valid part number")
    sums = {
        name: part.get(f"Checksum{name.upper()}").strip()
        for name in digests.ALGORITHMS
        if part.all(f"Checksum{name.upper()}")
    }
    return Wanted(number, part.get("ETag").strip().strip('"'), sums)


def _owner_elements(ask: Ask, upload: Upload) -> list[tuple[str, Content]]:
    user: Content = [("ID", upload.record.user), ("DisplayName", upload.record.user)]
    if (uid := uid_of(upload.record.user, ask.access)) is not None:
        user = ask.person(uid)
    return [("Initiator", user), ("Owner", user)]


def _text(key: bytes) -> str:
    return key.decode("utf-8", "replace")
