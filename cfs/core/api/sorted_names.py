"""Messages that list a large directory in the order of S3 keys (`cfs.core.meta.name_index`)."""

from __future__ import annotations

from typing import Annotated

import msgspec


class SortedNames(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List up to `limit` entries from the key `first` on, or start to build the index."""

    shard: int
    session: int
    ino: Annotated[int, msgspec.Meta(ge=0)]
    first: bytes
    limit: int
    quoted: bool = False


class SortedNamesReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A page of (name, inode, file type). If `entries` is None, the caller has to scan instead."""

    entries: tuple[tuple[bytes, int, int], ...] | None = None
    next: bytes = b""
    """The first key of the next page; empty at the end."""
