"""POSIX ACLs: the stored format, the xattr format, and inheritance.

An access ACL is stored beside the inode's mode and omits what the mode expresses: the mode's owner
and other bits are those entries, and its group bits are the *mask*. A chmod therefore updates the
mask automatically, and an ACL that is equivalent to a mode is not stored. A directory's default ACL
is stored in full.

    stored    u8 owner, u8 group, u8 other, u8 mask (8: none); then five bytes per entry: u8 (0
              user, 8 group) | permissions, u32 big-endian id. In an access ACL, owner, other and
              mask are 0. Empty bytes mean no ACL. The first byte's upper five bits are the version
              minus 1; records are checksummed, so an unknown version is not corruption
    xattr     the kernel's `posix_acl_xattr`: u32 version 2; u16 tag, u16 permissions and u32 id per
              entry, little endian, sorted by tag

The rules are those of acl(5) and of Linux (`fs/posix_acl.c`).
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Sequence
from struct import Struct
from struct import error as struct_error

import msgspec

from cfs.core.errors import FsError, Malformed
from cfs.core.formats import Format

ACCESS = b"system.posix_acl_access"
DEFAULT = b"system.posix_acl_default"
NAMES = frozenset({ACCESS, DEFAULT})
ENTRIES_MAX = 511
"""The most entries in an ACL, limited by the single page that Linux gives FUSE for it."""

_FORMAT = Format("an ACL", "access by users other than the owner fails (EOPNOTSUPP)")
_XATTR_VERSION = 2
"""The version of Linux's ACL xattr format."""
USER_OBJ, USER, GROUP_OBJ, GROUP, MASK, OTHER = 0x01, 0x02, 0x04, 0x08, 0x10, 0x20
_NO_ID = 0xFFFFFFFF
_NO_MASK = 8
_GROUP_BIT = 8
_XATTR_HEAD = Struct("<I")
_XATTR_ENTRY = Struct("<HHI")
_HEAD = Struct(">BBBB")
_ENTRY = Struct(">BI")


class Acl(msgspec.Struct, frozen=True, kw_only=True):
    """A complete ACL; `users` and `groups` hold `(id, permissions)` pairs."""

    owner: int
    group: int
    other: int
    mask: int | None = None
    users: tuple[tuple[int, int], ...] = ()
    groups: tuple[tuple[int, int], ...] = ()

    @property
    def extended(self) -> bool:
        """Whether the ACL expresses more than the mode bits can."""
        return self.mask is not None

    @property
    def bits(self) -> int:
        """The nine permission bits of the mode that corresponds to this ACL."""
        middle = self.group if self.mask is None else self.mask
        return self.owner << 6 | middle << 3 | self.other


# --- stored --------------------------------------------------------------------------------------


def decode(stored: bytes) -> Acl:
    """Decode a stored ACL. Raises Malformed, Newer."""
    if stored and stored[0] > 7:
        raise _FORMAT.later((stored[0] >> 3) + 1)
    try:
        owner, group, other, mask = _HEAD.unpack_from(stored)
        users: list[tuple[int, int]] = []
        groups: list[tuple[int, int]] = []
        for flags, number in _ENTRY.iter_unpack(stored[_HEAD.size :]):
            (groups if flags & _GROUP_BIT else users).append((number, flags & 7))
    except struct_error as error:
        raise Malformed(f"a stored access list does not decode: {error}") from error
    return Acl(
        owner=owner,
        group=group,
        other=other,
        mask=None if mask & _NO_MASK else mask,
        users=tuple(users),
        groups=tuple(groups),
    )


def of_mode(mode: int, stored: bytes) -> Acl:
    """Build an inode's access ACL from its mode and its stored entries."""
    owner, middle, other = mode >> 6 & 7, mode >> 3 & 7, mode & 7
    if not stored:
        return Acl(owner=owner, group=middle, other=other)
    kept = decode(stored)
    return Acl(
        owner=owner,
        group=kept.group,
        other=other,
        mask=middle,
        users=kept.users,
        groups=kept.groups,
    )


def encode_access(acl: Acl) -> bytes:
    """Encode the part of an access ACL that the mode does not express."""
    if not acl.extended:
        return b""
    return _HEAD.pack(0, acl.group, 0, 0) + _entries(acl)


def encode_default(acl: Acl) -> bytes:
    """Encode a default ACL in full."""
    mask = _NO_MASK if acl.mask is None else acl.mask
    return _HEAD.pack(acl.owner, acl.group, acl.other, mask) + _entries(acl)


def _entries(acl: Acl) -> bytes:
    users = [_ENTRY.pack(bits, number) for number, bits in acl.users]
    groups = [_ENTRY.pack(_GROUP_BIT | bits, number) for number, bits in acl.groups]
    return b"".join(users + groups)


# --- the kernel's xattr format


def from_xattr(value: bytes) -> Acl | None:
    """Decode an ACL from its extended attribute value; return None for an empty ACL.

    Raises EINVAL (no valid list), EOPNOTSUPP (another version), E2BIG.
    """
    if not value:
        return None
    if len(value) < _XATTR_HEAD.size or (len(value) - _XATTR_HEAD.size) % _XATTR_ENTRY.size:
        raise FsError(errno.EINVAL, f"an access list of {len(value)} bytes")
    if _XATTR_HEAD.unpack_from(value)[0] != _XATTR_VERSION:
        raise FsError(errno.EOPNOTSUPP, "an access list of another version than 2")
    count = (len(value) - _XATTR_HEAD.size) // _XATTR_ENTRY.size
    if count > ENTRIES_MAX:
        raise FsError(errno.E2BIG, f"an access list of {count} entries, at most {ENTRIES_MAX}")
    return from_rows(list(_XATTR_ENTRY.iter_unpack(value[_XATTR_HEAD.size :])))


def from_rows(rows: Sequence[tuple[int, int, int]]) -> Acl | None:
    """Build an ACL from (tag, permissions, id) rows in tag order; None if empty. Raises EINVAL."""
    if not rows:
        return None
    by_tag: dict[int, list[tuple[int, int]]] = {}
    last = 0
    for tag, bits, number in rows:
        if bits > 7 or tag < last:
            raise FsError(errno.EINVAL, "an access list's entries are out of order or range")
        last = tag
        by_tag.setdefault(tag, []).append((number, bits))
    users, groups = by_tag.pop(USER, []), by_tag.pop(GROUP, [])
    single = {tag: entries[0][1] for tag, entries in by_tag.items() if len(entries) == 1}
    needed = {USER_OBJ, GROUP_OBJ, OTHER} | ({MASK} if users or groups else set())
    if len(single) != len(by_tag) or not needed <= single.keys() <= needed | {MASK}:
        raise FsError(errno.EINVAL, "an access list lacks an entry, or has one twice")
    if any(number == _NO_ID for number, _ in users + groups):
        raise FsError(errno.EINVAL, "an access list names no user or group")
    return Acl(
        owner=single[USER_OBJ],
        group=single[GROUP_OBJ],
        other=single[OTHER],
        mask=single.get(MASK),
        users=tuple(users),
        groups=tuple(groups),
    )


def to_xattr(acl: Acl) -> bytes:
    """Encode an ACL as an extended attribute value."""
    entries = (_XATTR_ENTRY.pack(*row) for row in to_rows(acl))
    return _XATTR_HEAD.pack(_XATTR_VERSION) + b"".join(entries)


def to_rows(acl: Acl) -> list[tuple[int, int, int]]:
    """Return an ACL's entries as (tag, permissions, id), sorted by tag."""
    rows = [(USER_OBJ, acl.owner, _NO_ID)]
    rows += [(USER, bits, number) for number, bits in acl.users]
    rows.append((GROUP_OBJ, acl.group, _NO_ID))
    rows += [(GROUP, bits, number) for number, bits in acl.groups]
    if acl.mask is not None:
        rows.append((MASK, acl.mask, _NO_ID))
    rows.append((OTHER, acl.other, _NO_ID))
    return rows


def xattr_value(name: bytes, mode: int, access: bytes, default: bytes) -> bytes | None:
    """Return an inode's access or default ACL as an xattr value, or None if it has none."""
    if name == ACCESS:
        return to_xattr(of_mode(mode, access)) if access else None
    return to_xattr(decode(default)) if default else None


# --- inheriting ----------------------------------------------------------------------------------


def inherit(default: bytes, mode: int) -> tuple[int, bytes]:
    """Return the mode and stored ACL of a new inode in a directory with a default ACL.

    The requested mode restricts the ACL's permissions; the umask is ignored.
    """
    acl = decode(default)
    owner, other = acl.owner & mode >> 6 & 7, acl.other & mode
    group, mask = acl.group, acl.mask
    if mask is None:
        group &= mode >> 3
    else:
        mask &= mode >> 3
    child = Acl(
        owner=owner, group=group, other=other, mask=mask, users=acl.users, groups=acl.groups
    )
    return mode & ~0o777 | child.bits, encode_access(child)


def settable(kind: int, name: bytes, *, clears: bool) -> None:
    """Check that an access or default POSIX ACL may be set on this type of file.

    Raises EOPNOTSUPP for a symlink, and EACCES for a default ACL on a non-directory.
    """
    if kind == stat.S_IFLNK:
        raise FsError(errno.EOPNOTSUPP, "a symbolic link has no access list")
    if name == DEFAULT and kind != stat.S_IFDIR and not clears:
        raise FsError(errno.EACCES, "only a directory has a default access list")
