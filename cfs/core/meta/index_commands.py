"""The Raft commands that build and repair a metadata shard's secondary indexes.

The first command creates the index, which every later change keeps up to date. Each command adds a
batch of the older records. The `commands` module re-exports them.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.levels import SHARD_INDEXES

BATCH_RECORDS = 256
"""The records that one command indexes. All replicas must agree on it, so it never changes."""


class IndexNames(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="index_names"):
    """Add the next batch of a directory's entries to its name index."""

    LEVEL: ClassVar[int] = SHARD_INDEXES

    ino: int
    quoted: bool = False
    """Whether the names are percent-encoded S3 keys. An existing index keeps its own setting."""


class IndexTrash(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="index_trash"):
    """Add the next batch of trash entries to the trash index."""

    LEVEL: ClassVar[int] = SHARD_INDEXES


class Reindex(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="reindex"):
    """Correct the indexes for some primary or index records, as they are when this is applied."""

    LEVEL: ClassVar[int] = SHARD_INDEXES

    keys: tuple[bytes, ...]
