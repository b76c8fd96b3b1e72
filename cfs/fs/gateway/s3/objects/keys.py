r"""How object keys map to file names, and the names used for keys that cannot be paths.

A key is the path of a file below its bucket's directory. That works for ordinary object
names, but not for some keys that S3 allows: with an empty part (`a//b`, `a/`), `.` or
`..`, a part of more than 255 bytes, and `a` beside `a/b`. Those are stored in a hidden
area (`areas`), under the rest of the key that follows the area's directory:

    keys/=REST           the rest, quoted as in a URL
    keys/+PIECE/=REST    a longer one, in pieces of `object_names.PIECE` characters
    versions/=REST/ID    noncurrent versions and delete markers, see `versions`
    uploads/ID/          multipart uploads, see `uploads`

Keys are UTF-8 and file names need not be. A byte that is not valid UTF-8 appears in the key as the
private-use character U+EF00 plus its value.
"""

from __future__ import annotations

from cfs.core.api import annex
from cfs.core.api.meta import LOOKUP_OTHERS_MAX
from cfs.core.meta.entries import DOTS, NAME_BYTES_MAX, SNAPSHOTS
from cfs.core.object_names import END as END
from cfs.core.object_names import KEY_BYTES_MAX as KEY_BYTES_MAX
from cfs.core.object_names import KEYS as KEYS
from cfs.core.object_names import LEGACY_AREA as LEGACY_AREA
from cfs.core.object_names import MORE as MORE
from cfs.core.object_names import NONCURRENT as NONCURRENT

# ruff: noqa: PLC0414 - these names are re-exported
from cfs.core.object_names import TO_KEY
from cfs.core.object_names import UNFINISHED as UNFINISHED
from cfs.core.object_names import decode_hidden as decode_hidden
from cfs.core.object_names import encode_hidden as encode_hidden
from cfs.core.object_names import is_reserved as is_reserved
from cfs.core.object_names import part_of as part_of
from cfs.fs.gateway.s3.protocol.errors import S3Error

UPLOADS = annex.UPLOADS
_TO_NAME = {shown: escaped for escaped, shown in TO_KEY.items()}


def is_part(name: bytes) -> bool:
    """Return whether an S3 key component is usable as a file or directory name."""
    return (
        0 < len(name) <= NAME_BYTES_MAX
        and name not in DOTS
        and name != SNAPSHOTS
        and not is_reserved(name)
        and b"\0" not in name
    )


def parts_of(key: bytes) -> list[bytes]:
    """Split an S3 key at its slashes. Raises KeyTooLongError, InvalidArgument."""
    if not key:
        raise S3Error("InvalidArgument", "the request has no object key")
    if len(key) > KEY_BYTES_MAX:
        raise S3Error("KeyTooLongError", f"the key exceeds the limit of {KEY_BYTES_MAX} bytes")
    return key.split(b"/")


def name_of(part: bytes) -> bytes:
    """Convert an S3 object key component to its file name, restoring bytes that are not UTF-8."""
    if part.isascii():
        return part
    text = part.decode("utf-8", "surrogateescape")
    name = text.translate(_TO_NAME).encode("utf-8", "surrogateescape")
    return name if part_of(name) == part else part


def names_on(key: bytes) -> list[bytes]:
    """Return the names that a request for a key looks up in its directories, the last one first."""
    *folders, last = key.split(b"/")
    parts = [name for part in (last, *folders) if is_part(part) for name in (part, name_of(part))]
    return [*list(dict.fromkeys(parts))[: LOOKUP_OTHERS_MAX - 1], LEGACY_AREA, annex.ANNEX]
