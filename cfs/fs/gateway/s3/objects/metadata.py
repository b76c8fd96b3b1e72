"""S3 object metadata, stored as JSON in one extended attribute of the file.

The record names the inode and data version that it describes. If a program has since changed the
file, or copied the attribute to another file, the stored ETag and checksums are ignored. The file
then gets a synthetic ETag that no client mistakes for an MD5, and a version id of its own
(`derived_id`). From feature level 4, mounts do not see the attribute (`cfs.fs.client.annexes`).
"""

from __future__ import annotations

import hashlib
import re
import stat
import zlib

import msgspec

from cfs.core.api.meta import Attr, Caller
from cfs.core.formats import UNREADABLE, Format
from cfs.core.meta import access
from cfs.core.meta.entries import NAME_BYTES_MAX
from cfs.core.meta.xattrs import VALUE_BYTES_MAX

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.core.object_names import ID_TIME_MAX, plain_etag
from cfs.core.object_names import derived_id as derived_id
from cfs.core.object_names import newest_first as newest_first
from cfs.fs.client.annexes import S3_METADATA_XATTR
from cfs.fs.client.files import Files

_FORMAT = Format("S3 object metadata", "unknown fields are ignored", levels=())
XATTR = S3_METADATA_XATTR
FOLDER = b"user.s3.folder"
"""The extended attribute that marks a directory as only an S3 key prefix.

See `folders`.
"""
PARTS_MAX = 10_000
DERIVED_ID_CHARACTERS = 32
_IMPORTED_ID_CHARACTERS = 36
FOREIGN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches MinIO's version ids, which applications may have recorded before an import."""
_ASSIGNED_ID = re.compile(r"[0-9a-f]{24}")
_POSITION = re.compile(r"[0-9a-f]{16}")
_LENGTH_BYTES = 5
"""Bytes per packed big-endian part length; a part is at most 5 GiB."""


class ObjectMetadata(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The stored metadata of an S3 object. Empty fields are omitted."""

    version: int = 0
    """The file data version for which the stored ETag, checksum and part sizes are valid."""
    etag: str = ""
    type: str = ""
    headers: dict[str, str] = {}
    """Stored HTTP headers, such as `cache-control`, that are returned on download."""
    meta: dict[str, str] = {}
    """User metadata from `x-amz-meta-*` headers, without that prefix."""
    tags: dict[str, str] = {}
    checksum: dict[str, str] = {}
    """The S3 object's base64 checksums, by algorithm."""
    composite: bool = False
    """The S3 object's checksum is computed over its parts' checksums."""
    parts: list[int] = []
    """The length of each part of a multipart object."""
    part_sums: dict[str, list[str]] = {}
    """The checksums of a multipart S3 object's parts, by algorithm.

    They are omitted if the extended attribute would be too large.
    """
    packed_parts: bytes = b""
    """The deflated part lengths, stored instead of the plain list when that would not fit."""
    id: str = ""
    """The version id, in a versioned bucket.

    See `versions`.
    """
    deleted: bool = False
    """This version is a delete marker."""
    ino: int = 0
    """The inode for which this S3 object metadata was written; 0 if by an older release."""
    key: int = 0
    """A hash of the S3 key under which the object was stored; 0 if by an older release."""
    upload: str = ""
    """The id of the multipart upload that created the S3 object."""
    imported: bool = False
    """Whether `cfs s3 import` has stored these bytes, and so may replace or delete them."""
    uploader: int | None = None
    """The uid that stored the object; None if anonymous, imported, or by an older release."""

    def of_part(self, number: int) -> ObjectMetadata:
        """Return the checksums of one part, counted from 1. A plain object has a single part."""
        if not self.parts:
            return self
        sums = {name: sums[number - 1] for name, sums in self.part_sums.items()}
        return ObjectMetadata(checksum=sums, composite=self.composite)

    def encoded(self) -> bytes:
        """Encode the metadata as an extended attribute value, compacting it if too large."""
        value = msgspec.json.encode(self)
        if len(value) <= VALUE_BYTES_MAX:
            return value
        if self.part_sums:
            return msgspec.structs.replace(self, part_sums={}).encoded()
        packed = zlib.compress(b"".join(length.to_bytes(_LENGTH_BYTES) for length in self.parts))
        return msgspec.json.encode(msgspec.structs.replace(self, parts=[], packed_parts=packed))


_DECODER = msgspec.json.Decoder(ObjectMetadata)


EMPTY = "d41d8cd98f00b204e9800998ecf8427e"
"""The MD5 of empty input, used as the ETag of a directory."""


def size_of(attr: Attr) -> int:
    """Return an S3 object's size in bytes; 0 for a directory."""
    return 0 if stat.S_ISDIR(attr.mode) else attr.size


async def read_metadata(files: Files, attr: Attr) -> ObjectMetadata:
    """Read a file's S3 metadata, which always includes an ETag."""
    if stat.S_ISDIR(attr.mode):
        return ObjectMetadata(etag=EMPTY, type="application/x-directory")
    return decode_metadata(attr, await files.find_xattr(attr.ino, XATTR))


def decode_metadata(attr: Attr, value: bytes | None) -> ObjectMetadata:
    """Decode a file's S3 metadata, replacing an outdated ETag, checksums and version id.

    `value` is None if the file has no metadata attribute.
    """
    metadata = stored_metadata(value)
    if not _describes(metadata, attr):
        metadata.id, metadata.imported = metadata.id and derived_id(attr), False
    elif _is_consistent(metadata, attr):
        return metadata
    metadata.etag, metadata.version = plain_etag(attr), 0
    metadata.checksum, metadata.parts, metadata.part_sums, metadata.composite = {}, [], {}, False
    return metadata


def stored_metadata(value: bytes | None) -> ObjectMetadata:
    """Decode a metadata attribute without checking that it describes its file."""
    try:
        metadata = _DECODER.decode(value) if value else ObjectMetadata()
        if metadata.packed_parts:
            metadata.parts, metadata.packed_parts = _unpacked(metadata.packed_parts), b""
    except (*UNREADABLE, zlib.error):  # a program set it
        metadata = ObjectMetadata()
    if metadata.id and not is_word(metadata.id):
        metadata.id = ""
    return metadata


def time_of(version: str) -> int:
    """Return the cluster's time at which a version id was assigned; 0 if it holds none."""
    return ID_TIME_MAX - int(version[:16], 16) if _ASSIGNED_ID.fullmatch(version) else 0


def position_time(position: str) -> int:
    """Return the time by which any version id or position sorts; 0 if none can sort before it."""
    inverted = int(position[:16], 16) if _POSITION.match(position) else 0
    return inverted and ID_TIME_MAX - inverted


def imported_id(time_ns: int, foreign: str) -> str:
    """Return the id of a version that has another id in another service."""
    digest = hashlib.blake2b(foreign.encode("utf-8", "surrogateescape"), digest_size=10)
    return newest_first(time_ns) + digest.hexdigest()


def origin_of(version: str) -> str:
    """Return what identifies a version, given its id here or, if it is imported, in MinIO."""
    if FOREIGN_ID.fullmatch(version):
        version = imported_id(0, version)
    return version[16:] if len(version) == _IMPORTED_ID_CHARACTERS else version


def _describes(metadata: ObjectMetadata, attr: Attr) -> bool:
    return (
        bool(metadata.etag)
        and metadata.version == attr.data_version
        and metadata.ino in {0, attr.ino}
    )


def listed_metadata(attr: Attr, metadata: ObjectMetadata, caller: Caller | None) -> ObjectMetadata:
    """Return an S3 object's metadata for a listing, hiding digests if the caller cannot read it."""
    if caller is None or stat.S_ISDIR(attr.mode) or access.permits(attr, caller, access.READ):
        return metadata
    return concealed(attr, metadata)


def concealed(attr: Attr, metadata: ObjectMetadata) -> ObjectMetadata:
    """Return S3 metadata that identifies an object version but reveals nothing of its contents."""
    return ObjectMetadata(etag=plain_etag(attr), id=metadata.id, deleted=metadata.deleted)


def key_digest(bucket: str, key: bytes) -> int:
    """Return a short fingerprint of an S3 key, never 0."""
    return zlib.crc32(key, zlib.crc32(bucket.encode() + b"/")) or 1


def arrival_ns(attr: Attr, metadata: ObjectMetadata, bucket: str, key: bytes) -> int:
    """Return when a file appeared under its S3 key, or an upper bound if that is unknown.

    Programs can set a file's mtime and bring old files in by renaming, but cannot set its ctime.
    A version id corrects these times if the writer's clock was behind.
    """
    if metadata.version == attr.data_version and metadata.key in {0, key_digest(bucket, key)}:
        return max(min(max(attr.btime_ns, attr.mtime_ns), attr.ctime_ns), time_of(metadata.id))
    return attr.ctime_ns


def is_word(text: str) -> bool:
    """Return whether a string is safe as a file name and XML tag: ASCII letters and digits."""
    return len(text) <= NAME_BYTES_MAX and text.isascii() and text.isalnum()


def _unpacked(packed: bytes) -> list[int]:
    data = zlib.decompressobj().decompress(packed, PARTS_MAX * _LENGTH_BYTES)
    starts = range(0, len(data), _LENGTH_BYTES)
    return [int.from_bytes(data[at : at + _LENGTH_BYTES]) for at in starts]


def _is_consistent(metadata: ObjectMetadata, attr: Attr) -> bool:
    """Return whether stored part lengths and checksums are consistent with the file."""
    if metadata.parts and (min(metadata.parts) < 0 or sum(metadata.parts) != attr.size):
        return False
    if any(len(sums) != len(metadata.parts) for sums in metadata.part_sums.values()):
        return False
    return all(map(is_word, [*metadata.checksum, *metadata.part_sums]))
