"""Security descriptors in the self-relative form of [MS-DTYP] 2.4.6, little-endian.

    descriptor  u8 revision 1, u8 0, u16 control; u32 offsets of owner, group, SACL, DACL (0: none)
    ACL         u8 revision, u8 0, u16 size, u16 number of entries, u16 0; the entries
    entry       u8 type, u8 flags, u16 size, u32 rights; a SID
    SID         u8 revision 1, u8 count, u48 big-endian authority; count times u32

Samba's `acl_xattr` module puts a header before the descriptor, and counts the offsets from there.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from cfs.core.errors import FsError

READ_DATA, WRITE_DATA, APPEND_DATA, EXECUTE, DELETE_CHILD = 0x1, 0x2, 0x4, 0x20, 0x40
DELETE, WRITE_DAC, WRITE_OWNER = 0x1_0000, 0x4_0000, 0x8_0000
READ_ALL, WRITE_ALL, EXECUTE_ALL, FULL_CONTROL = 0x12_0089, 0x12_0116, 0x12_00A0, 0x1F_01FF
ADMINISTER = WRITE_DAC | WRITE_OWNER
INSPECT = 0x12_0080
"""The rights to open a file and read its attributes and permissions, which POSIX gives to all."""
TO_FILES, TO_DIRECTORIES, ONE_LEVEL, INHERIT_ONLY, INHERITED = 0x1, 0x2, 0x4, 0x8, 0x10
"""The inheritance flags of an entry."""
TO_BOTH = TO_FILES | TO_DIRECTORIES
AUTO_INHERITED, PROTECTED = 0x400, 0x1000
"""The control flags: inherited entries are marked as such; the parent's entries are refused."""
ENTRIES_BYTES_MAX = 65_000
"""An ACL's size has 16 bits, and the whole descriptor must fit into an extended attribute."""
EVERYONE, CREATOR_OWNER, CREATOR_GROUP = "S-1-1-0", "S-1-3-0", "S-1-3-1"

_GENERIC = {1 << 31: READ_ALL, 1 << 30: WRITE_ALL, 1 << 29: EXECUTE_ALL, 1 << 28: FULL_CONTROL}
_DACL_PRESENT, _SELF_RELATIVE = 0x4, 0x8000
_ALLOW, _DENY = 0, 1
_OTHER_DENIALS = {6, 10, 12}
"""The types of entries that deny under a condition, or for an object type."""
_HEAD = struct.Struct("<BxH4I")
_ACL = struct.Struct("<BxHHxx")
_ENTRY = struct.Struct("<BBHI")
_SAMBA_1 = struct.pack("<HHI", 1, 1, 0x2_0000)
_SAMBA_3, _SAMBA_3_BYTES = struct.pack("<HH", 3, 3), 80
"""Samba writes version 3, which has a hash in its header, and also reads version 1."""


class Ace(NamedTuple):
    """An access control entry. Its SID is empty if it applies under an unknown condition."""

    sid: str
    rights: int
    flags: int = 0
    allows: bool = True


def entries_of(descriptor: bytes) -> tuple[Ace, ...]:
    """Return the entries that decide access, in order. Raises EINVAL."""
    try:
        _, control, *_, offset = _HEAD.unpack_from(descriptor)
        if not control & _DACL_PRESENT or not offset:
            return (Ace(EVERYONE, FULL_CONTROL),)
        return tuple(_entries(descriptor, offset))
    except struct.error as error:
        raise _undecodable(error) from None


def is_protected(descriptor: bytes) -> bool:
    """Return whether a descriptor refuses the entries that its parent passes on."""
    return bool(_HEAD.unpack_from(descriptor)[1] & PROTECTED)


def is_equivalent(first: bytes, second: bytes) -> bool:
    """Return whether two descriptors differ only in ways that decide nothing. Raises EINVAL."""
    try:
        return (meaning := _meaning(first)) is not None and meaning == _meaning(second)
    except struct.error as error:
        raise _undecodable(error) from None


def passed_on(entries: Iterable[Ace], *, to_directory: bool) -> list[Ace]:
    """Return the entries that a directory passes on to a child, with the flags they have there."""
    child = []
    for entry in entries:
        flags = entry.flags & TO_BOTH if to_directory and not entry.flags & ONE_LEVEL else 0
        applies = entry.flags & (TO_DIRECTORIES if to_directory else TO_FILES)
        if applies or flags:
            child.append(entry._replace(flags=flags if applies else flags | INHERIT_ONLY))
    return child


def encode(owner: str, group: str, entries: Sequence[Ace], control: int = 0) -> bytes:
    """Build a descriptor. If it would be too large, the last entries and their grants are lost."""
    first, second, body, count = _pack_sid(owner), _pack_sid(group), bytearray(), 0
    for entry in entries:
        sid, kind = _pack_sid(entry.sid), _ALLOW if entry.allows else _DENY
        if len(body) + _ENTRY.size + len(sid) > ENTRIES_BYTES_MAX:
            break
        body += _ENTRY.pack(kind, entry.flags, _ENTRY.size + len(sid), entry.rights) + sid
        count += 1
    offsets = _HEAD.size, _HEAD.size + len(first), 0, _HEAD.size + len(first) + len(second)
    head = _HEAD.pack(1, _SELF_RELATIVE | _DACL_PRESENT | control, *offsets)
    return head + first + second + _ACL.pack(2, _ACL.size + len(body), count) + body


def to_samba(descriptor: bytes) -> bytes:
    """Return a descriptor as the value of Samba's extended attribute."""
    return _SAMBA_1 + _moved(descriptor, len(_SAMBA_1))


def from_samba(value: bytes) -> bytes:
    """Return the descriptor in the attribute that Samba writes. Raises EINVAL."""
    if value.startswith(_SAMBA_3):
        try:
            return _moved(value[_SAMBA_3_BYTES:], -_SAMBA_3_BYTES)
        except struct.error:
            pass
    raise FsError(errno.EINVAL, "Samba wrote a security descriptor in an unknown format")


def _undecodable(error: struct.error) -> FsError:
    return FsError(errno.EINVAL, f"a security descriptor does not decode: {error}")


def _meaning(descriptor: bytes) -> tuple[object, ...] | None:
    """Return what a descriptor says, or None if it has more than plain grants and denials."""
    _, control, owner, group, sacl, dacl = _HEAD.unpack_from(descriptor)
    entries = entries_of(descriptor)
    if sacl or not (owner and group and dacl):
        return None
    if len(entries) != _ACL.unpack_from(descriptor, dacl)[2]:
        return None
    runs = [frozenset(run) for _, run in groupby(entries, key=lambda entry: entry.allows)]
    return _unpack_sid(descriptor, owner), _unpack_sid(descriptor, group), control & PROTECTED, runs


def _moved(descriptor: bytes, distance: int) -> bytes:
    revision, control, *offsets = _HEAD.unpack_from(descriptor)
    head = _HEAD.pack(revision, control, *(offset and offset + distance for offset in offsets))
    return head + descriptor[_HEAD.size :]


def _entries(descriptor: bytes, offset: int) -> Iterator[Ace]:
    count = _ACL.unpack_from(descriptor, offset)[2]
    offset += _ACL.size
    for _ in range(count):
        kind, flags, size, rights = _ENTRY.unpack_from(descriptor, offset)
        for generic, specific in _GENERIC.items():
            rights = rights & ~generic | specific if rights & generic else rights
        if kind in {_ALLOW, _DENY}:
            yield Ace(_unpack_sid(descriptor, offset + _ENTRY.size), rights, flags, kind == _ALLOW)
        elif kind in _OTHER_DENIALS:
            yield Ace("", rights, flags, allows=False)
        offset += size


def _pack_sid(sid: str) -> bytes:
    authority, *parts = map(int, sid.split("-")[2:])
    head = bytes((1, len(parts))) + authority.to_bytes(6, "big")
    return head + struct.pack(f"<{len(parts)}I", *parts)


def _unpack_sid(data: bytes, offset: int) -> str:
    count, authority = struct.unpack_from("xB6s", data, offset)
    parts = struct.unpack_from(f"<{count}I", data, offset + 8)
    return "-".join(map(str, ("S-1", int.from_bytes(authority, "big"), *parts)))
