"""The owner and the permissions of an S3 object that a request stores.

The decision is made, and a forbidden ACL refused, before the body is read. It is applied to the new
file before that has its final name, and made again then if the bucket's settings have changed.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial

from cfs.core.api.meta import Attr
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth import canned, grants
from cfs.fs.gateway.s3.auth.admitted import ENFORCED, PREFERRED, Admitted
from cfs.fs.gateway.s3.auth.authorization import limited_key
from cfs.fs.gateway.s3.auth.grants import FULL, OWNER, PRIVATE, Grant, Grants
from cfs.fs.gateway.s3.objects import locks
from cfs.fs.gateway.s3.objects.permissions import Permissions
from cfs.fs.gateway.s3.objects.tree import Destination, Location
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request


def check_grants(request: S3Request, bucket: Admitted, wanted: Grants, before: Grants = ()) -> None:
    """Refuse grants that the bucket or the access key does not permit. Raises S3Error."""
    owners = {OWNER, str(bucket.attr.uid)}
    shared = {grant for grant in wanted if grant.grantee not in owners}
    if shared and not bucket.has_acls:
        raise canned.not_supported()
    if bucket.settings.block.block_acls and grants.is_public(shared):
        raise S3Error(
            "AccessDenied", f"the public access block of bucket {bucket.name} forbids public ACLs"
        )
    if request.user is not None and request.user.grants and not shared <= set(before):
        raise limited_key(request.user, "grant access to others")


@dataclass(frozen=True, slots=True)
class NewObject:
    """The owner and ACL that an S3 request specifies for a new object."""

    files: Files
    bucket: Admitted
    uid: int
    gid: int
    wanted: Grants | None
    """The requested ACL, or None if the S3 request has none."""
    redo: Callable[[Admitted], NewObject] | None = None
    """Callback that makes the same request's decision for other settings. Raises S3Error."""

    @classmethod
    def of(
        cls, files: Files, request: S3Request, bucket: Admitted, headers: Mapping[str, str]
    ) -> NewObject:
        """Determine a new object's owner and ACL from request headers. Raises S3Error."""
        if not bucket.has_acls and canned.shares(headers):
            raise canned.not_supported()
        ownership = bucket.settings.ownership
        offered = ownership == PREFERRED and headers.get(canned.HEADER) == canned.FOR_BUCKET_OWNER
        is_for_owner = ownership == ENFORCED or offered or bucket.delegated
        owner = bucket.attr if is_for_owner else request.user or bucket.principal
        wanted = canned.from_headers(headers, request.access, owner.uid, bucket.attr.uid)
        check_grants(request, bucket, wanted or ())
        redo = partial(cls.of, files, request, headers=headers)
        return cls(files, bucket, owner.uid, owner.gid, None if bucket.legacy else wanted, redo)

    def at(self, destination: Destination) -> Destination:
        """Arrange for a new S3 object to get its owner and permissions when it is stored."""
        return destination._replace(permit=self.permit)

    async def permit(
        self, new: Permissions, location: Location, replaced: Attr | None
    ) -> Permissions:
        """Return the permissions of the new file. Raises S3Error."""
        bucket, now = self.bucket, location.settings or self.bucket.settings
        then = bucket.settings
        if self.redo is not None and (now.ownership, now.block) != (then.ownership, then.block):
            bucket = replace(bucket, settings=now, legacy=bucket.legacy and not now.ownership)
            return await self.redo(bucket).permit(new, location, replaced)
        wanted = self.wanted if self.wanted is not None else await self._default(new, replaced)
        keeps_owner = replaced is not None and wanted is None
        if new.uid != self.uid and (not keeps_owner or bucket.settings.ownership == ENFORCED):
            gid = self.gid if new.gid == bucket.principal.gid else new.gid  # else it is inherited
            new = new._replace(uid=self.uid, gid=gid)
        if wanted is None:
            return new
        # Unless the owner chose otherwise, the bucket's owner keeps access to what others store.
        unasked = self.wanted is None or bucket.by_policy
        if unasked and not bucket.settings.ownership and self.uid != bucket.attr.uid:
            wanted = tuple(dict.fromkeys((*wanted, Grant(str(bucket.attr.uid), FULL))))
        return grants.granting(new, wanted)

    async def _default(self, new: Permissions, replaced: Attr | None) -> Grants | None:
        """Return the ACL of an S3 object whose request names none; None leaves it to POSIX."""
        if self.bucket.legacy:
            return None
        if replaced is not None:
            return None if await grants.recorded(self.files, replaced) is None else PRIVATE
        inherits = new.acl or self.bucket.attr.default_acl
        return PRIVATE if self.bucket.private and not inherits else None


def deferred(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the headers that a multipart upload keeps until it is completed."""
    return {n: v for n, v in headers.items() if canned.asks_for_acl([n]) or n in locks.HEADERS}
