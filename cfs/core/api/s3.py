"""Who may use the file system through S3: access keys, and buckets that are more than a directory.

One table, kept by the root group and given to gateways whole.
"""

from __future__ import annotations

import msgspec

READ, WRITE = "read", "write"
"""What a key is granted on a bucket; writing includes reading."""


class Key(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An access key: whoever signs with its secret acts as a user of the file system."""

    access: str
    """Its public half, by which requests name it."""
    secret: str
    user: str
    """For people; the numbers count."""
    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    grants: dict[str, str] = {}
    """Bucket to READ or WRITE. Empty: every bucket, as far as the user may."""
    created_ms: int = 0


class Bucket(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A bucket that needs to be known by more than its name."""

    name: str
    path: str = ""
    """The directory, from the root of the file system; empty: the one of that name in the root."""
    public: bool = False
    """Anybody may read what the directory lets everybody read."""


class Access(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The table."""

    keys: tuple[Key, ...] = ()
    buckets: tuple[Bucket, ...] = ()
    private: bool = False
    """New buckets are private to their owner, and ACLs are enabled. Older releases skip it."""
