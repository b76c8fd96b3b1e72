"""Turns the names that an administrator types into requests for S3 users and their keys."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from cfs.core.api import admin
from cfs.core.errors import Malformed
from cfs.fs.node.configuration import ConfigurationError
from cfs.fs.node.s3_identity import Identity, identity_of


def new_user(
    name: str, volume: str, uid: str, owner: str, groups: Iterable[str], policies: Iterable[str]
) -> admin.S3UserAdd:
    """Return the request for a user. `uid` and `owner` name local users, if any. Blocks."""
    local = identity_of(uid, "") if uid else None
    return admin.S3UserAdd(
        name=name,
        volume=volume,
        uid=local["uid"] if local else None,
        gid=local["gid"] if local else 0,
        gids=local["groups"] if local else (),
        owner=identity_of(owner, "")["uid"] if owner else None,
        groups=tuple(groups),
        policies=tuple(policies),
    )


def bucket_owner(user: str, group: str) -> Identity:
    """Look up the local user for a new bucket. Blocks."""
    try:
        return identity_of(user, group)
    except ConfigurationError as error:
        if group or user.isdecimal():
            raise
        raise ConfigurationError(
            f"{error}. An S3 user owns no bucket: create it for root, and attach a policy"
        ) from None


def key_holder(user: str, group: str, listed: admin.S3Users) -> dict[str, Any]:
    """Return the fields of a new key for an S3 user, or else for a local user or a uid. Blocks."""
    rows = {row.name: row for row in listed.users}
    if row := rows.get(user):
        if group:
            raise Malformed(f"the keys of the S3 user {user} have that user's group; omit --group")
        return {"user": user, "uid": row.uid, "gid": row.gid, "groups": row.gids, "s3_user": True}
    try:
        local = identity_of(user, group)
    except ConfigurationError as error:
        if group or user.isdecimal():
            raise
        raise ConfigurationError(f"{error}, or add an S3 user with cfs s3 user add") from None
    if (row := rows.get(local["user"])) and row.uid != local["uid"]:
        local["user"] = str(local["uid"])  # in policies, the name is the S3 user's
    return {**local}


def concerns_keys(request: admin.Request[admin.S3Change], listed: admin.S3Users) -> bool:
    """Return whether a request is about the rights of existing keys.

    A repetition, also a retry in an election, changes nothing, while the gateways may not apply the
    first attempt yet. Such a request must therefore wait for them in any case.
    """
    users: Iterable[str] = ()
    groups: Iterable[str] = ()
    match request:
        case admin.S3KeySet():
            return True
        case admin.S3UserEnable():
            users = [request.name]
        case admin.S3GroupAdd() | admin.S3GroupRemove():
            users = request.users
        case admin.S3GroupEnable():
            groups = [request.name]
        case admin.S3PolicyAttach():
            users, groups = [request.user], [request.group]
        case admin.S3PolicySet():
            for policy in listed.policies:
                if policy.name == request.name:
                    users, groups = policy.users, policy.groups
    names, joined = set(users), set(groups)
    return any(u.keys and (u.name in names or joined.intersection(u.groups)) for u in listed.users)
