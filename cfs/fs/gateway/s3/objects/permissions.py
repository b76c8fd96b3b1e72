"""The owner and permissions that are decided for an object's file before it gets its name."""

from __future__ import annotations

from typing import NamedTuple

from cfs.core.meta import acl as posix
from cfs.fs.client import bucket_settings


class Permissions(NamedTuple):
    """The owner, group, mode and ACLs of a new file."""

    uid: int
    gid: int
    mode: int
    """The nine permission bits."""
    acl: bytes = b""
    """The POSIX ACL, as an inode stores it."""
    grants: bytes = b""
    """The record of its S3 ACL; see `cfs.fs.gateway.s3.auth.grants`."""

    def xattrs(self) -> list[tuple[bytes, bytes]]:
        """Return the extended attributes that hold the ACLs."""
        values = {
            posix.ACCESS: posix.xattr_value(posix.ACCESS, self.mode, self.acl, b""),
            bucket_settings.ACL: self.grants,
        }
        return [(name, value) for name, value in values.items() if value]
