"""Messages with which the root leader has storage nodes copy chunks into a new segment.

The request determines every byte of the new segment, so a second node can verify the work of the
first. See `cfs.fs.root.storage.segments.dispatcher`.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.cluster import Profile
from cfs.core.api.store import ChunkRef

SOURCES_MAX = 256


class Source(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The chunks to copy from one segment."""

    segment: bytes
    profile: Profile
    segment_length: int
    size: int
    """The bytes that the chunks and their table rows take."""
    offsets: tuple[int, ...] | None = None
    """Where the chunks start; None for all chunks."""


class Repack(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Build a segment from the chunks of `sources`, in order, and store its fragments durably."""

    sources: tuple[Source, ...]
    segment: bytes
    profile: Profile
    nodes: tuple[int, ...]
    """The destination of each fragment."""
    epoch: int
    verify: bool = False
    """Store nothing, but compare the fragments with those that `nodes` hold."""


class Unreadable(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A segment whose chunks cannot be copied."""

    segment: bytes
    error: str
    bucket_down: bool = False


class Repacked(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The new locations of each source's chunks, or the reason why there are none."""

    refs: tuple[tuple[ChunkRef, ...], ...] = ()
    unreadable: tuple[Unreadable, ...] = ()
    too_many_chunks: bool = False
    full: tuple[int, ...] = ()
    """The destinations that have no free space."""
