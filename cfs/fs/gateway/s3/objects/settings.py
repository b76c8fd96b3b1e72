"""S3 bucket settings, stored as JSON in extended attributes of the bucket's directory.

    trusted.s3.NAME   a field of `BucketConfiguration`

Each setting has its own attribute, so concurrent changes to different settings both persist. A
setting can grant access, so only root can set it on a mount (`trusted.`). Clones, restores and
failback follow the rules of `cfs.fs.client.bucket_settings`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from cfs.core.api.meta import Caller
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE
from cfs.core.meta import access
from cfs.fs.client.bucket_settings import PREFIX
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.exclusion import locked
from cfs.fs.gateway.s3.objects.routes import Bucket
from cfs.fs.gateway.s3.protocol.errors import S3Error

XATTR_BYTES_MAX = 64 << 10
DAY_MS = 86_400_000
ENABLED, SUSPENDED = "Enabled", "Suspended"


class CorsRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bucket's CORS rule: the allowed origins, methods and headers."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    max_age_s: int | None = None
    id: str = ""


class ExpiryRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bucket's lifecycle rule: which objects expire, and when."""

    id: str = ""
    enabled: bool = True
    prefix: str = ""
    tags: dict[str, str] = {}
    larger: int = 0
    """Match only objects larger than this many bytes."""
    not_empty: bool = False
    """Whether an S3 lifecycle rule matches only objects larger than zero bytes.

    `larger` cannot express this.
    """
    smaller: int = 0
    """Match only objects smaller than this many bytes; 0 means no limit."""
    days: int = 0
    """Expire objects this many days after their last change; 0 disables this."""
    date_ms: int = 0
    """Expire all matching objects from this date; 0 disables this."""
    markers: bool = False
    """Remove delete markers that have no noncurrent versions left."""
    versions_days: int = 0
    """Expire versions this many days after they become noncurrent."""
    versions_kept: int = 0
    """Number of newest noncurrent versions to keep regardless of age."""
    uploads_days: int = 0
    """Abort incomplete multipart uploads this many days after they start."""
    old_form: bool = False
    """The lifecycle rule was sent with its Prefix outside a Filter, and is returned that way."""
    author: Caller | None = None
    """The credentials of an S3 lifecycle rule's author, used to apply it.

    None from earlier releases.
    """


class PolicyAuthor(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The user who set a bucket policy, with a digest that ties the record to that policy."""

    uid: int
    sha256: str
    for_owner: bool = False
    """Whether an S3 user has acted for the bucket's owner, who then needs no key (level 13)."""
    anonymous_only: bool = False
    """Whether the policy applies only to anonymous requests, as it did in MinIO (level 13)."""


class PublicAccessBlock(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The four switches of S3's public access block."""

    configured: bool = False
    block_acls: bool = False
    ignore_acls: bool = False
    block_policy: bool = False
    restrict: bool = False


class LockConfiguration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bucket's Object Lock configuration, with an optional default retention for new objects.

    With a `mode`, they are retained for `days` or `years`.
    """

    mode: str = ""
    days: int = 0
    years: int = 0


class BucketConfiguration(msgspec.Struct, kw_only=True):
    """All S3 settings of a bucket. Empty fields are not configured."""

    cors: list[CorsRule] = []
    expiry: list[ExpiryRule] = []
    policy: str = ""
    """The bucket policy's JSON text, as the client sent it."""
    author: PolicyAuthor | None = None
    block: PublicAccessBlock = PublicAccessBlock()
    ownership: str = ""
    """The S3 object ownership setting, such as `BucketOwnerEnforced`."""
    region: str = ""
    lock: LockConfiguration | None = None
    tags: dict[str, str] = {}
    versioning: str = ""
    """The versioning status: `Enabled`, `Suspended`, or empty if never configured."""
    swept_ms: int = 0
    """When the S3 bucket's lifecycle rules were last applied, in Unix milliseconds."""


_DEFAULTS = BucketConfiguration()
_DECODERS = {
    PREFIX + field.name.encode(): (field.name, msgspec.json.Decoder(field.type))
    for field in msgspec.structs.fields(BucketConfiguration)
}


async def read_settings(files: Files, ino: int) -> BucketConfiguration:
    """Read the S3 settings from a bucket's directory.

    Raises Corrupt for an undecodable setting, because an ignored policy would deny nothing.
    """
    attributes = await files.listxattr(ino)
    settings = BucketConfiguration()
    for attribute, (name, decoder) in _DECODERS.items():
        if attribute in attributes:
            value = await files.find_xattr(ino, attribute)
            try:
                if value is not None:
                    setattr(settings, name, decoder.decode(value))
            except UNREADABLE as error:
                raise Corrupt(
                    f"the attribute {PREFIX.decode()}{name} of the bucket's directory cannot be "
                    f"read ({error}): as root on a mount, remove it with setfattr -x"
                ) from None
    return settings


async def show_settings(files: Files, bucket: Bucket) -> BucketConfiguration:
    """Return a bucket's settings if the requester may read it. Raises AccessDenied."""
    attr, caller = await files.getattr(bucket.ino), bucket.principal.caller
    if bucket.principal.uid != attr.uid:
        access.check(attr, caller, access.READ)
    return await read_settings(files, bucket.ino)


def check_size(encoded: bytes) -> None:
    """Refuse a bucket setting too large for an extended attribute. Raises EntityTooLarge."""
    if len(encoded) > XATTR_BYTES_MAX:
        raise S3Error("EntityTooLarge", "the bucket setting exceeds the limit of 64 KiB")


async def check_owner(files: Files, bucket: Bucket) -> None:
    """Raise AccessDenied unless the requester may change a bucket's settings."""
    attr, principal = await files.getattr(bucket.ino), bucket.principal
    if principal.caller is not None and principal.uid != attr.uid:
        raise S3Error("AccessDenied", f"bucket {bucket.name} belongs to another user")


async def change_setting(files: Files, bucket: Bucket, name: str, value: Any) -> None:
    """Like `write_setting`, but Object Lock needs versioning. Raises InvalidBucketState."""
    if name not in {"lock", "versioning"}:
        await write_setting(files, bucket, name, value)
        return
    await check_owner(files, bucket)
    async with locked(files, bucket.ino):
        settings = await read_settings(files, bucket.ino)
        if name == "lock" and settings.versioning != ENABLED:
            raise S3Error("InvalidBucketState", f"enable versioning on bucket {bucket.name} first")
        if name == "versioning" and value != ENABLED and settings.lock is not None:
            raise S3Error("InvalidBucketState", "a bucket with Object Lock must keep versioning")
        await write_setting(files, bucket, name, value)


async def write_settings(files: Files, bucket: Bucket, values: Mapping[str, Any]) -> None:
    """Set several settings in order; another such call cannot mix its values with these.

    A policy and its `author` must be set this way, because the record names one policy.
    """
    await check_owner(files, bucket)
    async with locked(files, bucket.ino):
        for name, value in values.items():
            await write_setting(files, bucket, name, value)


async def write_setting(files: Files, bucket: Bucket, name: str, value: Any) -> None:
    """Set one S3 bucket setting, as the bucket's owner. Raises AccessDenied, EntityTooLarge."""
    await check_owner(files, bucket)
    if name == "expiry":
        author = bucket.principal.caller or Caller()
        value = [msgspec.structs.replace(rule, author=author) for rule in value]
    encoded = msgspec.json.encode(value)
    check_size(encoded)
    if value != getattr(_DEFAULTS, name):
        await files.setxattr(bucket.ino, PREFIX + name.encode(), encoded)
    elif await files.find_xattr(bucket.ino, PREFIX + name.encode()) is not None:
        await files.removexattr(bucket.ino, PREFIX + name.encode())
    await files.sync_names()
