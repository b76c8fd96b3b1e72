"""Messages that read extended attributes; re-exported by `cfs.core.api.meta`."""

from __future__ import annotations

import msgspec


class GetXattr(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Read one extended attribute. Raises ENODATA if it does not exist."""

    shard: int
    session: int
    ino: int
    name: bytes
    snapshot: int = 0


class ListXattr(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """List the names of extended attributes."""

    shard: int
    session: int
    ino: int
    snapshot: int = 0
    values: bool = False
    """Whether to return their values too, as for `Lookup.xattrs`, instead of `bare`."""


class XattrReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The value of one extended attribute, or the names of all.

    `bare` is an inclusive range of inode numbers around this inode in which no other inode has
    extended attributes.
    """

    at: int
    value: bytes = b""
    names: tuple[bytes, ...] = ()
    bare: tuple[int, int] = (1, 0)
    values: dict[bytes, bytes] | None = None
