"""Decodes FUSE requests and encodes replies. Request layouts are in `opcodes`.

    request  u32 length, u32 opcode, u64 unique, u64 node, u32 uid, u32 gid, u32 pid,
             u16 extensions (in units of eight bytes, at the end), u16 -; then the opcode's layout
    reply    u32 length, i32 error (0 or a negative errno), u64 unique; then, without error, as
             below; `unique` 0 and a positive code instead of the error: a notification

    attr     u64 ino, size, blocks, i64 atime, mtime, ctime (s), u32 atime, mtime, ctime (ns),
             mode, nlink, uid, gid, rdev, block size, flags
    entry    u64 node, generation, entry lifetime, attr lifetime (s), u32 both (ns), attr
    attrs    u64 attr lifetime (s), u32 (ns), u32 -, attr
    dirent   u64 ino, offset, u32 name length, type; name, padded to eight bytes
    direntplus  entry, dirent

A node id is the inode number; `ino` is its `cfs.fs.client.numbers.reported` form.

For any input, `decode` returns a request or raises Malformed.
"""

from __future__ import annotations

from struct import Struct
from typing import Any

import msgspec

from cfs.core.api.meta import Attr
from cfs.core.errors import Malformed
from cfs.fs.client.numbers import reported
from cfs.fs.gateway.fuse.kernel.opcodes import LAYOUTS, SPAN, Opcode

HEADER = Struct("=IIQQIIIHH")
OUT = Struct("=IiQ")
_ATTR = "QQQqqqIIIIIIIIII"
_ENTRY = Struct("=QQQQII" + _ATTR)
_ATTRS = Struct("=QII" + _ATTR)
_DIRENT = Struct("=QQII")
OPEN_OUT = Struct("=QII")
WRITE_OUT = Struct("=II")
STATFS_OUT = Struct("=QQQQQIIII24x")
GETXATTR_OUT = Struct("=II")
LOCK_OUT = Struct("=QQII")
WORD_OUT = Struct("=Q")
FORGET_ONE = Struct("=QQ")
STATX_OUT = Struct("=QII16x IIQIIIHHQQQQ qIi qIi qIi qIi IIII112x")

ENTRY_SIZE = _ENTRY.size
DIRENT_SIZE = _DIRENT.size
BLOCK_SIZE = 1 << 20
"""The preferred I/O size, reported as `st_blksize`."""
_NS = 1_000_000_000
_SYMLINK = 0o120000
_TYPE = 0o170000
_HEADER_SIZE = HEADER.size
_WRITE = int(Opcode.WRITE)
_NO_ATTR = (0,) * 16


WRITE_BYTES_MAX = 1 << 20
HEAD_BYTES = HEADER.size + SPAN.size
"""Size of the headers that precede the data of a WRITE request."""


class Request(msgspec.Struct, eq=False, gc=False):
    """A decoded FUSE request. `data` is a buffer view, valid only until the next request."""

    opcode: int
    unique: int
    node: int
    uid: int
    gid: int
    pid: int
    fields: tuple[Any, ...] = ()
    names: list[bytes] | tuple[bytes, ...] = ()
    data: memoryview = memoryview(b"")


def decode(buffer: memoryview, count: int, tail: memoryview | None = None) -> Request:
    """Decode a FUSE request of `count` bytes. Raises Malformed.

    `tail` is the part after the first `HEAD_BYTES`, if it was read into a separate buffer. The
    data of a WRITE is not copied out of it.
    """
    if count < _HEADER_SIZE:
        raise Malformed(f"a request of {count} bytes is shorter than its header")
    length, opcode, unique, node, uid, gid, pid, extensions, _ = HEADER.unpack_from(buffer)
    end = length - 8 * extensions
    if length != count or end < _HEADER_SIZE:
        raise Malformed(f"a request of {count} bytes declares a length of {length}", unique=unique)
    request = Request(opcode, unique, node, uid, gid, pid)
    if tail is not None and opcode != _WRITE:
        buffer = memoryview(b"".join((buffer, tail)))
    layout = LAYOUTS.get(opcode)
    at = _HEADER_SIZE
    if layout is not None:
        body, names = layout
        if body is not None:
            if at + body.size > end:
                raise Malformed(f"request {opcode} is truncated at {count} bytes", unique=unique)
            request.fields = body.unpack_from(buffer, at)
            at += body.size
        if names:
            parts = buffer[at:end].tobytes().split(b"\0", names)
            if len(parts) <= names:
                raise Malformed(f"request {opcode} has an unterminated name", unique=unique)
            request.names = parts
            at = end - len(parts[names])
    if tail is not None and opcode == _WRITE:
        request.data = tail[: end - at]
    else:
        request.data = buffer[at:end]
    return request


def success_reply(unique: int, body: bytes) -> bytes:
    """Encode a successful FUSE reply, header included."""
    return OUT.pack(16 + len(body), 0, unique) + body


def reply_header(unique: int, size: int) -> bytes:
    """Encode the header of a FUSE reply whose `size`-byte body is written separately."""
    return OUT.pack(16 + size, 0, unique)


def error_reply(unique: int, errno: int) -> bytes:
    """Encode a FUSE error reply."""
    return OUT.pack(16, -errno, unique)


def _attr(attr: Attr, *, renumber: bool) -> tuple[int, ...]:
    atime, atime_ns = divmod(attr.atime_ns, _NS)
    mtime, mtime_ns = divmod(attr.mtime_ns, _NS)
    ctime, ctime_ns = divmod(attr.ctime_ns, _NS)
    mode = attr.mode
    size = len(attr.target) if mode & _TYPE == _SYMLINK else attr.size
    return (
        reported(attr.ino, renumber=renumber),
        size,
        (attr.allocated + 511) >> 9,
        atime,
        mtime,
        ctime,
        atime_ns,
        mtime_ns,
        ctime_ns,
        mode,
        attr.nlink,
        attr.uid,
        attr.gid,
        attr.rdev & 0xFFFFFFFF,
        BLOCK_SIZE,
        0,
    )


def entry(attr: Attr, entry_s: float, attr_s: float, *, renumber: bool = False) -> bytes:
    """Encode a directory entry reply; the cache timeouts are in seconds."""
    name_whole, attr_whole = int(entry_s), int(attr_s)
    return _ENTRY.pack(
        attr.ino,
        attr.generation,
        name_whole,
        attr_whole,
        int((entry_s - name_whole) * _NS),
        int((attr_s - attr_whole) * _NS),
        *_attr(attr, renumber=renumber),
    )


def root_entry(attr: Attr, *, renumber: bool = False) -> bytes:
    """Encode an uncached entry for the mount's root, which is node 1 of generation 0."""
    return _ENTRY.pack(1, 0, 0, 0, 0, 0, *_attr(attr, renumber=renumber))


def node_of_entry(reply: bytes) -> int:
    """Return the node id in a directory entry reply; 0 for a negative entry."""
    node: int = _ENTRY.unpack(reply)[0]
    return node


def negative_entry(entry_s: float) -> bytes:
    """Encode a negative directory entry; the cache timeout is in seconds."""
    whole = int(entry_s)
    return _ENTRY.pack(0, 0, whole, 0, int((entry_s - whole) * _NS), 0, *_NO_ATTR)


def attributes(attr: Attr, attr_s: float, *, renumber: bool = False) -> bytes:
    """Encode an attribute reply; the cache timeout is in seconds."""
    whole = int(attr_s)
    return _ATTRS.pack(whole, int((attr_s - whole) * _NS), 0, *_attr(attr, renumber=renumber))


def uncached(reply: bytes) -> bytes:
    """Return an attribute reply with a cache timeout of zero."""
    return bytes(12) + reply[12:]


def dirent(ino: int, cookie: int, kind: int, name: bytes) -> bytes:
    """Encode an entry of READDIR; `kind`: file type bits of a mode."""
    size = len(name)
    return _DIRENT.pack(ino, cookie, size, kind >> 12) + name + bytes(-size & 7)


NO_ENTRY = bytes(ENTRY_SIZE)
"""An empty entry for READDIRPLUS, which lists a name without instantiating its inode."""


def statx(attr: Attr, attr_s: float, *, renumber: bool = False) -> bytes:
    """Encode a STATX reply with all basic fields and the birth time."""
    whole = int(attr_s)
    mode, rdev = attr.mode, attr.rdev
    major, minor = (rdev >> 8) & 0xFFF, (rdev & 0xFF) | ((rdev >> 12) & 0xFFF00)
    times = []
    for stamp in (attr.atime_ns, attr.btime_ns, attr.ctime_ns, attr.mtime_ns):
        times += [*divmod(stamp, _NS), 0]
    size = len(attr.target) if mode & _TYPE == _SYMLINK else attr.size
    return STATX_OUT.pack(
        whole,
        int((attr_s - whole) * _NS),
        0,
        0xFFF,
        BLOCK_SIZE,
        0,
        attr.nlink,
        attr.uid,
        attr.gid,
        mode,
        0,
        reported(attr.ino, renumber=renumber),
        size,
        (attr.allocated + 511) >> 9,
        0,
        *times,
        major,
        minor,
        0,
        0,
    )
