"""Multipart uploads: each part is a file, and parts are concatenated by reference.

    uploads/ID/          in the hidden area of the bucket's directory (`areas`); its attribute
                         `user.s3.upload` describes the upload
    uploads/ID/00001     a part, a file that only the upload's owner may read

Any gateway can continue an upload, even after a restart. An incomplete upload stays until it is
aborted. Only its initiator may add parts or complete it; any user who could remove the initiator's
file from the key's directory may abort it. A file lock on the upload's directory serialises
completion and abort.
"""

from __future__ import annotations

import errno
import itertools
import stat
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

import msgspec
import trio

from cfs.core.api.meta import Attr
from cfs.core.api.object_events import Cause
from cfs.core.errors import CfsError, FsError, suppress_errno
from cfs.core.formats import UNREADABLE
from cfs.core.meta import access
from cfs.fs.client.description import describe
from cfs.fs.client.files import Files
from cfs.fs.client.notifying import caused_by
from cfs.fs.gateway.s3.objects import keys, leftovers
from cfs.fs.gateway.s3.objects.exclusion import locked
from cfs.fs.gateway.s3.objects.metadata import (
    PARTS_MAX,
    ObjectMetadata,
    decode_metadata,
    is_word,
    read_metadata,
)
from cfs.fs.gateway.s3.objects.metadata import XATTR as OBJECT_XATTR
from cfs.fs.gateway.s3.objects.reading import Span, copy_span
from cfs.fs.gateway.s3.objects.routes import Area
from cfs.fs.gateway.s3.objects.tree import (
    Bucket,
    Destination,
    DirEntry,
    Location,
    ObjectFile,
    Principal,
    Tree,
    retry_on_enoent,
)
from cfs.fs.gateway.s3.objects.versions import Versions
from cfs.fs.gateway.s3.objects.writing import Stored, Writer
from cfs.fs.gateway.s3.protocol import checksum_join, digests
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.net.ports import Entropy
from cfs.net.tasks import run_all

XATTR = b"user.s3.upload"
PART_BYTES_MIN = 5 << 20
"""The minimum size of every upload part except the last."""
ID_CHARACTERS = 32
QUICK_PARTS_MAX = 1000
QUICK_BYTES_MAX = 16 << 30
"""Largest S3 multipart upload, in bytes, whose parts can be joined in about ten seconds.

`QUICK_PARTS_MAX` limits the parts.
"""
CONCURRENCY = 64


class Record(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The stored description of a multipart upload."""

    key: str
    """The S3 object key, percent-encoded."""
    user: str
    metadata: ObjectMetadata = msgspec.field(name="notes")
    algorithm: str = ""
    """The checksum algorithm for the parts of an S3 multipart upload."""
    composite: bool = False
    uid: int | None = None
    """The uid of a multipart upload's initiator.

    None in records from earlier releases, which rely on `user`.
    """


class Upload(NamedTuple):
    """A multipart upload in progress."""

    id: str
    directory: Attr
    record: Record
    area: Area

    @property
    def key(self) -> bytes:
        """The key of the S3 object being uploaded."""
        return unquote_to_bytes(self.record.key)

    def is_of(self, principal: Principal, user: str = "") -> bool:
        """Return whether a requester is root or the upload's initiator, by uid or `user` name."""
        if self.record.uid is None and user and user == self.record.user:
            return True
        return principal.caller is None or principal.uid == self.record.uid


class Part(NamedTuple):
    """A stored part of a multipart upload."""

    number: int
    attr: Attr
    metadata: ObjectMetadata


class RequestedPart(NamedTuple):
    """A part as listed in a `CompleteMultipartUpload` request."""

    number: int
    etag: str
    checksum: Mapping[str, str]


_DECODER = msgspec.json.Decoder(Record)


class Completion(NamedTuple):
    """The plan for completing a multipart upload: parts, object metadata and destination."""

    upload: Upload
    parts: list[Part]
    metadata: ObjectMetadata
    destination: Destination

    @property
    def is_slow(self) -> bool:
        """Whether completing the upload may take longer than a client's timeout."""
        return _is_slow(self.metadata.parts)


class Uploads:
    """Manages the multipart uploads of one file system."""

    def __init__(self, tree: Tree, writer: Writer, versions: Versions, entropy: Entropy) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._writer = writer
        self._versions = versions
        self._entropy = entropy

    async def begin(self, bucket: Bucket, key: bytes, record: Record) -> str:
        """Start a multipart upload and return its id. Raises AccessDenied."""
        await self._tree.check_writable(bucket, key)
        upload = f"{self._files.client.clock.time_ns():016x}{self._entropy.random_bytes(8).hex()}"
        record.uid = bucket.principal.uid

        async def make() -> None:
            area = await self._tree.areas.make(bucket, bucket.ino)
            ino = await self._tree.areas.enter(area, [keys.UPLOADS, upload.encode()])
            await self._files.setxattr(ino, XATTR, msgspec.json.encode(record))

        await retry_on_enoent(make)
        await self._files.sync_names()
        return upload

    async def find(self, bucket: Bucket, upload: str, key: bytes | None = None) -> Upload:
        """Find a multipart upload by id, optionally checking its key. Raises NoSuchUpload."""
        if len(upload) == ID_CHARACTERS and is_word(upload):
            async for area in self._tree.areas.of(bucket):
                ino = await self._tree.areas.directory(area, [keys.UPLOADS, upload.encode()])
                candidate = None if ino is None else await self._read(area, upload, ino)
                if candidate is not None and key in {None, candidate.key}:
                    return candidate
        raise S3Error("NoSuchUpload", f"there is no upload {upload}: it was completed or aborted")

    async def _read(self, area: Area, upload: str, ino: int) -> Upload | None:
        try:
            attr = await self._files.getattr(ino)
            record = _DECODER.decode(await self._files.getxattr(ino, XATTR))
        except (FsError, *UNREADABLE):
            return None  # it is being completed or aborted
        return Upload(upload, attr, record, area)

    async def all(self, bucket: Bucket) -> list[Upload]:
        """List the requester's own multipart uploads and those whose keys it could list.

        The result is sorted by key and id, which begins with the time of the upload's start.
        """
        by_id: dict[str, Upload] = {}

        async def read(entry: tuple[Area, str, int]) -> None:
            upload = await self._read(*entry)
            if upload is not None and await self._may_see(bucket, upload):
                by_id[upload.id] = upload

        async for area in self._tree.areas.of(bucket):
            ino = await self._tree.areas.directory(area, [keys.UPLOADS])
            with suppress_errno(errno.ENOENT):
                entries = [] if ino is None else await self._tree.entries(ino)
                named = [(area, name.decode(), item) for name, item, _ in entries if name.isascii()]
                await run_all(read, named, at_once=CONCURRENCY)
        return sorted(by_id.values(), key=lambda item: (item.key, item.id))

    async def _may_see(self, bucket: Bucket, upload: Upload) -> bool:
        if upload.is_of(bucket.principal):
            return True
        with suppress_errno(errno.EACCES), suppress(S3Error):
            guard = (await self._tree.route(bucket, upload.key)).guard
            access.check(guard, bucket.principal.caller, access.READ)
            return True
        return False

    async def check_removable(self, bucket: Bucket, upload: Upload) -> None:
        """Check that the requester could delete an upload's object. Raises AccessDenied."""
        route = await self._tree.route(bucket, upload.key)
        as_file = msgspec.structs.replace(upload.directory, uid=upload.record.uid or 0)
        route.check_removal(as_file, bucket.principal.caller)

    # --- parts

    def destination(self, bucket: Bucket, upload: Upload, number: int) -> Destination:
        """Return the destination for one part of a multipart upload. Raises InvalidArgument."""
        if not 1 <= number <= PARTS_MAX:
            raise S3Error("InvalidArgument", f"the part number must be between 1 and {PARTS_MAX}")

        async def find() -> Location:
            now, owner = await self.find(bucket, upload.id), bucket.principal
            if now.record.uid not in {None, owner.uid} and owner.caller is None:
                owner = Principal(now.record.uid or 0, owner.gid, None)  # its owner must read it
            return Location(now.directory.ino, b"%05d" % number, owner, now.area.principal.caller)

        return Destination(find)

    async def parts(self, upload: Upload) -> list[Part]:
        """List a multipart upload's stored parts by part number."""
        entries = await self._tree.entries(upload.directory.ino)
        found = await describe(self._files, [ino for _, ino, _ in entries], OBJECT_XATTR)
        parts = []
        for name, ino, _ in entries:
            if ino not in found:
                raise FsError(errno.ENOENT, "a part was removed while it was listed")
            (attr, value), number = found[ino], read_decimal(name.decode("latin-1"))
            if stat.S_ISREG(attr.mode) and number is not None:
                parts.append(Part(number, attr, decode_metadata(attr, value)))
        return sorted(parts, key=lambda part: part.number)

    # --- completing and aborting

    async def plan(
        self, bucket: Bucket, upload: Upload, wanted: list[RequestedPart], expected: str = ""
    ) -> Completion:
        """Select and validate the parts for completing a multipart upload. Raises S3Error.

        `expected` is the base64 checksum that the complete object must have.
        """
        parts = select_parts(wanted, await self.parts(upload))
        metadata = self._combined_metadata(upload.record, parts)
        name = upload.record.algorithm
        combined = metadata.checksum.get(name, expected)
        if expected and name and expected not in (combined, combined.partition("-")[0]):
            raise S3Error(
                "BadDigest",
                f"the combined {name.upper()} of the parts does not match the expected checksum",
            )
        # The headers of a slow response, with the version id, are sent before the object is stored.
        destination = await self._versions.begin(
            bucket, upload.key, metadata, promises_id=_is_slow(metadata.parts)
        )
        metadata.upload = upload.id
        return Completion(upload, parts, metadata, destination)

    async def complete(
        self, bucket: Bucket, join: Completion, conditions: Mapping[str, str]
    ) -> Stored:
        """Concatenate an upload's parts into the object and remove the upload. Raises S3Error."""
        async with self._locked(join.upload):
            upload = await self.find(bucket, join.upload.id)
            if attr := await self._stored(bucket, upload):  # by a gateway that then died
                if join.destination.finish is not None:
                    await join.destination.finish(attr, None)
                raise S3Error("NoSuchUpload", f"upload {upload.id} was completed")
            async with self._counted_once(join.parts):
                with caused_by(Cause.COMPLETE_UPLOAD):  # this outlasts the request's handler
                    stored = await self._concatenate(bucket, join, conditions)
            await self.remove(upload)
        return stored

    async def _concatenate(
        self, bucket: Bucket, join: Completion, conditions: Mapping[str, str]
    ) -> Stored:
        """Store the object with one operation, or else copy each part into it by reference."""

        async def fill(handle: int) -> ObjectMetadata:
            at = 0
            for part in join.parts:
                file = ObjectFile(DirEntry(0, b""), part.attr, None, hidden=True)
                await copy_span(self._files, file, bucket, handle, at, Span(0, part.attr.size))
                at += part.attr.size
            return join.metadata

        writer, parts = self._writer, [part.attr for part in join.parts]
        return await writer.put_joined(
            join.destination, parts, bucket.principal.caller, join.metadata, conditions
        ) or await writer.put_filled(join.destination, fill, conditions)

    async def _stored(self, bucket: Bucket, upload: Upload) -> Attr | None:
        """Return the S3 object that a multipart upload created, if it was already completed."""
        file = await self._tree.lookup(bucket, upload.key)
        with suppress_errno(errno.ENOENT):
            if file and (await read_metadata(self._files, file.attr)).upload == upload.id:
                return file.attr
        return None

    @asynccontextmanager
    async def _locked(self, upload: Upload) -> AsyncIterator[None]:
        """Lock an upload against completion or abort by any gateway. Raises NoSuchUpload."""
        async with AsyncExitStack() as held:
            try:
                await held.enter_async_context(locked(self._files, upload.directory.ino))
            except FsError as error:
                if error.errno != errno.ENOENT:
                    raise
                raise S3Error(
                    "NoSuchUpload", f"upload {upload.id} was just completed or aborted"
                ) from None
            yield

    @asynccontextmanager
    async def _counted_once(self, parts: list[Part]) -> AsyncIterator[None]:
        """Exempt upload parts from quotas while they are joined; count them again on failure."""
        annexes = self._files.annexes
        inos = [part.attr.ino for part in parts] if annexes.available else []
        try:
            await run_all(partial(annexes.set_exempt, exempt=True), inos, at_once=CONCURRENCY)
            yield
        except BaseException:
            with trio.CancelScope(shield=True), suppress(CfsError):
                await run_all(partial(annexes.set_exempt, exempt=False), inos, at_once=CONCURRENCY)
            raise

    def _combined_metadata(self, record: Record, parts: list[Part]) -> ObjectMetadata:
        """Compute the metadata of a multipart object from its parts."""
        metadata, name = record.metadata, record.algorithm
        metadata.etag = checksum_join.joined_etag([part.metadata.etag for part in parts])
        metadata.parts = [part.attr.size for part in parts]
        metadata.checksum, metadata.part_sums = (
            {},
            {},
        )  # a program on a mount may have written the record
        sums = [part.metadata.checksum.get(name, "") for part in parts]
        if name and not all(sums):  # a gateway of an earlier release has stored the part
            number = parts[sums.index("")].number
            raise S3Error("InvalidPart", f"part {number} has no {name.upper()}; upload it with one")
        if name:
            values = [
                digests.decode(text, digests.size_of(name), "a part's checksum") for text in sums
            ]
            metadata.composite = record.composite or name not in checksum_join.JOINED
            if metadata.composite:
                value = checksum_join.composite(name, values)
            else:
                value = checksum_join.joined(name, zip(values, metadata.parts, strict=True))
            suffix = f"-{len(parts)}" if metadata.composite else ""
            metadata.checksum = {name: digests.encode(value) + suffix}
            metadata.part_sums = {name: sums}
        return metadata

    async def abort(self, bucket: Bucket, upload: Upload, user: str = "") -> None:
        """Abort a multipart upload. Raises AccessDenied, NoSuchUpload."""
        if not upload.is_of(bucket.principal, user):
            await self.check_removable(bucket, upload)
        async with self._locked(upload):
            await self.remove(await self.find(bucket, upload.id))

    async def remove(self, upload: Upload) -> None:
        """Remove a multipart upload and its parts. The caller has checked permissions."""
        ino, area = upload.directory.ino, upload.area

        async def unlink(entry: tuple[bytes, int, bool]) -> None:
            with suppress_errno(errno.ENOENT):
                await self._files.unlink(ino, entry[0], caller=area.principal.caller)

        with suppress_errno(errno.ENOENT):
            await run_all(
                unlink, await self._tree.entries(ino, unfinished=True), at_once=CONCURRENCY
            )
        names = [keys.UPLOADS, upload.id.encode()]
        await self._tree.areas.clear(area, names)
        if not area.is_annex and (annex := await self._tree.areas.annex(area.dentry.parent)):
            await self._tree.areas.clear(annex, names)  # it may have been migrated meanwhile
        await self._files.sync_names()

    async def clear_if_no_objects(self, bucket: Bucket) -> bool:
        """If a bucket has no objects, abort its uploads, empty it and return True."""
        areas = self._tree.areas
        uploads = {await areas.directory(area, [keys.UPLOADS]) async for area in areas.of(bucket)}
        if await leftovers.find(self._tree, bucket, exclude=uploads) is None:
            return False
        for upload in await self.all(bucket):
            with suppress(S3Error):  # already completed or aborted
                await self.abort(bucket, upload)
        await leftovers.remove(self._tree, bucket)
        return True


def _is_slow(sizes: list[int]) -> bool:
    return len(sizes) > QUICK_PARTS_MAX or sum(sizes) > QUICK_BYTES_MAX


def select_parts(wanted: list[RequestedPart], stored: list[Part]) -> list[Part]:
    """Return the stored parts that a completion request lists. Raises S3Error if invalid."""
    if not wanted:
        raise S3Error("MalformedXML", "the request must list at least one part")
    if any(first.number >= second.number for first, second in itertools.pairwise(wanted)):
        raise S3Error("InvalidPartOrder", "parts must be listed in ascending order of part number")
    by_number = {part.number: part for part in stored}
    selected = []
    for number, etag, checksum in wanted:
        part = by_number.get(number)
        if part is None or part.metadata.etag != etag.strip('"'):
            raise S3Error("InvalidPart", f"part {number} was not uploaded, or has a different ETag")
        for name, value in checksum.items():
            if part.metadata.checksum.get(name, value) != value:
                raise S3Error("InvalidPart", f"part {number} has a different {name.upper()}")
        selected.append(part)
    small = next((part for part in selected[:-1] if part.attr.size < PART_BYTES_MIN), None)
    if small is not None:
        raise S3Error(
            "EntityTooSmall",
            f"every part except the last must have at least {PART_BYTES_MIN} bytes",
            ProposedSize=str(small.attr.size),
            MinSizeAllowed=str(PART_BYTES_MIN),
            PartNumber=str(small.number),
            ETag=small.metadata.etag,
        )
    return selected


def record_of(
    key: bytes, user: str, metadata: ObjectMetadata, headers: Mapping[str, str]
) -> Record:
    """Build the record of a new multipart upload from its request. Raises S3Error."""
    name = headers.get("x-amz-checksum-algorithm", "").lower()
    if name:
        digests.make(name)
    kind = headers.get("x-amz-checksum-type", "").upper()
    if kind and not name:
        raise S3Error("InvalidRequest", "x-amz-checksum-type needs x-amz-checksum-algorithm")
    default = "FULL_OBJECT" if name == "crc64nvme" else "COMPOSITE"
    kind = kind or default
    if kind not in {"FULL_OBJECT", "COMPOSITE"} or (
        name and (name if kind == "FULL_OBJECT" else "") not in {"", *checksum_join.JOINED}
    ):
        raise S3Error("InvalidRequest", f"{name.upper()} does not support the checksum type {kind}")
    return Record(
        key=quote(key, safe=""),
        user=user,
        metadata=metadata,
        algorithm=name,
        composite=kind == "COMPOSITE",
    )
