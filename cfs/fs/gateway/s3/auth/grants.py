"""S3 ACLs as modes and POSIX ACLs, so that a mount enforces what S3 has granted.

    grant                    bucket's directory   object's file
    READ                     r-x                  r--
    WRITE                    -wx                  -w-
    FULL_CONTROL             rwx                  rw-
    AllUsers, Authenticated  the bits of group and others
    a user                   a named entry of the POSIX ACL

The owner always keeps full access. POSIX cannot say "without a key", READ_ACP or WRITE_ACP, so the
grants are also recorded, with the permissions that they produced:

    trusted.s3.acl    JSON: {"mode": nine bits, "acl": `Attr.acl`, "grants": [`Grant`, ...]}

The record counts only while the inode still has those permissions: `chmod` and `setfacl` override
it. Only root can set it on a mount.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

import msgspec

from cfs.core.api.meta import Attr, Caller
from cfs.core.formats import UNREADABLE
from cfs.core.meta import acl as posix
from cfs.core.meta.access import READ as R
from cfs.core.meta.access import SEARCH as X
from cfs.core.meta.access import WRITE as W
from cfs.fs.client import bucket_settings
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.permissions import Permissions

XATTR = bucket_settings.ACL
READ, WRITE, READ_ACP, WRITE_ACP, FULL = "READ", "WRITE", "READ_ACP", "WRITE_ACP", "FULL_CONTROL"
BITS = {READ: R, WRITE: W, READ_ACP: 0, WRITE_ACP: 0, FULL: R | W}
OWNER = "owner"
ALL_USERS = "http://acs.amazonaws.com/groups/global/AllUsers"
AUTHENTICATED = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers"
GROUPS = (ALL_USERS, AUTHENTICATED)
TRIES = 4
"""Maximum attempts to store an S3 ACL while concurrent requests overwrite it.

They may overwrite either of its two xattrs.
"""


class Grant(NamedTuple):
    """An S3 ACL grant: one permission for the owner, a predefined group, or a decimal uid."""

    grantee: str
    permission: str


Grants = tuple[Grant, ...]
PRIVATE: Grants = (Grant(OWNER, FULL),)


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    mode: int
    acl: bytes = b""
    grants: Grants


_DECODER = msgspec.json.Decoder(_Record)


def is_public(grants: Iterable[Grant]) -> bool:
    """Return whether any grant is for the AllUsers or AuthenticatedUsers group."""
    return any(grant.grantee in GROUPS for grant in grants)


def allows(grants: Iterable[Grant], uid: int | None, permission: str) -> bool:
    """Return whether S3 ACL grants give a user a permission; None is an anonymous caller."""
    names = {ALL_USERS} if uid is None else {*GROUPS, str(uid)}
    return any(
        grant.grantee in names and grant.permission in {permission, FULL} for grant in grants
    )


async def recorded(files: Files, attr: Attr) -> Grants | None:
    """Return the grants set through S3; None if there are none, or a mount has overridden them."""
    value = await files.find_xattr(attr.ino, XATTR)
    try:
        record = None if value is None else _DECODER.decode(value)
    except UNREADABLE:
        return None
    if record is None or (record.mode, record.acl) != (attr.mode & 0o777, attr.acl):
        return None
    return record.grants


async def effective(files: Files, attr: Attr) -> Grants:
    """Return an inode's stored S3 ACL, or else the closest match to its POSIX permissions."""
    grants = await recorded(files, attr)
    if grants is not None:
        return grants
    acl = posix.of_mode(attr.mode, attr.acl)
    entries = [(str(uid), bits & (acl.mask or 0)) for uid, bits in acl.users]
    return PRIVATE + tuple(
        Grant(grantee, permission)
        for grantee, bits in [(AUTHENTICATED, acl.other), *entries]
        for permission in (READ, WRITE)
        if bits & BITS[permission]
    )


async def apply(files: Files, attr: Attr, grants: Grants, caller: Caller | None) -> bool:
    """Replace an inode's permissions with an S3 ACL; not yet durable on return.

    Raises EPERM unless the caller is the owner.

    Returns False if other requests kept changing them meanwhile.
    """
    acl = _to_posix(grants, is_directory=stat.S_ISDIR(attr.mode))
    record = _record_of(acl, grants)
    for _ in range(TRIES):
        await files.setxattr(attr.ino, posix.ACCESS, posix.to_xattr(acl), caller=caller)
        await files.setxattr(attr.ino, XATTR, msgspec.json.encode(record))
        if await recorded(files, await files.getattr(attr.ino)) is not None:
            return True
    return False


def granting(permissions: Permissions, grants: Grants) -> Permissions:
    """Return a new file's permissions after they are replaced with an S3 ACL."""
    mode, acl, record = _of_file(grants)
    return Permissions(permissions.uid, permissions.gid, mode, acl, record)


@lru_cache(maxsize=16)
def _of_file(grants: Grants) -> tuple[int, bytes, bytes]:
    record = _record_of(_to_posix(grants, is_directory=False), grants)
    return record.mode, record.acl, msgspec.json.encode(record)


def _record_of(acl: posix.Acl, grants: Grants) -> _Record:
    return _Record(mode=acl.bits, acl=posix.encode_access(acl), grants=grants)


def _to_posix(grants: Grants, *, is_directory: bool) -> posix.Acl:
    def bits_of(*grantees: str) -> int:
        bits = 0
        for grant in grants:
            bits |= BITS[grant.permission] if grant.grantee in grantees else 0
        return bits | X if bits and is_directory else bits

    # POSIX stops at the first class that matches, so each class includes what everybody has.
    other = bits_of(*GROUPS)
    named = {grant.grantee for grant in grants if BITS[grant.permission]} - {OWNER, *GROUPS}
    users = tuple((uid, bits_of(str(uid)) | other) for uid in sorted(map(int, named)))
    return posix.Acl(
        owner=R | W | X if is_directory else R | W,
        group=other,
        other=other,
        users=users,
        mask=bits_of(*named, *GROUPS) if users else None,
    )
