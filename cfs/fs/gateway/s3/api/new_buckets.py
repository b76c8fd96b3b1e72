"""The options of `CreateBucket`: ACL, object ownership, Object Lock, region and tags."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from cfs.core.api.s3 import Key
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.auth import canned, grants
from cfs.fs.gateway.s3.auth.admitted import ENFORCED, OWNERSHIPS
from cfs.fs.gateway.s3.auth.authorization import limited_key
from cfs.fs.gateway.s3.auth.grants import OWNER, PRIVATE, READ, READ_ACP, Grants
from cfs.fs.gateway.s3.objects import locks
from cfs.fs.gateway.s3.objects.settings import (
    ENABLED,
    LockConfiguration,
    change_setting,
    read_settings,
)
from cfs.fs.gateway.s3.objects.tree import Bucket, busy
from cfs.fs.gateway.s3.protocol.documents import parse
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.request import S3Request
from cfs.fs.gateway.s3.protocol.tagging import BUCKET_TAGS_MAX, tags_in

DEFAULT_REGION = "us-east-1"
_REGION = re.compile(r"[A-Za-z0-9._:-]{0,64}")
_ACTIONS = {
    "ownership": "PutBucketOwnershipControls",
    "versioning": "PutBucketVersioning",
    "lock": "PutBucketObjectLockConfiguration",
    "tags": "PutBucketTagging",
}


class NewBucket(NamedTuple):
    """The parsed options of a `CreateBucket` request."""

    acl: Grants | None
    """The new bucket's ACL; None leaves the permissions to the umask."""
    explicit: bool
    """Whether the request specifies the bucket's ACL; otherwise the cluster's default applies."""
    settings: dict[str, Any]
    """The requested settings, in the order in which they are written."""
    defaults: dict[str, Any]
    """The settings that a new bucket gets without a request, and an existing one may lack."""

    @classmethod
    def of(cls, files: Files, request: S3Request, user: Key, body: bytes) -> NewBucket:
        """Parse the options of a `CreateBucket` request. Raises S3Error."""
        ownership = request.headers.get("x-amz-object-ownership", "")
        private = request.access.private or user.s3_user  # policies open only such a bucket
        legacy = not (private or ownership)
        if legacy and canned.shares(request.headers):
            raise canned.not_supported()
        acl = (
            None
            if legacy
            else canned.from_headers(request.headers, request.access, user.uid, user.uid)
        )
        # As in Amazon S3 and MinIO, no upload is published by an ACL unless that was asked for.
        defaults = {"ownership": ENFORCED} if user.s3_user and not ownership else {}
        if ownership or defaults:
            check_ownership(ownership or ENFORCED, acl or ())
        if user.s3_user:
            check_lent_grants(acl or ())
        if user.grants and _shares(acl or ()):
            raise limited_key(user, "grant access to others")
        settings = {"ownership": ownership, **(_configuration(body) if body else {})}
        if request.headers.get("x-amz-bucket-object-lock-enabled", "").lower() == "true":
            locks.check_available(files)
            settings |= {"versioning": ENABLED, "lock": LockConfiguration()}
        default = PRIVATE if private else None
        settings = {name: value for name, value in settings.items() if value}
        return cls(acl or default, acl is not None, settings, defaults)

    @property
    def mode(self) -> int:
        """The initial mode of the bucket's directory, which never exposes a private bucket."""
        return 0o777 if self.acl is None else 0o700

    @property
    def actions(self) -> set[str]:
        """The actions that the policies of an identity must allow besides `CreateBucket`."""
        implied = {action for name, action in _ACTIONS.items() if name in self.settings}
        return implied | ({"PutBucketAcl"} if _shares(self.acl or ()) else set())

    async def apply(self, files: Files, bucket: Bucket) -> None:
        """Apply the options to a newly created bucket; durable on return."""
        for name, value in (self.defaults | self.settings).items():
            await change_setting(files, bucket, name, value)
        if self.acl is not None:
            attr = await files.getattr(bucket.ino)
            if not await grants.apply(files, attr, self.acl, bucket.principal.caller):
                raise busy()
            await files.sync_names()

    async def compare(self, files: Files, bucket: Bucket) -> None:
        """Refuse `CreateBucket` if the bucket exists but lacks a requested option.

        Raises S3Error.
        """
        settings = await read_settings(files, bucket.ino)
        # The request cannot name a default retention, and any region is as good as another.
        has = {"lock": settings.lock and LockConfiguration(), "region": self.settings.get("region")}
        differing = [
            name
            for name, value in self.settings.items()
            if has.get(name, getattr(settings, name)) != value
        ]
        if self.explicit:
            acl = await grants.effective(files, await files.getattr(bucket.ino))
            differing += ["ACL"] if set(acl) != set(self.acl or ()) else []
        if differing:
            raise S3Error(
                "BucketAlreadyOwnedByYou",
                f"bucket {bucket.name} exists and differs in: {', '.join(differing)}; change that "
                "with the matching Put operation",
                BucketName=bucket.name,
            )


def check_ownership(ownership: str, acl: Grants) -> None:
    """Refuse an unknown object ownership, or one that contradicts the bucket's ACL."""
    if ownership not in OWNERSHIPS:
        raise S3Error("InvalidArgument", f"object ownership is one of {', '.join(OWNERSHIPS)}")
    if ownership == ENFORCED and _shares(acl):
        raise S3Error(
            "InvalidBucketAclWithObjectOwnership",
            f"{ENFORCED} disables ACLs; make the bucket's ACL private first",
        )


def check_lent_grants(acl: Grants) -> None:
    """Refuse an ACL from an S3 user that lets a grantee write to a bucket's directory.

    On a mount, the grantee could move another's closed file into it, and the S3 user would then
    read that with the credentials of the bucket's owner.
    """
    if any(one.grantee != OWNER and one.permission not in {READ, READ_ACP} for one in acl):
        raise S3Error(
            "AccessDenied",
            "an S3 user can only grant READ and READ_ACP on a bucket; use a bucket policy",
        )


def _shares(acl: Grants) -> bool:
    return any(grant.grantee != OWNER for grant in acl)


def _configuration(body: bytes) -> dict[str, Any]:
    document = parse(body, "CreateBucketConfiguration")
    region = document.get("LocationConstraint", "").strip()
    if not _REGION.fullmatch(region):
        raise S3Error("InvalidLocationConstraint", "a region has up to 64 letters, digits and -")
    tags = [tags_in(element, BUCKET_TAGS_MAX) for element in document.all("Tags")]
    return {"region": "" if region == DEFAULT_REGION else region, "tags": tags[0] if tags else {}}
