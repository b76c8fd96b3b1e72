"""Gives a checksum to the small files of a node whose contents have none.

From feature level 13, `session.key`, `genesis` and `rebuild` are stored as:

    offset  size
         0     6  magic     "CFSENV"
         6     1  version   1
         7     n  contents  the whole file of earlier levels
       7+n     4  check     CRC-32C of the preceding bytes, big endian; later versions keep it

The magic and the check each identify an envelope, so that damage to one does not pass for a file of
an earlier level.
"""

from __future__ import annotations

from cfs.core import levels
from cfs.core.errors import Corrupt
from cfs.core.formats import CHECK_BYTES, Format, has_check, with_check

_FORMAT = Format(
    "a metadata node's small file",
    "the metadata node does not start",
    levels=(levels.CHECKED_FILES,),
)
_MAGIC = b"CFSENV"


def wrap(contents: bytes, level: int | None) -> bytes:
    """Return the bytes of a file at a feature level, which may be unknown."""
    if level is None or level < levels.CHECKED_FILES:
        return contents
    return with_check(_MAGIC + bytes([_FORMAT.version]) + contents)


def unwrap(data: bytes, name: str) -> bytes:
    """Return the contents of a file of any level. Raises Corrupt, Newer."""
    has_magic, is_checked = data.startswith(_MAGIC), has_check(_MAGIC + data[len(_MAGIC) :])
    if not has_magic and not is_checked:
        return data
    if not has_magic or not is_checked:
        raise Corrupt("it fails its checksum")
    if (version := data[len(_MAGIC)]) != _FORMAT.version:
        raise _FORMAT.later(version, name)
    return data[len(_MAGIC) + 1 : -CHECK_BYTES]
