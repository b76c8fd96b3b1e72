"""The result of `authorization`: a bucket and the access that one request has to it."""

from __future__ import annotations

import errno
from dataclasses import dataclass

from cfs.core.api.meta import Attr, Caller
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects.settings import Settings
from cfs.fs.gateway.s3.objects.tree import Bucket

ENFORCED, PREFERRED, WRITER = "BucketOwnerEnforced", "BucketOwnerPreferred", "ObjectWriter"
OWNERSHIPS = (ENFORCED, PREFERRED, WRITER)
ABSENT = -1


@dataclass(frozen=True, slots=True, kw_only=True)
class Admitted(Bucket):
    """A bucket together with the credentials and limits authorized for one request.

    `principal` is the caller, or the sponsor whose grant or policy lends the caller access.
    """

    attr: Attr
    """The attributes of the bucket's directory."""
    settings: Settings
    private: bool
    """S3 has set the bucket's ACL, so new objects are private."""
    legacy: bool
    """Neither the cluster nor the bucket has enabled ACLs, so they change nothing."""
    by_policy: bool = False
    """The request borrows the credentials of the bucket policy's author."""
    guest: Caller | None = None
    """A listing with borrowed credentials shows only directories that this caller may read."""
    only: int = 0
    """The one inode that the request was authorized for, or `ABSENT`; 0: any."""

    @property
    def has_acls(self) -> bool:
        """Whether S3 ACLs are enabled for the bucket."""
        return not self.legacy and self.settings.ownership != ENFORCED

    def confirm(self, attr: Attr) -> None:
        """Raise ENOENT, which restarts the request, if the object is not the authorized one."""
        if self.only not in {0, attr.ino}:
            raise FsError(errno.ENOENT, "the object was replaced during the request")
