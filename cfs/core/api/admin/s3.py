"""Administrative commands for S3 access keys and buckets."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.admin.s3_users import S3Change
from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.levels import S3_KEY_IMPORT, S3_ORIGINS, S3_USERS, TEMPORARY_KEYS


class S3Secret(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 access key id and its secret."""

    access: str
    secret: str


class S3KeyCreate(Request[S3Secret], frozen=True, kw_only=True):
    """Create an S3 access key with the fields of `s3.Key`. Raises Refused if there are too many."""

    RULES = Rules("s3_key_create", primary_only=True)

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}
    volume: str = ""
    """The name of the key's volume; empty for the default one."""
    s3_user: bool = False
    """Whether `user` is an S3 user. The ids are then those of its row in `S3UserList`."""
    policy: str = ""
    valid_s: int = 0
    """The key's lifetime; 0 for no end."""


class S3KeyImport(Request[Done], frozen=True, kw_only=True):
    """Add an S3 access key with a given id and secret; repeating it changes nothing.

    Raises Malformed, or Refused if another key has the id or there are too many.
    """

    RULES = Rules(
        "s3_key_import", level=S3_KEY_IMPORT, feature="importing a key", primary_only=True
    )

    access: str
    secret: str
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}
    volume: str = ""
    s3_user: bool = False
    policy: str = ""


class S3KeySet(Request[S3Change], frozen=True, kw_only=True):
    """Change the limits of an S3 access key; omitted values are unchanged. Raises NotFound."""

    RULES = Rules("s3_key_set", level=S3_USERS, feature="cfs s3 key set", primary_only=True)

    access: str
    enabled: bool | None = None
    policy: str | None = None
    """Empty to remove the key's policy."""
    valid_s: int | None = None
    """The key's lifetime from now on; 0 for no end."""


class S3KeyRemove(Request[Done], frozen=True, kw_only=True):
    """Remove an S3 access key. Raises NotFound."""

    RULES = Rules("s3_key_remove", primary_only=True)

    access: str


class S3SessionsRevoke(Request[Done], frozen=True, kw_only=True):
    """End all temporary S3 keys, and all console sessions that began at an OIDC provider."""

    RULES = Rules(
        "s3_sessions_revoke", level=TEMPORARY_KEYS, feature="a temporary key", primary_only=True
    )


class S3KeyRow(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 access key in a listing: the fields of `s3.Key`, with an empty secret."""

    access: str
    secret: str
    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    grants: dict[str, str]
    created_ms: int
    volume: str = DEFAULT_NAME
    s3_user: bool = False
    policy: str = ""
    enabled: bool = True
    expires_ms: int = 0


class S3Keys(msgspec.Struct, frozen=True, kw_only=True):
    """All S3 access keys."""

    keys: tuple[S3KeyRow, ...]


class S3KeyList(Request[S3Keys], frozen=True, kw_only=True):
    """List the S3 access keys."""

    RULES = Rules("s3_key_list", audited=False)


class S3BucketSet(Request[Done], frozen=True, kw_only=True):
    """Change a bucket's settings; omitted values are unchanged.

    Raises Refused if too many buckets have settings.
    """

    RULES = Rules("s3_bucket_set", primary_only=True)

    name: str
    path: str | None = None
    """The bucket's directory, from the root of its volume."""
    public: bool | None = None
    volume: str = ""


class S3BucketRemove(Request[Done], frozen=True, kw_only=True):
    """Forget a bucket's settings; its directory stays. Raises NotFound."""

    RULES = Rules("s3_bucket_remove", primary_only=True)

    name: str
    volume: str = ""


class S3BucketRow(msgspec.Struct, frozen=True, kw_only=True):
    """An S3 bucket's settings in a listing, with the fields of `s3.Bucket`."""

    name: str
    path: str
    public: bool
    volume: str = DEFAULT_NAME


class S3Buckets(msgspec.Struct, frozen=True, kw_only=True):
    """The S3 buckets that have settings."""

    buckets: tuple[S3BucketRow, ...]


class S3BucketList(Request[S3Buckets], frozen=True, kw_only=True):
    """List the S3 buckets that have settings."""

    RULES = Rules("s3_bucket_list", role="operator", audited=False)


class S3Origins(msgspec.Struct, frozen=True, kw_only=True):
    """The origins from which browsers may use all buckets."""

    origins: tuple[str, ...]


class S3OriginsShow(Request[S3Origins], frozen=True, kw_only=True):
    """Show the origins from which browsers may use all buckets."""

    RULES = Rules("s3_origins_show", audited=False)


class S3OriginsSet(Request[S3Origins], frozen=True, kw_only=True):
    """Replace the origins from which browsers may use all buckets. Raises Malformed."""

    RULES = Rules("s3_origins_set", level=S3_ORIGINS, feature="cfs s3 origins", primary_only=True)

    origins: tuple[str, ...]


class S3Defaults(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's defaults for new S3 buckets."""

    private: bool


class S3DefaultsShow(Request[S3Defaults], frozen=True, kw_only=True):
    """Show the defaults for new S3 buckets."""

    RULES = Rules("s3_defaults_show", audited=False)


class S3DefaultsSet(Request[S3Defaults], frozen=True, kw_only=True):
    """Choose whether new S3 buckets are private to their owner."""

    RULES = Rules("s3_defaults_set", primary_only=True)

    private: bool
