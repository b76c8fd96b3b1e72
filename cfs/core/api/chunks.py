"""Messages that find chunks by id, and that replace lost chunks with copies from elsewhere.

Software that supports feature level 6 serves them, whatever the cluster's level.
"""

from __future__ import annotations

from typing import ClassVar

import msgspec

from cfs.core.api.scrub import Chunk
from cfs.core.api.store import ChunkRef

SERVED_FROM = 6
"""The feature level that a node's software must support to serve these messages."""


class FileRange(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The bytes `[start, stop)` of a file, in the live tree and in all snapshots."""

    ino: int
    start: int
    stop: int


class InlineChunk(msgspec.Struct, frozen=True, array_like=True):
    """An encrypted chunk that is stored in the metadata."""

    chunk_id: bytes
    key_version: int
    raw: int
    blob: bytes


class FindUsers(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the other site for some of the file ranges that refer to its segments."""

    segments: tuple[bytes, ...]


class Users(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The file ranges that refer to some segments."""

    ranges: tuple[FileRange, ...]


class FindCopies(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the other site where it stores chunks that the caller has in these file ranges."""

    chunk_ids: tuple[bytes, ...]
    ranges: tuple[FileRange, ...]
    everywhere: bool = False
    """Whether to search the extents of all files for chunks that are not in those ranges."""


class Copies(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The copies of some chunks at one site. A chunk may have several, and any may be damaged."""

    refs: tuple[ChunkRef, ...] = ()
    inline: tuple[InlineChunk, ...] = ()


class LostSegment(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A segment that a shard refers to, with the chunks that cannot be read from it."""

    shard: int
    segment: bytes
    chunks: tuple[Chunk, ...]
    ranges: tuple[FileRange, ...]


class FindLost(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Check the next segments of a shard. Without `deep`, most are only probed."""

    READ_ONLY: ClassVar[bool] = True
    shard: int
    after: bytes = b""
    deep: bool = False


class LostPage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The damaged segments among `checked` ones. `after` is empty at the end of the shard."""

    lost: tuple[LostSegment, ...]
    checked: int
    after: bytes


class ReplaceLost(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Point the extents of a damaged segment at intact copies of their chunks.

    The copies are `refs`, which the caller has stored, or come from the other site.
    """

    shard: int
    segment: bytes
    refs: tuple[ChunkRef, ...] = ()
    from_site: bool = False
    name_files: bool = False


class Replaced(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The number of lost chunks that were replaced, and what remains lost."""

    chunks: int
    left: int
    paths: tuple[str, ...] = ()
    """Some of the files that use the segment, if chunks remain lost."""
