"""The rules that keep every link and every extent within one volume, for any caller."""

from __future__ import annotations

import errno
from collections.abc import Iterable

from cfs.core.api.meta import Attr, Extent, ExtentKind
from cfs.core.errors import FsError
from cfs.core.ids import volume_of_key, volume_of_segment
from cfs.core.meta.records import Inode


def check_same(source: Inode | Attr, target: Inode | Attr, ino: int) -> None:
    """Raise the EXDEV that makes `mv` and `cp` copy, unless two inodes are in one volume."""
    if source.volume != target.volume:
        raise FsError(errno.EXDEV, f"inode {ino} would change its volume: copy it")


def check_extents(volume: int, extents: Iterable[Extent]) -> None:
    """Raise EXDEV for an extent with the key or a segment of another volume."""
    for extent in extents:
        if (extent.kind is not ExtentKind.HOLE and volume_of_key(extent.key_version) != volume) or (
            extent.kind is ExtentKind.CHUNK and volume_of_segment(extent.segment) != volume
        ):
            raise FsError(errno.EXDEV, f"the extent at {extent.offset} belongs to another volume")
