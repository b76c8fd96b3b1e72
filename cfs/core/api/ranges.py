"""Operations that copy file ranges and create unnamed files."""

from __future__ import annotations

import msgspec

from cfs.core.api.attr import Caller


class CopyRange(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="copy"):
    """Copy a byte range by reference within one file or between files of the same shard.

    The target range is `[to, to + length)`, or less if the source ends earlier. Chunks are shared,
    holes stay holes, and encrypted inline data is copied. Requires the WRITE lease on `ino`
    (otherwise ESTALE). Returns the target, then the source. Raises EXDEV (another shard), EINVAL
    (overlap), EISDIR, EFBIG, Condemned, or E2BIG (too many extents for one log entry: copy a
    smaller range, or copy the bytes).
    """

    ino: int
    to: int
    source: int
    start: int
    length: int
    mtime_ns: int | None = None


class MakeOrphan(msgspec.Struct, frozen=True, array_like=True, kw_only=True, tag="orphan"):
    """Create an unnamed regular file that exists only while a client holds it open (pinned).

    It is created in the shard of `parent`.

    `lease` is as in `Create` and includes OPEN. If `linkable`, `Link` may give the file its first
    name. Returns the inode. Raises ENOENT, ENOTDIR, EINVAL.
    """

    parent: int
    mode: int
    uid: int
    gid: int
    lease: int = 0
    linkable: bool = True
    umask: int = 0
    caller: Caller | None = None
