"""What S3 knows of an object beside its bytes: one extended attribute of the file, in JSON.

It names the inode and the version of the data that it describes. When a program has changed the
file since, or has copied the attribute to another file, the ETag and the checksums do not count,
and the file gets an ETag of another kind: one that no client takes for an MD5. From level 4 on
mounts do not see the attribute (`cfs.fs.client.annexes`).
"""

from __future__ import annotations

import stat
import zlib

import msgspec

from cfs.core.api.meta import Attr, Caller
from cfs.core.formats import UNREADABLE, Format
from cfs.core.meta import access
from cfs.core.meta.entries import NAME_BYTES_MAX
from cfs.core.meta.xattrs import VALUE_BYTES_MAX
from cfs.fs.client.annexes import NOTES
from cfs.fs.client.files import Files

_FORMAT = Format("what S3 notes of an object", "what is not known is passed over", levels=())
XATTR = NOTES
FOLDER = b"user.s3.folder"
"""Of a directory that is only a prefix; see `folders`."""
PARTS_MAX = 10_000
_LENGTH_BYTES = 5
"""Of a part's length where they are packed, big endian: a part has 5 GiB at most."""


class Notes(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The record; what is empty is left away."""

    version: int = 0
    """`Attr.data_version` that `etag`, `checksum` and `parts` belong to."""
    etag: str = ""
    type: str = ""
    headers: dict[str, str] = {}
    """Others that a reader gets as they were sent: `cache-control` and its like."""
    meta: dict[str, str] = {}
    """`x-amz-meta-*`, without that."""
    tags: dict[str, str] = {}
    checksum: dict[str, str] = {}
    """By algorithm, in base64."""
    composite: bool = False
    """The checksum is one of the parts' checksums."""
    parts: list[int] = []
    """Their lengths."""
    part_sums: dict[str, list[str]] = {}
    """Their checksums, by algorithm; left away where the attribute has no room for them."""
    packed_parts: bytes = b""
    """In the attribute alone, in place of `parts` where those do not fit: the lengths, deflated."""
    id: str = ""
    """Of the version, where the bucket keeps them; see `versions`."""
    deleted: bool = False
    """It stands for the removal of the object."""
    ino: int = 0
    """The inode that `version` belongs to; 0 in what earlier releases wrote."""
    key: int = 0
    """`key_digest` of the key that it was stored under; 0 in what earlier releases wrote."""
    upload: str = ""
    """The id of the multipart upload that it came from."""

    def of_part(self, number: int) -> Notes:
        """Give the checksums of one part, counted from 1; an object sent whole is its only one."""
        if not self.parts:
            return self
        sums = {name: sums[number - 1] for name, sums in self.part_sums.items()}
        return Notes(checksum=sums, composite=self.composite)

    def encoded(self) -> bytes:
        """Give the attribute's value."""
        value = msgspec.json.encode(self)
        if len(value) <= VALUE_BYTES_MAX:
            return value
        if self.part_sums:
            return msgspec.structs.replace(self, part_sums={}).encoded()
        packed = zlib.compress(b"".join(length.to_bytes(_LENGTH_BYTES) for length in self.parts))
        return msgspec.json.encode(msgspec.structs.replace(self, parts=[], packed_parts=packed))


_DECODER = msgspec.json.Decoder(Notes)


EMPTY = "d41d8cd98f00b204e9800998ecf8427e"
"""The MD5 of nothing: the ETag of a directory."""


def size_of(attr: Attr) -> int:
    """Give how many bytes an object has; a directory has none."""
    return 0 if stat.S_ISDIR(attr.mode) else attr.size


async def read_notes(files: Files, attr: Attr) -> Notes:
    """Give what is noted of a file, its ETag at least."""
    if stat.S_ISDIR(attr.mode):
        return Notes(etag=EMPTY, type="application/x-directory")
    return notes_of(attr, await files.find_xattr(attr.ino, XATTR))


def notes_of(attr: Attr, value: bytes | None) -> Notes:
    """Read the attribute of a file; what it says of other bytes than the file has does not count.

    None: the file has none.
    """
    try:
        notes = _DECODER.decode(value) if value else Notes()
        if notes.packed_parts:
            notes.parts, notes.packed_parts = _unpacked(notes.packed_parts), b""
    except (*UNREADABLE, zlib.error):  # a program set it
        notes = Notes()
    if notes.id and not is_word(notes.id):
        notes.id = ""
    if _describes(notes, attr) and _is_possible(notes, attr):
        return notes
    notes.etag, notes.version = _plain_etag(attr), 0
    notes.checksum, notes.parts, notes.part_sums, notes.composite = {}, [], {}, False
    return notes


def _describes(notes: Notes, attr: Attr) -> bool:
    return bool(notes.etag) and notes.version == attr.data_version and notes.ino in {0, attr.ino}


def _plain_etag(attr: Attr) -> str:
    return f"{attr.ino:032x}-{attr.data_version}"


def listed_notes(attr: Attr, notes: Notes, caller: Caller | None) -> Notes:
    """Return what a listing shows of a file: no digest of bytes that the caller may not read."""
    if caller is None or stat.S_ISDIR(attr.mode) or access.permits(attr, caller, access.READ):
        return notes
    return concealed(attr, notes)


def concealed(attr: Attr, notes: Notes) -> Notes:
    """Return notes that identify a version and say nothing about its bytes."""
    return Notes(etag=_plain_etag(attr), id=notes.id, deleted=notes.deleted)


def key_digest(bucket: str, key: bytes) -> int:
    """Return a short fingerprint of a key, never 0."""
    return zlib.crc32(key, zlib.crc32(bucket.encode() + b"/")) or 1


def arrival_ns(attr: Attr, notes: Notes, bucket: str, key: bytes) -> int:
    """Return when a file became the object of a key, or a later time where that is not known.

    Programs can set a file's mtime and bring old files in by renaming, but cannot set its ctime.
    """
    if notes.version == attr.data_version and notes.key in {0, key_digest(bucket, key)}:
        return min(max(attr.btime_ns, attr.mtime_ns), attr.ctime_ns)
    return attr.ctime_ns


def is_word(text: str) -> bool:
    """Tell whether a text can be an id or an algorithm: those name files and XML elements."""
    return len(text) <= NAME_BYTES_MAX and text.isascii() and text.isalnum()


def _unpacked(packed: bytes) -> list[int]:
    data = zlib.decompressobj().decompress(packed, PARTS_MAX * _LENGTH_BYTES)
    starts = range(0, len(data), _LENGTH_BYTES)
    return [int.from_bytes(data[at : at + _LENGTH_BYTES]) for at in starts]


def _is_possible(notes: Notes, attr: Attr) -> bool:
    """Tell whether a gateway could have noted these parts and checksums of a file."""
    if notes.parts and (min(notes.parts) < 0 or sum(notes.parts) != attr.size):
        return False
    if any(len(sums) != len(notes.parts) for sums in notes.part_sums.values()):
        return False
    return all(map(is_word, [*notes.checksum, *notes.part_sums]))
