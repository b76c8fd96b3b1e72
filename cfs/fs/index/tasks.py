"""Messages between a metadata node and the child processes of its file index.

Each is a msgpack value behind its length (u32, big endian): a `Task`, then a `Reply`.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from cfs.core.api.reports import Changes, Filter

LENGTH_BYTES = 4


class TableFiles(msgspec.Struct, frozen=True):
    """The Parquet files of one table. A key in `delta` hides the same key in `base`."""

    base: tuple[str, ...]
    delta: tuple[str, ...]


class Manifest(msgspec.Struct, frozen=True):
    """One immutable version of the index. File names are relative to the index directory."""

    inodes: TableFiles
    entries: TableFiles
    disk_bytes: int

    @property
    def files(self) -> tuple[str, ...]:
        """The names of all Parquet files of this version."""
        return self.inodes.base + self.inodes.delta + self.entries.base + self.entries.delta


class Ingest(msgspec.Struct, frozen=True, tag=True):
    """Add a page of a shard's records; `restart` first discards all of its earlier ones."""

    shard: int
    restart: bool
    changes: Changes


class Commit(msgspec.Struct, frozen=True, tag=True):
    """Write buffered records, delete obsolete files other than `keep`, and return a `Manifest`."""

    keep: frozenset[str]


class Ranking(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    """Sum the usage below a directory, and return `Consumers`."""

    by: Literal["user", "directory", "volume"]
    path: str = "/"
    depth: int = 1
    limit: int = 0
    where: Filter = Filter()


class Search(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    """List the matching files below a directory, and return `Rows`."""

    path: str = "/"
    where: Filter = Filter()
    largest_first: bool = False
    limit: int | None = None


class Sql(msgspec.Struct, frozen=True, tag=True):
    """Run an administrator's SELECT statement, and return `Rows`."""

    text: str


Query = Ranking | Search | Sql


class Read(msgspec.Struct, frozen=True, tag=True):
    """Run a query against one version of the index."""

    manifest: Manifest
    query: Query


Task = Ingest | Commit | Read


class Reply(msgspec.Struct, frozen=True):
    """A task's encoded result, or its error in wire format."""

    value: bytes = b""
    error: list[Any] | None = None


def frame(message: Task | Reply) -> bytes:
    """Encode a message with its length."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(LENGTH_BYTES, "big") + body
