"""The DOS attributes that Samba gives a new file or directory, so that its create can include them.

Samba stores them as `xattr_DOSATTRIB` of its `xattr.idl`, little-endian:

    0   2   an empty string, and padding
    2   2   version 5
    4   4   the version again, and padding
    8   4   the valid fields: the attributes and the creation time
    12  4   the attributes
    16  8   the creation time, in units of 100 ns since 1601

If Samba sets another value, as for a hidden file, that replaces this one with a second commit.
"""

from __future__ import annotations

import stat
from struct import Struct

from cfs.fs.client.labeling import Label

_VALUE = Struct("<2xHH2xIIQ")
_VERSION, _VALID = 5, 0x11
_DIRECTORY, _ARCHIVE = 0x10, 0x20
_UNIX_EPOCH = 116_444_736_000_000_000


def _initial(mode: int, time_ns: int) -> bytes:
    attributes = _DIRECTORY if stat.S_ISDIR(mode) else _ARCHIVE
    return _VALUE.pack(_VERSION, _VERSION, _VALID, attributes, _UNIX_EPOCH + time_ns // 100)


INITIAL = Label(b"user.DOSATTRIB", _initial)
