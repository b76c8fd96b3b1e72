"""What the owner of a bucket has said about it by S3: attributes of its directory, in JSON.

    trusted.s3.NAME   a field of `Settings`

Each has its own, so that two that are set at the same moment both hold. Only root can set it on a
mount (`trusted.`), for it may let others in.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core.api.meta import Caller
from cfs.core.errors import Corrupt
from cfs.core.formats import UNREADABLE
from cfs.core.meta import access
from cfs.fs.client.files import Files
from cfs.fs.gateway.s3.objects.tree import Bucket
from cfs.fs.gateway.s3.protocol.errors import S3Error

PREFIX = b"trusted.s3."
XATTR_BYTES_MAX = 64 << 10
DAY_MS = 86_400_000


class CorsRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which pages of other sites may ask for what."""

    origins: tuple[str, ...]
    methods: tuple[str, ...]
    headers: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    max_age_s: int | None = None
    id: str = ""


class ExpiryRule(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Which objects go by themselves, and when."""

    id: str = ""
    enabled: bool = True
    prefix: str = ""
    tags: dict[str, str] = {}
    larger: int = 0
    """Objects of more bytes only."""
    not_empty: bool = False
    """Objects of more than 0 bytes only, which `larger` cannot say."""
    smaller: int = 0
    """Objects of fewer bytes only; 0: of any size."""
    days: int = 0
    """After their last change; 0: never by age."""
    date_ms: int = 0
    """All that is there from then on; 0: never by date."""
    markers: bool = False
    """The marker of a removal that has no older versions behind it."""
    versions_days: int = 0
    """Older versions, after they were replaced."""
    versions_kept: int = 0
    """The newest of them, however old."""
    uploads_days: int = 0
    """Uploads that nobody ends, after their begin."""
    old_form: bool = False
    """Sent with its prefix outside of a filter; given back so."""
    author: Caller | None = None
    """The user who set it, and as whom it is applied; None in what earlier releases wrote."""


class PolicyAuthor(msgspec.Struct, frozen=True, kw_only=True):
    """The user who set a policy; the digest keeps it from counting for another policy."""

    uid: int
    sha256: str


class PublicAccessBlock(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The four switches of S3's public access block."""

    configured: bool = False
    block_acls: bool = False
    ignore_acls: bool = False
    block_policy: bool = False
    restrict: bool = False


class LockConfiguration(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Object Lock is enabled; with a `mode`, new objects are retained for `days` or `years`."""

    mode: str = ""
    days: int = 0
    years: int = 0


class Settings(msgspec.Struct, kw_only=True):
    """All of it; what is empty was not said."""

    cors: list[CorsRule] = []
    expiry: list[ExpiryRule] = []
    policy: str = ""
    """As it was sent."""
    author: PolicyAuthor | None = None
    block: PublicAccessBlock = PublicAccessBlock()
    ownership: str = ""
    """Of new objects, as S3 names it."""
    region: str = ""
    lock: LockConfiguration | None = None
    tags: dict[str, str] = {}
    versioning: str = ""
    """`Enabled`, `Suspended`, or nothing: never asked for."""
    swept_ms: int = 0
    """When `expiry` was last looked after."""


_NOTHING = Settings()
_DECODERS = {
    field.name: msgspec.json.Decoder(field.type) for field in msgspec.structs.fields(Settings)
}


async def read_settings(files: Files, ino: int) -> Settings:
    """Give the settings of a bucket's directory.

    Raises Corrupt for one that cannot be read: passed over, a policy would deny nothing.
    """
    there = await files.listxattr(ino)
    settings = Settings()
    for name, decoder in _DECODERS.items():
        if PREFIX + name.encode() in there:
            value = await files.find_xattr(ino, PREFIX + name.encode())
            try:
                if value is not None:
                    setattr(settings, name, decoder.decode(value))
            except UNREADABLE as error:
                raise Corrupt(
                    f"the attribute {PREFIX.decode()}{name} of the bucket's directory cannot be "
                    f"read ({error}): as root on a mount, remove it with setfattr -x"
                ) from None
    return settings


async def show_settings(files: Files, bucket: Bucket) -> Settings:
    """Give the settings to a visitor who may read the bucket's directory. Raises AccessDenied."""
    attr, caller = await files.getattr(bucket.ino), bucket.visitor.caller
    if bucket.visitor.uid != attr.uid:
        access.check(attr, caller, access.READ)
    return await read_settings(files, bucket.ino)


def check_size(encoded: bytes) -> None:
    """Refuse a setting that no attribute holds. Raises EntityTooLarge."""
    if len(encoded) > XATTR_BYTES_MAX:
        raise S3Error("EntityTooLarge", "a setting of a bucket has 64 KiB at most")


async def write_setting(files: Files, bucket: Bucket, name: str, value: Any) -> None:
    """Set a field of the settings, as the bucket's owner. Raises AccessDenied, EntityTooLarge."""
    attr = await files.getattr(bucket.ino)
    visitor = bucket.visitor
    if visitor.caller is not None and visitor.uid != attr.uid:
        raise S3Error("AccessDenied", f"bucket {bucket.name} is another user's")
    if name == "expiry":
        author = visitor.caller or Caller()
        value = [msgspec.structs.replace(rule, author=author) for rule in value]
    encoded = msgspec.json.encode(value)
    check_size(encoded)
    if value != getattr(_NOTHING, name):
        await files.setxattr(bucket.ino, PREFIX + name.encode(), encoded)
    elif await files.find_xattr(bucket.ino, PREFIX + name.encode()) is not None:
        await files.removexattr(bucket.ino, PREFIX + name.encode())
    await files.sync_names()
