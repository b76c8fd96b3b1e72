"""The owner, group, mode and ACL of a file that the gateway stores.

A file that replaces another gets the other's mode and ACL. It also keeps owner and group if the
user could have overwritten the old file in place, as `cp` does. A new file gets what its directory
passes on, even when it is stored in a hidden area. Parts and delete markers are private.
"""

from __future__ import annotations

import stat

from cfs.core.api.meta import Attr, MakeOrphan
from cfs.core.meta import access, acl, change
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.permissions import Permissions
from cfs.fs.gateway.s3.objects.tree import UMASK, Location

MODE = 0o666
PRIVATE = 0o600


def first_mode(location: Location, existing: Attr | None) -> int:
    """Return the mode to create a file with, before the umask: never wider than it will be."""
    return MODE if existing is None and location.route is not None else PRIVATE


def wanted(directory: Attr, location: Location, existing: Attr | None) -> Permissions:
    """Return the permissions of a file that is stored in `directory`, in place of `existing`."""
    owner, route = location.owner, location.route
    mode = stat.S_IFREG | (PRIVATE if route is None else MODE)
    op = MakeOrphan(parent=location.parent, mode=mode, uid=owner.uid, gid=owner.gid, umask=UMASK)
    fields = change.inherit(directory if route is None else route.guard, op)
    new = Permissions(fields["uid"], fields["gid"], fields["mode"] & 0o777, fields["acl"])
    if existing is None or route is None:
        return new
    new = new._replace(mode=existing.mode & 0o777, acl=existing.acl)
    if owner.caller is None or access.permits(existing, owner.caller, access.WRITE):
        return new._replace(uid=existing.uid, gid=existing.gid)
    keeps_group = owner.uid == existing.uid or access.in_group(owner.caller, existing.gid)
    return new._replace(gid=existing.gid) if keeps_group else new


async def settle(files: Files, attr: Attr, permissions: Permissions) -> None:
    """Set the owner and permissions of a new file that has no final name yet."""
    if (permissions.uid, permissions.gid) != (attr.uid, attr.gid):
        await files.setattr(attr.ino, uid=permissions.uid, gid=permissions.gid)
    if not permissions.acl:
        if attr.acl:
            await files.removexattr(attr.ino, acl.ACCESS)
        if permissions.mode != stat.S_IMODE(attr.mode):
            await files.setattr(attr.ino, mode=permissions.mode)
    for name, value in permissions.xattrs():
        await files.setxattr(attr.ino, name, value)
