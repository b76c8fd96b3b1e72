"""Administrative commands for S3 users, groups and named policies; see `cfs.core.api.s3_users`.

`volume` is a name, and empty for the default volume. The sender checks the documents of policies.
"""

from __future__ import annotations

import msgspec

from cfs.core.api import s3, s3_users
from cfs.core.api.admin.request import Request, Rules
from cfs.core.levels import S3_USERS


def _change(name: str, feature: str) -> Rules:
    return Rules(name, level=S3_USERS, feature=feature, primary_only=True)


class S3Change(msgspec.Struct, frozen=True, kw_only=True):
    """The effect of a change on the existing access keys."""

    affected: tuple[str, ...] = ()
    """The keys that have ended or have other rights, once the gateways have polled the table."""


class S3UserAdd(Request[S3Change], frozen=True, kw_only=True):
    """Add a user; repeating it changes nothing. Raises Malformed, NotFound, Refused."""

    RULES = _change("s3_user_add", "an S3 user")

    name: str
    volume: str = ""
    uid: int | None = None
    """Without one, the user gets an unused number as its uid and gid."""
    gid: int = 0
    gids: tuple[int, ...] = ()
    owner: int | None = None
    groups: tuple[str, ...] = ()
    policies: tuple[str, ...] = ()


class S3UserEnable(Request[S3Change], frozen=True, kw_only=True):
    """Suspend or resume all keys of a user. Raises NotFound."""

    RULES = _change("s3_user_enable", "an S3 user")

    name: str
    enabled: bool
    volume: str = ""


class S3UserRemove(Request[S3Change], frozen=True, kw_only=True):
    """Remove a user with its keys. Raises NotFound."""

    RULES = _change("s3_user_remove", "an S3 user")

    name: str
    volume: str = ""


class S3GroupAdd(Request[S3Change], frozen=True, kw_only=True):
    """Add users to a group, which is created if necessary. Raises Malformed, NotFound, Refused."""

    RULES = _change("s3_group_add", "an S3 group")

    name: str
    users: tuple[str, ...] = ()
    volume: str = ""


class S3GroupEnable(Request[S3Change], frozen=True, kw_only=True):
    """Suspend or resume all keys of a group's members. Raises NotFound."""

    RULES = _change("s3_group_enable", "an S3 group")

    name: str
    enabled: bool
    volume: str = ""


class S3GroupRemove(Request[S3Change], frozen=True, kw_only=True):
    """Take users out of a group; without any, remove the empty group. Raises NotFound, Refused."""

    RULES = _change("s3_group_remove", "an S3 group")

    name: str
    users: tuple[str, ...] = ()
    volume: str = ""


class S3PolicySet(Request[S3Change], frozen=True, kw_only=True):
    """Add or replace a named policy. Raises Malformed, Refused."""

    RULES = _change("s3_policy_set", "a named policy")

    name: str
    document: str
    volume: str = ""


class S3PolicyRemove(Request[S3Change], frozen=True, kw_only=True):
    """Remove a policy that is not attached. Raises NotFound, Refused."""

    RULES = _change("s3_policy_remove", "a named policy")

    name: str
    volume: str = ""


class S3PolicyAttach(Request[S3Change], frozen=True, kw_only=True):
    """Attach policies to either a user or a group, or detach them. Raises Malformed, NotFound."""

    RULES = _change("s3_policy_attach", "a named policy")

    policies: tuple[str, ...]
    attached: bool
    user: str = ""
    group: str = ""
    volume: str = ""


class S3UserRow(msgspec.Struct, frozen=True, kw_only=True):
    """A user in a listing, with the ids of its access keys; see `s3_users.User`."""

    name: str
    volume: str
    uid: int
    gid: int
    gids: tuple[int, ...]
    owner: int | None
    enabled: bool
    policies: tuple[str, ...]
    groups: tuple[str, ...]
    keys: tuple[str, ...]
    imported: bool
    created_ms: int


class S3GroupRow(msgspec.Struct, frozen=True, kw_only=True):
    """A group in a listing, with its members."""

    name: str
    volume: str
    enabled: bool
    policies: tuple[str, ...]
    users: tuple[str, ...]
    imported: bool


class S3PolicyRow(msgspec.Struct, frozen=True, kw_only=True):
    """A policy in a listing, with the users and groups to which it is attached."""

    name: str
    volume: str
    document: str
    built_in: bool
    users: tuple[str, ...]
    groups: tuple[str, ...]
    imported: bool


class S3Users(msgspec.Struct, frozen=True, kw_only=True):
    """The users, groups and policies of a volume, each sorted by name."""

    users: tuple[S3UserRow, ...] = ()
    groups: tuple[S3GroupRow, ...] = ()
    policies: tuple[S3PolicyRow, ...] = ()


class S3UserList(Request[S3Users], frozen=True, kw_only=True):
    """List the users, groups and policies of a volume. Raises NotFound."""

    RULES = Rules("s3_user_list", audited=False, level=S3_USERS, feature="an S3 user")

    volume: str = ""


class S3UsersImported(S3Change, frozen=True, kw_only=True):
    """The outcome of an import. From `removed` on, the fields have text for the operator."""

    users: int
    keys: int
    leftovers: tuple[str, ...]
    """The keys that an import without users may have made, and that the deployment lacks."""
    removed: tuple[str, ...]
    renamed: tuple[str, ...]
    failures: tuple[str, ...]
    notes: tuple[str, ...] = ()


class S3UsersImport(Request[S3UsersImported], frozen=True, kw_only=True):
    """Replace all entries that came from one MinIO deployment, in one step.

    The first key is that of MinIO's root user. The leader sets the volumes, origins and times of
    the entries, and the ids and owners of the users. Raises Malformed, Refused.
    """

    RULES = _change("s3_users_import", "cfs s3 import")

    origin: str
    keys: tuple[s3.Key, ...]
    users: tuple[s3_users.User, ...] = ()
    groups: tuple[s3_users.Group, ...] = ()
    policies: tuple[s3_users.Policy, ...] = ()
    volume: str = ""
