"""The owner, group, mode and ACL of a file that the gateway stores.

A file that replaces another gets the other's mode and ACL. It also keeps owner and group if the
user could have overwritten the old file in place, as `cp` does. A new file gets what its directory
passes on, even when it is stored in a hidden area. Parts and delete markers are private.
"""

from __future__ import annotations

import stat

from msgspec.structs import replace

from cfs.core.api.meta import Attr, MakeOrphan
from cfs.core.meta import access, acl, change
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.xattr_names import acl_xattr
from cfs.fs.gateway.s3.objects.tree import UMASK, Location

MODE = 0o666
PRIVATE = 0o600


def first_mode(location: Location, existing: Attr | None) -> int:
    """Return the mode to create a file with, before the umask: never wider than it will be."""
    return MODE if existing is None and location.route is not None else PRIVATE


async def settle(files: Files, attr: Attr, location: Location, existing: Attr | None) -> None:
    """Set the owner and permissions of a new S3 object's file, which replaces any existing one."""
    wanted = _wanted(attr, location, existing)
    if (wanted.uid, wanted.gid) != (attr.uid, attr.gid):
        await files.setattr(attr.ino, uid=wanted.uid, gid=wanted.gid)
    if wanted.acl and (wanted.acl, wanted.mode) != (attr.acl, attr.mode):
        await files.setxattr(attr.ino, acl.ACCESS, acl_xattr(wanted, acl.ACCESS))
        return
    if attr.acl and not wanted.acl:
        await files.removexattr(attr.ino, acl.ACCESS)
    if wanted.mode != attr.mode:
        await files.setattr(attr.ino, mode=stat.S_IMODE(wanted.mode))


def _wanted(attr: Attr, location: Location, existing: Attr | None) -> Attr:
    if location.route is None:
        return attr
    owner = location.owner
    op = MakeOrphan(
        parent=location.parent, mode=stat.S_IFREG | MODE, uid=owner.uid, gid=owner.gid, umask=UMASK
    )
    new = replace(attr, **change.inherit(location.route.guard, op))
    if existing is None:
        return new
    new = replace(new, mode=stat.S_IFREG | existing.mode & 0o777, acl=existing.acl)
    if owner.caller is None or access.permits(existing, owner.caller, access.WRITE):
        return replace(new, uid=existing.uid, gid=existing.gid)
    keeps_group = owner.uid == existing.uid or access.in_group(owner.caller, existing.gid)
    return replace(new, gid=existing.gid) if keeps_group else new
