"""The S3 access table: access keys, bucket settings, and users with their policies.

The root group stores the table, and gateways fetch it as a whole.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from cfs.core.api.oidc import Oidc
from cfs.core.api.s3_users import Group, Policy, User
from cfs.core.levels import S3_ORIGINS, S3_USERS, TEMPORARY_KEYS, VOLUMES, Since

READ, WRITE = "read", "write"
"""The permissions that an S3 access key can have on a bucket; write includes read."""


class Key(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An S3 access key; requests signed with its secret act as one file system user."""

    access: str
    """The public access key id."""
    secret: str
    user: str
    """The user's name in policies; file permissions depend only on the numeric ids."""
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}
    """The S3 access key's permission, read or write, on each bucket.

    If empty, only the user's file permissions apply.
    """
    created_ms: int = 0
    volume: Annotated[int, Since(VOLUMES)] = 0
    """The number of the only volume whose buckets the key can name."""
    s3_user: Annotated[bool, Since(S3_USERS)] = False
    """Whether `user` names the S3 user to which the key belongs, and not a local one."""
    policy: Annotated[str, Since(S3_USERS)] = ""
    """A policy that every request must pass too, as JSON without whitespace; empty for none."""
    enabled: Annotated[bool, Since(S3_USERS)] = True
    expires_ms: Annotated[int, Since(S3_USERS)] = 0
    """When the key stops working; 0 for never."""
    origin: Annotated[str, Since(S3_USERS)] = ""
    """The id of the MinIO deployment from which an import has taken the key, if any."""

    def belongs_to(self, user: User) -> bool:
        """Return whether this is one of an S3 user's keys."""
        same = (self.volume, self.user, self.uid) == (user.volume, user.name, user.uid)
        return self.s3_user and same


class Bucket(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The settings of an S3 bucket; stored only if they differ from the defaults."""

    name: str
    path: str = ""
    """The bucket's directory from the root of its volume; empty means `/NAME`."""
    public: bool = False
    """Whether anonymous clients may read the bucket's world-readable files."""
    volume: Annotated[int, Since(VOLUMES)] = 0
    """The number of the bucket's volume. Each volume has its own bucket names."""


class Seal(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The key that seals session tokens, or none; see `cfs.fs.root.access.seals`."""

    key: bytes = b""
    term: int = 0
    """The site term in which the key was made."""


class Access(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All that an S3 gateway needs to authenticate and authorize requests."""

    keys: tuple[Key, ...] = ()
    buckets: tuple[Bucket, ...] = ()
    private: bool = False
    """Whether new S3 buckets are private to their owner, with ACLs enabled.

    Older releases skip this field.
    """
    origins: Annotated[tuple[str, ...], Since(S3_ORIGINS)] = ()
    """The patterns of the origins from which browsers may use all buckets."""
    seal: Annotated[Seal, Since(TEMPORARY_KEYS)] = Seal()
    oidc: Annotated[Oidc, Since(TEMPORARY_KEYS)] = Oidc()
    """Only the other site gets the client secrets and the rules for console roles."""
    users: Annotated[tuple[User, ...], Since(S3_USERS)] = ()
    groups: Annotated[tuple[Group, ...], Since(S3_USERS)] = ()
    policies: Annotated[tuple[Policy, ...], Since(S3_USERS)] = ()
    unreviewed: Annotated[bool, Since(S3_USERS)] = False
    """Whether bucket policies allow nothing, until their review after a restore; not stored."""


class Entries(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The fields of `Access` that are stored together, and so change in one step."""

    keys: tuple[Key, ...] = ()
    buckets: tuple[Bucket, ...] = ()
    users: Annotated[tuple[User, ...], Since(S3_USERS)] = ()
    groups: Annotated[tuple[Group, ...], Since(S3_USERS)] = ()
    policies: Annotated[tuple[Policy, ...], Since(S3_USERS)] = ()

    @classmethod
    def of(cls, access: Access) -> Entries:
        """Return that part of a table."""
        return cls(**{name: getattr(access, name) for name in cls.__struct_fields__})
