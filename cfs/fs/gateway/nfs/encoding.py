"""The data types that NFSv3 procedures share: status codes, names and attributes."""

from __future__ import annotations

import errno
import os
import stat
import struct
import time
from typing import NamedTuple

from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.meta.entries import NAME_BYTES_MAX
from cfs.fs.client.numbers import SNAPSHOT_BIT, reported, slot_of
from cfs.net.oncrpc.xdr import FALSE, TRUE, Decoder

TRANSFER_BYTES = 1 << 20
STRING_BYTES_MAX = 8192
"""The longest name or path that is decoded, in order to be refused with a proper error."""
OK = FALSE
NOT_SYNC, TOO_SMALL, BAD_TYPE = errno.ETIME, errno.EMSGSIZE, errno.EPROTOTYPE
"""The errno values that stand for NFS errors without a POSIX counterpart."""
STATUS = {
    errno.EPERM: 1,
    errno.ENOENT: 2,
    errno.EIO: 5,
    errno.ENXIO: 6,
    errno.EACCES: 13,
    errno.EEXIST: 17,
    errno.EXDEV: 18,
    errno.ENODEV: 19,
    errno.ENOTDIR: 20,
    errno.EISDIR: 21,
    errno.EINVAL: 22,
    errno.EFBIG: 27,
    errno.ENOSPC: 28,
    errno.EROFS: 30,
    errno.EMLINK: 31,
    errno.ENAMETOOLONG: 63,
    errno.ENOTEMPTY: 66,
    errno.EDQUOT: 69,
    errno.ESTALE: 70,
    errno.EBADF: 10_001,
    NOT_SYNC: 10_002,
    errno.EOPNOTSUPP: 10_004,
    TOO_SMALL: 10_005,
    BAD_TYPE: 10_007,
    errno.EAGAIN: 10_008,
    errno.EBUSY: 13,
}
"""The NFSv3 status code for each errno."""
FILE_TYPES = {
    stat.S_IFREG: 1,
    stat.S_IFDIR: 2,
    stat.S_IFBLK: 3,
    stat.S_IFCHR: 4,
    stat.S_IFLNK: 5,
    stat.S_IFSOCK: 6,
    stat.S_IFIFO: 7,
}
_FATTR = struct.Struct(">5I2Q2I2Q6I")
_WCC_ATTR = struct.Struct(">Q4I")
_SECOND_NS = 10**9
_TIME_END_NS = _SECOND_NS << 32
_SERVER_TIME, _CLIENT_TIME = 1, 2


class NewAttributes(NamedTuple):
    """A decoded `sattr3`, with the field names of `Files.setattr`; None leaves a value as it is."""

    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime_ns: int | None = None
    mtime_ns: int | None = None
    now: bool = False


def decode_attributes(decoder: Decoder, now_ns: int) -> NewAttributes:
    """Read the attributes that a client wants to set."""
    mode, uid, gid = (decoder.u32() if decoder.flag() else None for _ in range(3))
    size = decoder.u64() if decoder.flag() else None
    times: list[int | None] = []
    sources = set()
    for _ in range(2):
        sources.add(source := decoder.up_to(_CLIENT_TIME))
        if source == _CLIENT_TIME:
            times.append(decoder.u32() * _SECOND_NS + decoder.up_to(_SECOND_NS - 1))
        else:
            times.append(now_ns if source else None)
    uid, gid = (None if number == 0xFFFF_FFFF else number for number in (uid, gid))
    mode = None if mode is None else mode & 0o7777
    return NewAttributes(mode, uid, gid, size, times[0], times[1], max(sources) == _SERVER_TIME)


def decode_name(decoder: Decoder) -> bytes:
    """Read a file name. Raises ENAMETOOLONG, or EACCES for one that no path can contain."""
    name = decoder.opaque(STRING_BYTES_MAX)
    if len(name) > NAME_BYTES_MAX:
        raise FsError(errno.ENAMETOOLONG)
    if not name or b"/" in name or b"\0" in name:
        raise FsError(errno.EACCES)
    return name


def nfs_time(time_ns: int) -> tuple[int, int]:
    """Return seconds and nanoseconds, clamped to the years 1970 to 2106."""
    if not 0 <= time_ns < _TIME_END_NS:
        time_ns = 0 if time_ns < 0 else _TIME_END_NS - 1
    return divmod(time_ns, _SECOND_NS)


def fattr(attr: Attr, fsid: int) -> bytes:
    """Encode an inode's attributes."""
    mtime_ns, ctime_ns = attr.mtime_ns, attr.ctime_ns
    if attr.ino >= SNAPSHOT_BIT and not slot_of(attr.ino):
        mtime_ns = ctime_ns = time.time_ns()  # or clients would cache `.snapshots` for ever
    return _FATTR.pack(
        FILE_TYPES[attr.mode & 0o170000],
        attr.mode & 0o7777,
        attr.nlink,
        attr.uid,
        attr.gid,
        attr.size,
        attr.allocated,
        os.major(attr.rdev),
        os.minor(attr.rdev),
        fsid,
        reported(attr.ino),
        *nfs_time(attr.atime_ns),
        *nfs_time(mtime_ns),
        *nfs_time(ctime_ns),
    )


def post_op(attr: Attr | None, fsid: int) -> bytes:
    """Encode the optional post-operation file attributes of an NFS reply."""
    return FALSE if attr is None else TRUE + fattr(attr, fsid)


def wcc(before: Attr | None, after: Attr | None, fsid: int, changes: int = 1) -> bytes:
    """Encode weak cache consistency data.

    `before` tells the client that its own change was the only one, so that it keeps its cache. It
    is omitted if the inode's version has not advanced by exactly the call's own `changes`.
    """
    if before is None or after is None or after.version != before.version + changes:
        return FALSE + post_op(after, fsid)
    return atomic_wcc(before, after, fsid)


def atomic_wcc(before: Attr, after: Attr, fsid: int) -> bytes:
    """Encode weak cache consistency data for a change that nothing else can have overlapped."""
    times = *nfs_time(before.mtime_ns), *nfs_time(before.ctime_ns)
    return TRUE + _WCC_ATTR.pack(before.size, *times) + post_op(after, fsid)
