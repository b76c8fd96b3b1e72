"""The ioctls behind lsattr(1) and chattr(1): the immutable and append-only attributes.

Linux has two pairs of calls with different bits (linux/fs.h). GETFLAGS and SETFLAGS carry one word.
FSGETXATTR and FSSETXATTR carry `struct fsxattr`: flags, extent size hint, number of extents,
project id, copy-on-write extent size hint, and padding. Every other attribute is refused.

The kernel does not enforce these attributes on FUSE inodes; `Files` and the shards do.
"""

from __future__ import annotations

import errno
from struct import Struct
from typing import NamedTuple

from cfs.core.api.protection import Protection
from cfs.core.errors import FsError


class Layout(NamedTuple):
    """The argument format of a pair of ioctls that get and set chattr(1) flags."""

    body: Struct
    immutable: int
    append_only: int


_FLAGS = Layout(Struct("=I"), 0x10, 0x20)
_FSXATTR = Layout(Struct("=II4xII8x"), 0x08, 0x10)

GETTERS = {0x80086601: _FLAGS, 0x80046601: _FLAGS, 0x801C581F: _FSXATTR}
SETTERS = {0x40086602: _FLAGS, 0x40046602: _FLAGS, 0x401C5820: _FSXATTR}
"""The argument layouts of the ioctls that set inode flags, by ioctl number.

Both tables list the flags ioctl of 64-bit and 32-bit programs, then the fsxattr call.
"""


def encode(layout: Layout, protection: Protection) -> bytes:
    """Encode an inode's flags as the FUSE reply to GETFLAGS or FSGETXATTR."""
    flags = layout.immutable * protection.immutable | layout.append_only * protection.append_only
    return _FLAGS.body.pack(flags).ljust(layout.body.size, b"\0")


def decode(layout: Layout, data: memoryview) -> tuple[bool, bool]:
    """Return whether a chattr ioctl asks for immutable and for append-only.

    Raises EINVAL, EOPNOTSUPP.
    """
    if len(data) < layout.body.size:
        raise FsError(errno.EINVAL)
    flags, *others = layout.body.unpack_from(data)
    if flags & ~(layout.immutable | layout.append_only) or any(others):
        raise FsError(errno.EOPNOTSUPP, "only the attributes i and a are supported")
    return bool(flags & layout.immutable), bool(flags & layout.append_only)
