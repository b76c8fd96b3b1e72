"""Objects that come in parts: each part a file, joined by reference.

    .s3/uploads/ID/          in the bucket's directory; the attribute `user.s3.upload` says of what
    .s3/uploads/ID/00001     a part, an object like others

Every gateway can go on with an upload, after any restart. What is left of one that nobody ends
stays until it is aborted.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Mapping
from itertools import pairwise
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.formats import UNREADABLE
from cfs.fs.client.files import Files
from cfs.fs.gate.s3 import checksum_join, digests, keys, leftovers
from cfs.fs.gate.s3.errors import S3Error
from cfs.fs.gate.s3.notes import PARTS_MAX, Notes, is_word, read_notes
from cfs.fs.gate.s3.object_operations import copy_span
from cfs.fs.gate.s3.reading import Span
from cfs.fs.gate.s3.scalars import read_decimal
from cfs.fs.gate.s3.tree import ITSELF, Bucket, Found, Goal, Place, Spot, Tree, unless
from cfs.fs.gate.s3.versions import Versions
from cfs.fs.gate.s3.writing import Stored, Writer
from cfs.net.ports import Entropy
from cfs.net.tasks import run_all

XATTR = b"user.s3.upload"
PART_BYTES_MIN = 5 << 20
"""Of all parts but the last."""
ID_CHARACTERS = 32
QUICK_PARTS_MAX = 1000
QUICK_BYTES_MAX = 16 << 30
"""Either is joined within some ten seconds."""
AT_ONCE = 64


class Record(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What an upload is of."""

    key: str
    """Quoted, as in an address."""
    user: str
    notes: Notes
    algorithm: str = ""
    """The checksum that parts are to have."""
    composite: bool = False


class Upload(NamedTuple):
    """An upload that was begun."""

    id: str
    directory: Attr
    record: Record

    @property
    def key(self) -> bytes:
        """Of the object that it is to be."""
        return unquote_to_bytes(self.record.key)


class Part(NamedTuple):
    """A part that has come."""

    number: int
    attr: Attr
    notes: Notes


class Wanted(NamedTuple):
    """A part as it is named to be joined."""

    number: int
    etag: str
    checksum: Mapping[str, str]


_DECODER = msgspec.json.Decoder(Record)


class Join(NamedTuple):
    """The parts that are to become an object, what is noted of it, and where it is to be."""

    upload: Upload
    parts: list[Part]
    notes: Notes
    goal: Goal

    @property
    def is_slow(self) -> bool:
        """Tell whether joining may take longer than a client waits."""
        return len(self.parts) > QUICK_PARTS_MAX or sum(self.notes.parts) > QUICK_BYTES_MAX


class Uploads:
    """The uploads of one file system."""

    def __init__(self, tree: Tree, writer: Writer, versions: Versions, entropy: Entropy) -> None:
        self._tree = tree
        self._files: Files = tree.files
        self._writer = writer
        self._versions = versions
        self._entropy = entropy

    async def begin(self, bucket: Bucket, key: bytes, record: Record) -> str:
        """Begin an upload; give its id. Raises AccessDenied."""
        await self._tree.check_writable(bucket, key)
        upload = self._entropy.random_bytes(ID_CHARACTERS // 2).hex()
        names = [keys.ASIDE, keys.UPLOADS, upload.encode()]
        ino = await self._tree.enter_aside(bucket, names)
        await self._files.setxattr(ino, XATTR, msgspec.json.encode(record))
        await self._files.sync_names()
        return upload

    async def find(self, bucket: Bucket, upload: str, key: bytes | None = None) -> Upload:
        """Find an upload, of a key if one is given. Raises NoSuchUpload."""
        if len(upload) == ID_CHARACTERS and is_word(upload):
            names = [keys.ASIDE, keys.UPLOADS, upload.encode()]
            _, ino = await self._tree.follow(bucket.ino, names, ITSELF)
            found = None if ino is None else await self._read(upload, ino)
            if found is not None and key in {None, found.key}:
                return found
        raise S3Error("NoSuchUpload", f"there is no upload {upload}: it was completed or aborted")

    async def _read(self, upload: str, ino: int) -> Upload | None:
        try:
            attr = await self._files.getattr(ino)
            return Upload(upload, attr, _DECODER.decode(await self._files.getxattr(ino, XATTR)))
        except (FsError, *UNREADABLE):
            return None  # it ends at this moment

    async def all(self, bucket: Bucket) -> list[Upload]:
        """List all uploads, by key and age."""
        _, ino = await self._tree.follow(bucket.ino, [keys.ASIDE, keys.UPLOADS], ITSELF)
        found: list[Upload] = []

        async def read(entry: tuple[str, int]) -> None:
            upload = await self._read(*entry)
            if upload is not None:
                found.append(upload)

        if ino is not None:
            entries = await self._tree.entries(ino)
            await run_all(
                read,
                [(name.decode(), child) for name, child, _ in entries if name.isascii()],
                at_once=AT_ONCE,
            )
        return sorted(found, key=lambda one: (one.key, one.directory.btime_ns, one.id))

    # --- parts

    def goal(self, bucket: Bucket, upload: Upload, number: int) -> Goal:
        """Say where a part is to be. Raises InvalidArgument."""
        if not 1 <= number <= PARTS_MAX:
            raise S3Error("InvalidArgument", f"parts have the numbers 1 to {PARTS_MAX}")

        async def find() -> Spot:
            directory = (await self.find(bucket, upload.id)).directory.ino
            return Spot(directory, b"%05d" % number, bucket.visitor, None)

        return Goal(find)

    async def parts(self, upload: Upload) -> list[Part]:
        """List the parts that have come, in order."""
        found: list[Part] = []

        async def read(entry: tuple[bytes, int, bool]) -> None:
            attr = await self._files.getattr(entry[1])
            number = read_decimal(entry[0].decode("latin-1"))
            if stat.S_ISREG(attr.mode) and number is not None:
                found.append(Part(number, attr, await read_notes(self._files, attr)))

        await run_all(read, await self._tree.entries(upload.directory.ino), at_once=AT_ONCE)
        return sorted(found, key=lambda part: part.number)

    # --- ending

    async def plan(
        self, bucket: Bucket, upload: Upload, wanted: list[Wanted], expected: str = ""
    ) -> Join:
        """Choose and check the parts of the object. Raises S3Error.

        `expected`: the checksum that the whole is to have, in base64.
        """
        parts = chosen(wanted, await self.parts(upload))
        notes = self._notes(upload.record, parts)
        name = upload.record.algorithm
        if expected and name and notes.checksum.get(name, expected) != expected:
            raise S3Error("BadDigest", f"the parts do not give the {name.upper()} that is expected")
        return Join(upload, parts, notes, await self._versions.begin(bucket, upload.key, notes))

    async def complete(self, bucket: Bucket, join: Join, conditions: Mapping[str, str]) -> Stored:
        """Join parts to an object; then the upload is over. Raises S3Error."""

        async def fill(handle: int) -> Notes:
            at = 0
            for part in join.parts:
                found = Found(Place(0, b""), part.attr, (), aside=True)
                owner = Bucket(bucket.name, bucket.ino, ITSELF)
                await copy_span(self._files, found, owner, handle, at, Span(0, part.attr.size))
                at += part.attr.size
            return join.notes

        stored = await self._writer.put_filled(join.goal, fill, conditions)
        await self.remove(bucket, join.upload)
        return stored

    def _notes(self, record: Record, parts: list[Part]) -> Notes:
        """Give what is to be noted of the whole."""
        notes, name = record.notes, record.algorithm
        notes.etag = checksum_join.joined_etag([part.notes.etag for part in parts])
        notes.parts = [part.attr.size for part in parts]
        notes.checksum, notes.part_sums = {}, {}  # a program on a mount may have written the record
        sums = [part.notes.checksum.get(name, "") for part in parts]
        if name and all(sums):
            values = [
                digests.decode(text, digests.size_of(name), "a part's checksum") for text in sums
            ]
            notes.composite = record.composite or name not in checksum_join.JOINED
            if notes.composite:
                value = checksum_join.composite(name, values)
            else:
                value = checksum_join.joined(name, zip(values, notes.parts, strict=True))
            suffix = f"-{len(parts)}" if notes.composite else ""
            notes.checksum = {name: digests.encode(value) + suffix}
            notes.part_sums = {name: sums}
        return notes

    async def remove(self, bucket: Bucket, upload: Upload) -> None:
        """End an upload: its parts go."""
        ino = upload.directory.ino

        async def unlink(entry: tuple[bytes, int, bool]) -> None:
            with unless(errno.ENOENT):
                await self._files.unlink(ino, entry[0])

        await run_all(unlink, await self._tree.entries(ino, unfinished=True), at_once=AT_ONCE)
        names = [keys.ASIDE, keys.UPLOADS, upload.id.encode()]
        way, _ = await self._tree.follow(bucket.ino, names, ITSELF)
        await self._tree.clear(way, ITSELF)
        await self._files.sync_names()

    async def end_if_alone(self, bucket: Bucket) -> bool:
        """End the uploads of a bucket without objects, and empty it; tell whether it was one."""
        _, uploads = await self._tree.follow(bucket.ino, [keys.ASIDE, keys.UPLOADS], ITSELF)
        if await leftovers.find(self._tree, bucket.ino, but=uploads) is None:
            return False
        for upload in await self.all(bucket):
            await self.remove(bucket, upload)
        await leftovers.remove(self._tree, bucket.ino)
        return True


def chosen(wanted: list[Wanted], there: list[Part]) -> list[Part]:
    """Give the parts that are named to be joined. Raises InvalidPart and its like."""
    if not wanted:
        raise S3Error("MalformedXML", "name the parts that are to be joined")
    if any(one.number >= other.number for one, other in pairwise(wanted)):
        raise S3Error("InvalidPartOrder", "parts are named in the order of their numbers")
    known = {part.number: part for part in there}
    found = []
    for number, etag, checksum in wanted:
        part = known.get(number)
        if part is None or part.notes.etag != etag.strip('"'):
            raise S3Error("InvalidPart", f"part {number} has not come, or has another ETag")
        for name, value in checksum.items():
            if part.notes.checksum.get(name, value) != value:
                raise S3Error("InvalidPart", f"part {number} has another {name.upper()}")
        found.append(part)
    small = next((part for part in found[:-1] if part.attr.size < PART_BYTES_MIN), None)
    if small is not None:
        raise S3Error(
            "EntityTooSmall", f"all parts but the last have {PART_BYTES_MIN} bytes at least",
            ProposedSize=str(small.attr.size), MinSizeAllowed=str(PART_BYTES_MIN),
            PartNumber=str(small.number), ETag=small.notes.etag,
        )  # fmt: skip
    return found


def record_of(key: bytes, user: str, notes: Notes, headers: Mapping[str, str]) -> Record:
    """Take from a request what an upload is to be. Raises S3Error."""
    name = headers.get("x-amz-checksum-algorithm", "").lower()
    if name:
        digests.make(name)
    kind = headers.get("x-amz-checksum-type", "").upper()
    usual = "FULL_OBJECT" if name == "crc64nvme" else "COMPOSITE"
    kind = kind or usual
    if kind not in {"FULL_OBJECT", "COMPOSITE"} or (
        name and (name if kind == "FULL_OBJECT" else "") not in {"", *checksum_join.JOINED}
    ):
        raise S3Error("InvalidRequest", f"a {name.upper()} cannot be of the type {kind}")
    return Record(
        key=quote(key, safe=""), user=user, notes=notes, algorithm=name,
        composite=kind == "COMPOSITE",
    )  # fmt: skip
