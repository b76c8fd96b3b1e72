"""How files appear as S3 objects, as far as both the shards and the S3 gateway must know it.

`cfs.fs.gateway.s3.objects.keys` describes the layout, and `metadata` beside it the attribute.
Shards store the results of these functions in events, so a change needs a new feature level.
"""

from __future__ import annotations

import hashlib
from urllib.parse import quote, unquote_to_bytes

from cfs.core.api.annex import ANNEX
from cfs.core.api.attr import Attr

METADATA_XATTR = b"user.s3"
"""The xattr that holds an S3 object's metadata; also the prefix of the other S3 xattrs."""
LEGACY_AREA = b".s3"
"""The name of the per-bucket directory in which older releases keep the S3 gateway's state.

It is used below feature level 4.
"""
KEYS = b"keys"
NONCURRENT = b"versions"
UNFINISHED = b".s3~"
KEY_BYTES_MAX = 1024
NULL_ID = "null"
ID_TIME_MAX = (1 << 64) - 1
MORE = b"+"
"""Prefix of a directory name that holds a non-final piece of a long object key."""
END = b"="
"""Prefix of the last file name when an S3 key is encoded as a path of one or more names."""
PIECE = 240
"""Characters per file name when a percent-encoded S3 key is split into path components.

This is below the name length limit.
"""
TO_KEY = {0xDC00 + byte: 0xEF00 + byte for byte in range(0x80, 0x100)}


def is_reserved(name: bytes) -> bool:
    """Return whether a file name is reserved for the gateway and hidden from S3."""
    return name in {LEGACY_AREA, ANNEX} or name.startswith(UNFINISHED)


def part_of(name: bytes) -> bytes:
    """Return a file name as it appears in S3 object keys."""
    if name.isascii():
        return name
    return name.decode("utf-8", "surrogateescape").translate(TO_KEY).encode()


def encode_hidden(rest: bytes) -> list[bytes]:
    """Encode an S3 key as valid file names for the gateway's hidden state directory.

    The key is relative, and the path lies below `keys` or `versions`.
    """
    quoted = quote(rest, safe="").encode()
    pieces = [quoted[at : at + PIECE] for at in range(0, len(quoted) or 1, PIECE)]
    return [*(MORE + piece for piece in pieces[:-1]), END + pieces[-1]]


def decode_hidden(names: list[bytes]) -> bytes:
    """Decode the file names of a path in the gateway's hidden state directory to a relative key."""
    return unquote_to_bytes(b"".join(name[1:] for name in names))


def newest_first(time_ns: int) -> str:
    """Return the 16 characters with which a version id begins: a later time sorts first."""
    return f"{ID_TIME_MAX - max(time_ns, 0):016x}"


def derived_id(attr: Attr) -> str:
    """Return the version id of a file that cannot have the id it was stored with.

    It depends on the inode and its data version, so it never names other bytes.
    """
    digest = hashlib.blake2b(b"%d %d" % (attr.ino, attr.data_version), digest_size=8)
    return newest_first(attr.btime_ns) + digest.hexdigest()


def plain_etag(attr: Attr) -> str:
    """Return the ETag of a file whose MD5 is unknown; no client mistakes it for one."""
    return f"{attr.ino:032x}-{attr.data_version}"
