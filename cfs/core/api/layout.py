"""Messages that fetch the extents of many files from a metadata shard in one request."""

from __future__ import annotations

import msgspec

from cfs.core.api.meta import LayoutReply


class Layouts(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A prefetch request for the extents of the first `length` bytes of several files."""

    shard: int
    session: int
    inos: tuple[int, ...]
    length: int
    xattr: bytes = b""
    """The name of an extended attribute to return for each file."""
    lease: bool = True
    """Whether to grant READ leases; an older leader always does."""
    all_xattrs: bool = False
    """As `Lookup.xattrs`, for each file."""
    of_silent: bool = False
    """Return only the inodes, of any type, that a silent client keeps for its grace period.

    They come as they are stored, without leases or extents. It needs level 14.
    """


class LayoutsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The extent maps of those requested files that could be read without waiting.

    They come with any requested leases, up to a size limit.
    """

    layouts: tuple[LayoutReply, ...]
    xattrs: tuple[bytes | None, ...] | None = None
    """The requested extended attribute of each file; None if the server is too old to send it."""
