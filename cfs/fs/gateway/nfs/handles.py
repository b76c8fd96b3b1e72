"""The NFS file handle, 32 bytes, big-endian.

    0   1   format version
    1   8   inode of the exported directory
    9   8   inode
    17  4   generation
    21  11  keyed BLAKE2s of the preceding bytes

Nothing in it depends on a gateway, a process or a site. The key is replicated with the export
table, and proves that a gateway reached the inode by name from that directory. Exports outside
the default volume have a key of their own.
"""

from __future__ import annotations

import errno
import hmac
import struct
from hashlib import blake2s
from typing import NamedTuple

from cfs.core.api.gateways import GATEWAYS_LEVEL
from cfs.core.api.meta import Attr
from cfs.core.errors import FsError
from cfs.core.formats import Format
from cfs.fs.client.numbers import SNAPSHOT_BIT, slot_of

HANDLE_BYTES = 32
WIRE_BYTES_MAX = 64
_FORMAT = Format("an NFS file handle", "the handle is stale", levels=(GATEWAYS_LEVEL,))
_BODY = struct.Struct(">BQQI")


class Handle(NamedTuple):
    """The contents of a file handle."""

    root: int
    ino: int
    generation: int


def generation_of(attr: Attr) -> int:
    """Return 32 bits that tell apart the files that have had one inode number.

    Numbers repeat after a metadata restore, and when a new snapshot reuses a deleted one's slot.
    """
    in_snapshot = attr.ino >= SNAPSHOT_BIT and slot_of(attr.ino)
    return (attr.generation + (attr.ctime_ns if in_snapshot else 0)) % 0xFFFF_FFFB


def encode(key: bytes, root: int, attr: Attr) -> bytes:
    """Return the handle of an inode below the exported directory `root`."""
    body = _BODY.pack(_FORMAT.version, root, attr.ino, generation_of(attr))
    return body + _signature(key, body)


def decode(key: bytes, data: bytes) -> Handle:
    """Verify a handle. Raises EBADF for a wrong length, ESTALE for a wrong signature."""
    if len(data) != HANDLE_BYTES:
        raise FsError(errno.EBADF)
    body, signature = data[: _BODY.size], data[_BODY.size :]
    if body[0] != _FORMAT.version or not hmac.compare_digest(signature, _signature(key, body)):
        raise FsError(errno.ESTALE)
    return Handle(*_BODY.unpack(body)[1:])


def file_system_id(key: bytes, root: int) -> int:
    """Return the `fsid` of an export, which differs between exports and between clusters."""
    return int.from_bytes(_signature(key, b"fsid %d" % root)[:8], "big")


def _signature(key: bytes, body: bytes) -> bytes:
    return blake2s(body, key=key, digest_size=HANDLE_BYTES - _BODY.size).digest()
