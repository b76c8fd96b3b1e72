"""Messages that fetch the extents of many files from a shard in one request."""

from __future__ import annotations

import msgspec

from cfs.core.api.meta import LayoutReply


class Layouts(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the extents of the first `length` bytes of files that may be read next."""

    shard: int
    session: int
    inos: tuple[int, ...]
    length: int
    xattr: bytes = b""
    """The name of an extended attribute to return for each file."""


class LayoutsReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The extent maps of those requested files that could be read without waiting.

    They come with READ leases, up to a size limit.
    """

    layouts: tuple[LayoutReply, ...]
    xattrs: tuple[bytes | None, ...] | None = None
    """The requested extended attribute of each file; None from an older leader."""
