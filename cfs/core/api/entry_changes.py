"""Asks a metadata shard which entries of a shared directory other clients have changed."""

from __future__ import annotations

import msgspec


class GetEntryChanges(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read the entries that have changed since a directory had the data version `since`."""

    shard: int
    session: int
    ino: int
    since: int


class EntryChanges(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The current state of the changed entries. No lease is granted."""

    at: int
    version: int
    entries: tuple[tuple[bytes, int, int, int], ...] | None
    """The name, inode (0 if absent), kind and cookie of each; None if some are not known."""
