"""The record of the default ACLs that a directory had before SMB clients changed its permissions.

A client changes a folder first and its contents afterwards. By then, only this record shows which
entries of a POSIX ACL came from the folder.

    trusted.cfs.former_defaults   u8 version 1; a msgpack array, newest first, of
                                  [time of the change in ns, the ACL as `core.meta.acl` stores it]
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from cfs.core import levels
from cfs.core.errors import CfsError
from cfs.core.formats import UNREADABLE, Format
from cfs.core.meta import acl
from cfs.core.meta.acl import Acl

NAME = b"trusted.cfs.former_defaults"
COUNT_MAX = 16
"""How many changes are remembered. Sixteen of the largest ACLs fit into one attribute."""
_FORMAT = Format(
    "a directory's former default ACLs", "they are ignored", levels=(levels.SMB_INHERITANCE,)
)
_VERSION = bytes([_FORMAT.version])


class FormerDefault(NamedTuple):
    """A default ACL, and when it was replaced."""

    until_ns: int
    acl: Acl


def decode(value: bytes | None) -> list[FormerDefault]:
    """Return the ACLs in the attribute's value; none if it is missing, newer or damaged."""
    if value is None or not value.startswith(_VERSION):
        return []
    try:
        rows = msgspec.msgpack.decode(value[1:], type=list[tuple[int, bytes]])
        return [FormerDefault(ns, acl.decode(stored)) for ns, stored in rows[:COUNT_MAX]]
    except (CfsError, *UNREADABLE):
        return []


def added(value: bytes | None, newest: FormerDefault) -> bytes:
    """Return the attribute's value with one more ACL."""
    kept = [newest, *(one for one in decode(value) if one.acl != newest.acl)][:COUNT_MAX]
    return _VERSION + msgspec.msgpack.encode([(ns, acl.encode_default(one)) for ns, one in kept])
