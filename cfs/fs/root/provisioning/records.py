"""The record of a claim or snapshot, and the directories that hold it (`cfs.core.api.claims`).

The record is the extended attribute `user.cfs.claim` of the directory above the files: a JSON
object with the fields of `Record`. Being in the file system, it is part of backups and of the
second site's copy. A directory without a record is the remainder of an interrupted creation.
"""

from __future__ import annotations

import errno
import stat
from typing import NamedTuple

import msgspec

from cfs.core import levels
from cfs.core.api import claims
from cfs.core.api.meta import Attr
from cfs.core.api.provisioning import ClaimOptions, Item, Kind, Name
from cfs.core.errors import FsError, Refused
from cfs.core.formats import UNREADABLE, Format, read_json
from cfs.core.meta.spreading import SPREAD_XATTR
from cfs.fs.client.entry_copier import EntryCopier
from cfs.fs.client.files import Files
from cfs.fs.root.provisioning.grants import Area

XATTR = claims.RECORD
_FORMAT = Format("the record of a claim", "the request is refused", (levels.PROVISIONERS,))


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of a claim or snapshot, and the progress of its creation."""

    size: int
    settings: ClaimOptions
    source: tuple[Kind, str] | None = None
    """The kind and key of the source, which is in the same volume."""
    label: str = ""
    cut_ms: int = 0
    ready: bool = False
    modes: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The access modes of a claim that has several, from level 8. The nodes read them."""


class Provisioned(NamedTuple):
    """An existing claim or snapshot."""

    name: Name
    ino: int
    """The directory that has the record."""
    record: Record

    def item(self, problem: str = "") -> Item:
        """Describe the entry to its provisioner."""
        record = self.record
        return Item(
            name=self.name,
            size=record.size,
            settings=record.settings,
            source=Name(self.name.volume, *record.source) if record.source else None,
            cut_ms=record.cut_ms,
            ready=record.ready,
            problem=problem,
        )


def decode(value: bytes, owner: str = "a claim") -> Record:
    """Decode a record. Raises Newer, or Refused if it is damaged."""
    try:
        return read_json(value, Record, _FORMAT)
    except UNREADABLE as error:
        raise Refused(
            f"{owner} has a damaged record ({error}): restore the attribute {XATTR.decode()} of "
            "its directory"
        ) from None


async def read(files: Files, name: Name, ino: int) -> Provisioned | None:
    """Return the entry that a directory holds, or None. Raises Refused for a damaged record."""
    try:
        value = await files.find_xattr(ino, XATTR)
        return None if value is None else Provisioned(name, ino, decode(value, str(name)))
    except FsError as error:
        if error.errno != errno.ENOENT:
            raise
        return None


async def write(files: Files, entry: Provisioned, **changes: int) -> Provisioned:
    """Store an entry's record with some fields changed, after all earlier changes; durable."""
    record = msgspec.structs.replace(entry.record, **changes)
    await files.sync()
    await files.setxattr(entry.ino, XATTR, msgspec.json.encode(record))
    await files.sync()
    return entry._replace(record=record)


async def find(files: Files, area: Area, kind: Kind, key: str) -> Provisioned | None:
    """Return a claim or snapshot, or None."""
    directory = await find_directory(files, area, kind, key)
    return await read(files, Name(area.volume, kind, key), directory) if directory else None


async def find_data(files: Files, holder: int) -> Attr | None:
    """Return the directory with the files of a claim or snapshot, or None if it is missing."""
    attr = await EntryCopier(files, None).find(holder, claims.DATA.encode())
    return attr if attr is not None and stat.S_ISDIR(attr.mode) else None


async def find_directory(files: Files, area: Area, *names: str) -> int:
    """Return one of an area's own directories, or 0. Raises Refused as `make_directory`."""
    ino = area.root
    for name in (claims.TOP, area.provisioner, *names):
        attr = await EntryCopier(files, None).find(ino, name.encode())
        if attr is None:
            return 0
        ino = _require_root_only(area, name, attr)
    return ino


async def make_directory(files: Files, area: Area, *names: str) -> int:
    """Return one of an area's own directories, and create what is missing.

    Raises Refused if a user other than root could have placed or changed one of them.
    """
    ino = area.root
    for depth, name in enumerate((claims.TOP, area.provisioner, *names)):
        attr = await ensure(files, ino, name, 0o700)
        ino = _require_root_only(area, name, attr)
        if depth == 2 and name in tuple(Kind) and not attr.size:
            await files.setxattr(ino, SPREAD_XATTR, b"1")  # so that claims use all shards
    return ino


async def ensure(files: Files, parent: int, name: str, mode: int) -> Attr:
    """Return a directory's entry, which is created as a directory if it is missing."""
    if (attr := await EntryCopier(files, None).find(parent, name.encode())) is not None:
        return attr
    try:
        return await files.mkdir(parent, name.encode(), mode)
    except FsError as error:
        if error.errno != errno.EEXIST:
            raise
        return await files.lookup(parent, name.encode())


def _require_root_only(area: Area, name: str, attr: Attr) -> int:
    if not stat.S_ISDIR(attr.mode) or attr.uid or attr.mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise Refused(
            f"{name}, at or below /{claims.TOP} in the volume {area.volume}, is not a directory "
            "that only root can change: rename it, or correct its owner and mode"
        )
    return attr.ino
