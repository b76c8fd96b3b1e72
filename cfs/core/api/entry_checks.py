"""Asks a metadata shard whether directory entries still exist, without recalling any lease."""

from __future__ import annotations

from typing import Annotated

import msgspec

CHECKED_MAX = 256
_Ino = Annotated[int, msgspec.Meta(ge=0)]


class CheckEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Compare entries, as (directory, name, inode), with the shard's committed state."""

    shard: int
    entries: Annotated[tuple[tuple[_Ino, bytes, _Ino], ...], msgspec.Meta(max_length=CHECKED_MAX)]


class OutdatedEntries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The inodes of the entries that differ."""

    inos: tuple[int, ...]
