"""Sends FUSE notifications that invalidate or fill the kernel's caches.

    INVAL_INODE  u64 ino, i64 offset (negative: attributes only), i64 length (0: to the end)
    INVAL_ENTRY  u64 parent, u32 name length, u32 flags; name, NUL
    STORE        u64 ino, u64 offset, u32 size, u32 -; bytes
    RETRIEVE     u64 unique, u64 ino, u64 offset, u32 size, u32 -: queues a NOTIFY_REPLY
    DELETE       u64 parent, u64 child, u32 name length, u32 -; name, NUL
    RESEND       no body: requeues the requests that were read but not answered (since 7.40)
    INC_EPOCH    no body: expires all cached directory entries (since 7.44)
    PRUNE        u32 count, 12 bytes -; u64 ino each: evicts unused inodes (since 7.45)

Most may block on a page or directory that an unanswered request locks. They must therefore be sent
from a worker thread, never from the event loop that answers requests. RETRIEVE, RESEND, INC_EPOCH
and INVAL_INODE for attributes only take neither lock.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
from collections.abc import Collection, Iterable, Sequence
from struct import Struct, pack

from cfs.fs.disk.descriptor import Descriptor
from cfs.fs.gateway.fuse.kernel.message import OUT

INVAL_INODE, INVAL_ENTRY, STORE, RETRIEVE, DELETE, RESEND, INC_EPOCH, PRUNE = range(2, 10)
EXPIRE_ONLY = 1
"""INVAL_ENTRY flag (since 7.38): force revalidation without dropping the entry."""
_INODE = Struct("=Qqq")
_ENTRY = Struct("=QII")
_STORE = Struct("=QQII")
_RETRIEVE = Struct("=QQQII")
_NO_REQUEST = 1 << 62
"""A `unique` that the kernel's counter never reaches."""
_DELETE = Struct("=QQII")


def invalidate_inode(ino: int, *, attributes_only: bool) -> bytes:
    """Encode a notification that invalidates an inode's attributes and optionally its pages."""
    return _framed(INVAL_INODE, _INODE.pack(ino, -1 if attributes_only else 0, 0))


def invalidate_entry(parent: int, name: bytes, flags: int = 0) -> bytes:
    """Encode a notification that invalidates a directory entry."""
    return _framed(INVAL_ENTRY, _ENTRY.pack(parent, len(name), flags) + name + b"\0")


def store(ino: int, offset: int, size: int) -> bytes:
    """Encode the header of a notification that inserts data into the page cache."""
    return _framed(STORE, _STORE.pack(ino, offset, size, 0), size)


def retrieve(ino: int, offset: int, size: int) -> bytes:
    """Encode a notification that asks for cached data, up to the first page that is missing."""
    return _framed(RETRIEVE, _RETRIEVE.pack(_NO_REQUEST, ino, offset, size, 0))


def delete(parent: int, child: int, name: bytes) -> bytes:
    """Encode a notification of a deleted directory entry, which reaches inotify watchers."""
    return _framed(DELETE, _DELETE.pack(parent, child, len(name), 0) + name + b"\0")


def next_epoch() -> bytes:
    """Encode a notification that expires all cached directory entries."""
    return _framed(INC_EPOCH, b"")


def _framed(code: int, body: bytes, more: int = 0) -> bytes:
    return OUT.pack(OUT.size + len(body) + more, code, 0) + body


class Notifier:
    """Writes cache notifications to one FUSE connection."""

    def __init__(self, device: Descriptor) -> None:
        self._device = device
        self._unreadable = mmap.mmap(-1, 1, prot=0)

    def drop(self, ino: int, attributes_only: bool) -> None:  # noqa: FBT001 the port's shape
        """Invalidate a cached inode. Raises FileNotFoundError if it is not cached."""
        self._send(invalidate_inode(ino, attributes_only=attributes_only))

    def drop_range(self, ino: int, offset: int, length: int) -> None:
        """Like `drop`, for some of the pages; a `length` of 0 means all from `offset` on."""
        self._send(_framed(INVAL_INODE, _INODE.pack(ino, offset, length)))

    def store(self, ino: int, offset: int, data: bytes) -> None:
        """Insert data into the page cache. Raises FileNotFoundError for an uncached inode."""
        self._send(store(ino, offset, len(data)), data)

    def extend(self, ino: int, size: int) -> None:
        """Raise the kernel's size of a file without changing a page. Raises FileNotFoundError.

        Only STORE sets the size unconditionally, and only if it carries data, which could overwrite
        a store through a mapping. The kernel sets the size before it copies (`fuse_notify_store`),
        so the data is one byte of unreadable memory, and the copy fails with nothing written.
        """
        try:
            self._send(store(ino, size - 1, 1), self._unreadable)
        except OSError as error:
            if error.errno != errno.EFAULT:
                raise

    def expire(self, parent: int, names: Collection[bytes]) -> None:
        """Expire cached directory entries; blocks on the directory lock."""
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                self._send(invalidate_entry(parent, name, EXPIRE_ONLY))

    def drop_entry(self, parent: int, name: bytes) -> None:
        """Drop a cached directory entry; blocks on the directory lock. Raises FileNotFoundError."""
        self._send(invalidate_entry(parent, name))

    def drop_attributes(self, inos: Iterable[int]) -> None:
        """Invalidate the attributes of inodes, skipping those that are not cached."""
        for ino in inos:
            with contextlib.suppress(FileNotFoundError):
                self.drop(ino, attributes_only=True)

    def prune(self, inos: Sequence[int]) -> None:
        """Evict those of the inodes that are not in use. An older kernel raises EINVAL."""
        self._send(_framed(PRUNE, pack(f"=I12x{len(inos)}Q", len(inos), *inos)))

    def resend(self) -> None:
        """Make the kernel resend the FUSE requests that were read but not answered."""
        self._send(_framed(RESEND, b""))

    def _send(self, *parts: bytes | mmap.mmap) -> None:
        with self._device as device:  # a thread that was abandoned may outlive the mount
            os.writev(device, parts)
