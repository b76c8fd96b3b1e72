"""The operations on uploads in parts."""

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
"""What a request meets whose parts another one has just joined."""


class UploadOperations:
    """Carries them out."""

    def __init__(
        self, buckets: BucketOperations, objects: ObjectOperations, uploads: Uploads, writer: Writer
    ) -> None:
        self._buckets = buckets
        self._objects = objects
        self._uploads = uploads
        self._writer = writer

    async def begin(self, ask: Ask) -> Response:
        """`CreateMultipartUpload`."""
        bucket = await self._buckets.open(ask, writes=True)
        notes = self._objects.upload_notes(ask, bucket)
        record = record_of(ask.key, _name(ask), notes, ask.headers)
        upload = await self._uploads.begin(bucket, ask.key, record)
        said: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("Key", _text(ask.key)), ("UploadId", upload),
        ]  # fmt: skip
        answer = xml("InitiateMultipartUploadResult", said)
        if record.algorithm:
            kind = "COMPOSITE" if record.composite else "FULL_OBJECT"
            answer.headers = {
                **answer.headers, "x-amz-checksum-algorithm": record.algorithm.upper(),
                "x-amz-checksum-type": kind,
            }  # fmt: skip
        return answer

    async def put_part(self, ask: Ask) -> Response:
        """`UploadPart`."""
        bucket, upload = await self._open(ask)
        payload = Payload(ask.request, ask.signed, md5=True)
        goal = self._uploads.goal(bucket, upload, ask.number("partNumber", 0, PARTS_MAX + 1))
        stored = await self._writer.put(goal, payload, Notes(), {})
        headers = {"etag": f'"{stored.notes.etag}"', **checksum_headers(stored.notes)}
        headers.pop("x-amz-checksum-type", None)
        return Response(headers=headers)

    async def copy_part(self, ask: Ask) -> Response:
        """`UploadPartCopy`: the part refers to the bytes of the source."""
        found, notes, source = await self._objects.source(ask)
        bucket, upload = await self._open(ask)
        size = size_of(found.attr)
        wish = ask.headers.get("x-amz-copy-source-range")
        span = Span(0, size) if wish is None else exact_range(wish, size)
        etag = f"{notes.etag.replace('-', '')}-{span.start}-{span.stop}"

        async def fill(handle: int) -> Notes:
            await copy_span(self._objects.files, found, source.bucket, handle, 0, span)
            return Notes(etag=etag)

        goal = self._uploads.goal(bucket, upload, ask.number("partNumber", 0, PARTS_MAX + 1))
        stored = await self._writer.put_filled(goal, fill, {})
        said = [("ETag", f'"{etag}"'), ("LastModified", xml_date(stored.attr.mtime_ns))]
        return xml("CopyPartResult", said)

    async def complete(self, ask: Ask) -> Response:
        """`CompleteMultipartUpload`; asked again after it was done, it is done."""
        body = await self._buckets.body(ask, summed=False)
        wanted = [_wanted(one) for one in parse(body, "CompleteMultipartUpload").all("Part")]
        bucket = await self._buckets.open(ask, writes=True)
        try:
            upload = await self._own(bucket, ask)
            expected = ask.headers.get(digests.PREFIX + upload.record.algorithm, "")
            join = await self._uploads.plan(bucket, upload, wanted, expected)
            _check_size(ask, sum(join.notes.parts))
            check_parts((one.checksum for one in wanted), (part.notes for part in join.parts))
            check_whole(ask.headers, join.notes)
            join = join._replace(goal=self._objects.upload_goal(ask, bucket, join.notes, join.goal))
        except (FsError, S3Error) as error:
            notes = await self._done_before(bucket, ask, wanted, error)
            return Response(headers=XML | version_header(notes), body=_completed(ask, notes))

        async def joined() -> Notes:
            try:
                return (await self._uploads.complete(bucket, join, ask.headers)).notes
            except (FsError, S3Error) as error:  # another request may end it at this very moment
                return await self._done_before(bucket, ask, wanted, error)

        async def result() -> bytes:
            return _completed(ask, await joined())

        if join.is_slow:
            return slow_answer(ask.request, version_header(join.notes), result)
        notes = await joined()
        return Response(headers=XML | version_header(notes), body=_completed(ask, notes))

    async def _done_before(
        self, bucket: Bucket, ask: Ask, wanted: list[Wanted], error: FsError | S3Error
    ) -> Notes:
        """Give what is noted of the object if the upload became that; else raise `error`."""
        if translated(error).name not in _GONE:
            raise error
        found = await self._objects.tree.look(bucket, ask.key)
        if found is None:
            raise error
        notes = await read_notes(self._objects.files, found.attr)
        if not notes.parts or notes.etag != joined_etag([part.etag.strip('"') for part in wanted]):
            raise error
        with suppress(S3Error, FsError):  # it is still there if a gateway died while ending it
            await self._uploads.remove(await self._own(bucket, ask))
        return notes

    async def abort(self, ask: Ask) -> Response:
        """`AbortMultipartUpload`."""
        bucket = await self._buckets.open(ask, writes=True)
        upload = await self._uploads.find(bucket, ask.query["uploadId"], ask.key)
        await self._uploads.abort(bucket, upload, _name(ask))
        return Response(status=204)

    async def remove_bucket(self, ask: Ask) -> Response:
        """`DeleteBucket`: neither uploads that nobody ended nor `leftovers` keep it."""
        try:
            return await self._buckets.remove(ask)
        except S3Error as error:
            if error.name != "BucketNotEmpty":
                raise
            if not await self._uploads.end_if_alone(await self._buckets.open(ask, writes=True)):
                raise
        return await self._buckets.remove(ask)

    async def list_parts(self, ask: Ask) -> Response:
        """`ListParts`."""
        bucket = await self._buckets.open(ask)
        upload = await self._uploads.find(bucket, ask.query["uploadId"], ask.key)
        if not upload.is_of(bucket.visitor, _name(ask)):
            await self._uploads.check_removable(bucket, upload)
        after = ask.number("part-number-marker", 0, PARTS_MAX)
        most = ask.number("max-parts", KEYS_MAX, KEYS_MAX)
        parts = [part for part in await self._uploads.parts(upload) if part.number > after]
        shown = parts[:most]
        said: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("Key", _text(ask.key)), ("UploadId", upload.id),
            ("PartNumberMarker", after),
            ("NextPartNumberMarker", shown[-1].number if shown else 0),
            ("MaxParts", most), ("IsTruncated", len(parts) > len(shown)),
            ("StorageClass", "STANDARD"), *_people(ask, upload),
        ]  # fmt: skip
        if upload.record.algorithm:
            said.append(("ChecksumAlgorithm", upload.record.algorithm.upper()))
        for part in shown:
            sums = sum_elements(part.notes)
            told: list[tuple[str, Content]] = [
                ("PartNumber", part.number), ("LastModified", xml_date(part.attr.mtime_ns)),
                ("ETag", f'"{part.notes.etag}"'), ("Size", part.attr.size), *sums,
            ]  # fmt: skip
            said.append(("Part", told))
        return xml("ListPartsResult", said)

    async def list_uploads(self, ask: Ask) -> Response:
        """`ListMultipartUploads`."""
        bucket = await self._buckets.open(ask)
        encode = encoding_of(ask)
        prefix, delimiter, marker = map(ask.key_in, ("prefix", "delimiter", "key-marker"))
        after = ask.query.get("upload-id-marker", "")
        most = ask.number("max-uploads", KEYS_MAX, KEYS_MAX)
        found = _following(await self._uploads.all(bucket), marker, after)
        uploads, common, more = _page(found, prefix, delimiter, marker, most)
        said: list[tuple[str, Content]] = [
            ("Bucket", ask.bucket), ("KeyMarker", encode(marker)), ("UploadIdMarker", after),
            ("Prefix", encode(prefix)), ("MaxUploads", most), ("IsTruncated", more),
        ]  # fmt: skip
        last = max([upload.key for upload in uploads[-1:]] + common[-1:], default=b"")
        if more and last:
            said.append(("NextKeyMarker", encode(last)))
            if uploads and uploads[-1].key == last:
                said.append(("NextUploadIdMarker", uploads[-1].id))
        said += folding(ask, encode)
        for upload in uploads:
            told: list[tuple[str, Content]] = [
                ("Key", encode(upload.key)), ("UploadId", upload.id), *_people(ask, upload),
                ("StorageClass", "STANDARD"), ("Initiated", xml_date(upload.directory.btime_ns)),
            ]  # fmt: skip
            said.append(("Upload", told))
        said += [("CommonPrefixes", [("Prefix", encode(fold))]) for fold in common]
        return xml("ListMultipartUploadsResult", said)

    async def _open(self, ask: Ask) -> tuple[Bucket, Upload]:
        bucket = await self._buckets.open(ask, writes=True)
        return bucket, await self._own(bucket, ask)

    async def _own(self, bucket: Bucket, ask: Ask) -> Upload:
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
    """Leave out what an earlier page had: it ended at a key, or within the uploads of one."""
    if not marker:
        return uploads
    ids = [upload.id for upload in uploads if upload.key == marker]
    over = set(ids[: ids.index(after) + 1]) if after in ids else set() if after else set(ids)
    return [upload for upload in uploads if upload.key >= marker and upload.id not in over]


def _page(
    found: list[Upload], prefix: bytes, delimiter: bytes, marker: bytes, most: int
) -> tuple[list[Upload], list[bytes], bool]:
    """Give uploads, common prefixes, and whether more follow."""
    uploads: list[Upload] = []
    common: list[bytes] = []
    for upload in found:
        fold = folded(upload.key, prefix, delimiter)
        if not upload.key.startswith(prefix) or (fold and (fold in common or fold <= marker)):
            continue
        if len(uploads) + len(common) == most:
            return uploads, common, True
        if fold:
            common.append(fold)
        else:
            uploads.append(upload)
    return uploads, common, False


def _check_size(ask: Ask, size: int) -> None:
    """Refuse parts that do not give the size that the client expects. Raises InvalidRequest."""
    said = ask.headers.get("x-amz-mp-object-size")
    if said is not None and read_decimal(said) != size:
        raise S3Error("InvalidRequest", f"the parts have {size} bytes together, not {said}")


def _completed(ask: Ask, notes: Notes) -> bytes:
    said: list[tuple[str, Content]] = [
        ("Location", f"/{ask.bucket}/{quote(ask.key)}"), ("Bucket", ask.bucket),
        ("Key", _text(ask.key)), ("ETag", f'"{notes.etag}"'), *checksum_elements(notes),
    ]  # fmt: skip
    return document("CompleteMultipartUploadResult", said)


def _wanted(part: Tree) -> Wanted:
    text = part.get("PartNumber").strip()
    number = read_decimal(text)
    if number is None:
        raise S3Error("MalformedXML", f"{text} is no number of a part")
    sums = {
        name: part.get(f"Checksum{name.upper()}").strip()
        for name in digests.ALGORITHMS
        if part.all(f"Checksum{name.upper()}")
    }
    return Wanted(number, part.get("ETag").strip().strip('"'), sums)


def _people(ask: Ask, upload: Upload) -> list[tuple[str, Content]]:
    who: Content = [("ID", upload.record.user), ("DisplayName", upload.record.user)]
    if (uid := uid_of(upload.record.user, ask.access)) is not None:
        who = ask.person(uid)
    return [("Initiator", who), ("Owner", who)]


def _text(key: bytes) -> str:
    return key.decode("utf-8", "replace")
