"""The result of authorizing an S3 request: its bucket and the access granted to it."""

from __future__ import annotations

import errno
from dataclasses import dataclass
from operator import attrgetter

from cfs.core.api.meta import Attr
from cfs.core.api.s3_users import User
from cfs.core.errors import FsError
from cfs.fs.gateway.s3.objects.settings import BucketConfiguration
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
    settings: BucketConfiguration
    private: bool
    """Whether the bucket's ACL was set through S3, which makes new objects private."""
    legacy: bool
    """Whether S3 ACLs have no effect, since neither the cluster nor the bucket enabled them."""
    is_managed: bool = False
    """Whether it has ownership controls, or an ACL that no `chmod` has replaced; for S3 users."""
    by_policy: bool = False
    """Whether the request runs with the credentials of the bucket policy's author."""
    delegated: bool = False
    """Whether the policies of an S3 user let the request act for the bucket's owner."""
    undecided: bool = False
    """Whether nothing is known to allow the request, which is left to the file system's checks."""
    only: int = 0
    """The only inode that an S3 request is authorized for; 0 allows any.

    The value may also be `ABSENT`.
    """

    @property
    def is_owner_enforced(self) -> bool:
        """Whether the bucket's owner owns what other users store in it."""
        return self.settings.ownership == ENFORCED

    def is_open_to(self, user: User) -> bool:
        """Return whether an S3 user's policies can lend the credentials of the bucket's owner.

        They cannot in a directory whose access is not set through S3, such as `/home`.
        """
        return self.is_managed and user.owner in {None, self.attr.uid}

    def is_closed_to(self, user: User) -> bool:
        """Return whether an S3 user's policies allow nothing here, because of its `owner`."""
        return user.owner is not None and self.attr.uid != user.uid and not self.is_open_to(user)

    @property
    def has_acls(self) -> bool:
        """Whether S3 ACLs are enabled for the bucket."""
        return not self.legacy and self.settings.ownership != ENFORCED

    def acts_like(self, other: Admitted) -> bool:
        """Return whether two admissions store an object with the same credentials and owner."""
        fields = attrgetter("principal", "guest", "delegated", "by_policy", "private", "attr.uid")
        return fields(self) == fields(other)

    def confirm(self, attr: Attr) -> None:
        """Raise ENOENT, which restarts the request, if the S3 object is not the authorized one."""
        if self.only not in {0, attr.ino}:
            raise FsError(errno.ENOENT, "the object was replaced during the request")
