"""Messages that list and purge a metadata shard's trash."""

from __future__ import annotations

import msgspec

from cfs.core.api.attr import Attr


class ListTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List up to `limit` deleted inodes in a metadata shard's trash, oldest first.

    The listing resumes after the cursor `(stamp, ino)`.
    """

    shard: int
    stamp: int = 0
    ino: int = 0
    limit: int = 1024


class TrashEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A deleted file or directory in the trash."""

    stamp: int
    """The deletion time in nanoseconds, by the metadata shard's clock."""
    attr: Attr
    parent: int
    """The directory that held the inode's last link; it may be in the trash too."""
    name: bytes


class ListTrashReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of trash entries; `end` marks the last page."""

    entries: tuple[TrashEntry, ...]
    end: bool


class PurgeTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Permanently delete inodes from a metadata shard's trash."""

    shard: int
    inos: tuple[int, ...]
