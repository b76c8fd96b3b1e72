"""Messages that list, search and purge a metadata shard's trash."""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api.attr import Attr
from cfs.core.ids import ALL_VOLUMES

ALLOWANCE_XATTR = "user.cfs.allowance"
"""The attribute of the trash by which a recovery on a mount asks to exceed its volume's quota."""

_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class ListTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List up to `limit` deleted inodes in a metadata shard's trash, oldest first.

    The listing resumes after the cursor `(stamp, ino)`.
    """

    shard: int
    stamp: int = 0
    ino: int = 0
    limit: int = 1024
    newest_first: bool = False
    """Reverses the order. Needs `levels.SHARD_INDEXES`, because older shards ignore it."""
    volume: int = ALL_VOLUMES
    """The volume whose entries to list. A confined caller always gets those of its own."""


class TrashEntry(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A deleted file or directory in the trash."""

    stamp: int
    """The deletion time in nanoseconds, by the metadata shard's clock."""
    attr: Attr
    parent: int
    """The directory that held the inode's last link; it may be in the trash too."""
    name: bytes
    assigned: bool = False
    """Whether this is a directory with a storage class of its own."""


class ListTrashReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of trash entries; `end` marks the last page."""

    entries: tuple[TrashEntry, ...]
    end: bool
    stamp: int = 0
    """Where to resume, with inode 0, if the shard has only skipped other volumes' entries."""


class FindTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Find the trash entry of `ino`, or else those of `owner` (`cfs.core.meta.trash_index`)."""

    shard: int
    ino: _Unsigned = 0
    owner: _Unsigned = 0
    name_hash: _Unsigned | None = None
    after: tuple[_Unsigned, _Unsigned] = (0, 0)
    """The name hash and inode of the last entry of the previous page."""
    limit: int = 256
    volume: int = ALL_VOLUMES
    """As in `ListTrash`."""


class FindTrashReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of trash entries, which may lack some unless `indexed` is set."""

    entries: tuple[TrashEntry, ...]
    end: bool
    indexed: bool
    total: int
    """The number of entries in the shard's trash. A tenant gets 1 if not `indexed`, else 0."""


class PurgeTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Permanently delete inodes from a metadata shard's trash."""

    shard: int
    inos: tuple[int, ...]
