"""S3 users, their groups and the named policies that give them rights.

Each entry belongs to one volume, and names only entries of that volume. The documents of policies
are opaque here; `cfs.fs.gateway.s3.auth` checks and evaluates them.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import NamedTuple, Protocol, TypeVar

import msgspec

UIDS = range(1_900_000_000, 2_100_000_000)
"""The uids that users get: above those of systemd's containers, and positive as 32-bit numbers."""


def _allowing(*actions: str) -> str:
    statement = {"Effect": "Allow", "Action": actions, "Resource": ["arn:aws:s3:::*"]}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]}, separators=(",", ":"))


BUILT_IN = {
    "readonly": _allowing("s3:GetBucketLocation", "s3:GetObject", "s3:GetObjectVersion"),
    "readwrite": _allowing("s3:*"),
    "writeonly": _allowing("s3:PutObject"),
}
"""The policies that every volume has. They allow what MinIO's do, and never change."""


class User(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An S3 user. Its keys can do only what a policy or an S3 ACL allows."""

    name: str
    volume: int = 0
    uid: int = 0
    gid: int = 0
    gids: tuple[int, ...] = ()
    """These three are the user's own credentials in the file system, and never change."""
    owner: int | None = None
    """The uid whose buckets the user's policies open, and that owns the user's new buckets.

    Without one they open the buckets of every owner, and new ones are root's.
    """
    groups: tuple[str, ...] = ()
    policies: tuple[str, ...] = ()
    enabled: bool = True
    created_ms: int = 0
    origin: str = ""
    """The id of the MinIO deployment from which an import has taken the entry, if any."""


class Group(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Policies for all users that name the group. Disabling it suspends them, as in MinIO."""

    name: str
    volume: int = 0
    policies: tuple[str, ...] = ()
    enabled: bool = True
    origin: str = ""


class Policy(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A named policy."""

    name: str
    volume: int = 0
    document: str = ""
    """JSON without whitespace."""
    origin: str = ""


class Attached(NamedTuple):
    """A user, with the documents of its own and its groups' policies by name."""

    user: User
    documents: Mapping[str, str]


Entry = TypeVar("Entry", User, Group, Policy)
Name = tuple[int, str]
"""The number of a volume, and a name in it."""


class Directory(Protocol):
    """A table with users, groups and policies."""

    @property
    def users(self) -> tuple[User, ...]:
        """The users of all volumes."""

    @property
    def groups(self) -> tuple[Group, ...]:
        """The groups of all volumes."""

    @property
    def policies(self) -> tuple[Policy, ...]:
        """The policies of all volumes, except the built-in ones."""


def by_name(entries: Iterable[Entry]) -> dict[Name, Entry]:
    """Index entries by their volume and name."""
    return {(entry.volume, entry.name): entry for entry in entries}


def active_users(table: Directory) -> dict[Name, Attached]:
    """Return the users whose keys work.

    A user that names a missing group or policy is left out, because that one may have had a Deny.
    """
    groups, policies, active = by_name(table.groups), by_name(table.policies), {}
    for user in (user for user in table.users if user.enabled):
        try:
            joined = [groups[user.volume, name] for name in user.groups]
            names = [*user.policies, *(name for group in joined for name in group.policies)]
            documents = {n: BUILT_IN.get(n) or policies[user.volume, n].document for n in names}
        except KeyError:
            continue
        if all(group.enabled for group in joined):
            active[user.volume, user.name] = Attached(user, documents)
    return active
