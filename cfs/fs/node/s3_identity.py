"""Looks up the local users and groups that own S3 access keys and buckets."""

from __future__ import annotations

import grp
import os
import pwd
from typing import TypedDict

from cfs.fs.node.configuration import ConfigurationError

ID_MAX = (1 << 32) - 2


class Identity(TypedDict):
    """The POSIX user and groups that an access key or bucket owner maps to."""

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]


def identity_of(user: str, group: str) -> Identity:
    """Look up a user's uid, gid and supplementary groups; the default is the caller."""
    user = user or str(os.geteuid())  # in a container, the caller may have no name
    for text in (user, group):
        if text.isdecimal() and (len(text) > 10 or int(text) > ID_MAX):
            raise ConfigurationError(f"there is no id {text}: the largest is {ID_MAX}")
    try:
        entry = pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)
    except KeyError:
        if not user.isdecimal():
            raise ConfigurationError(
                f"this machine has no user {user}; use a numeric uid"
            ) from None
        number = int(user)
        return {"user": user, "uid": number, "gid": group_id(group, number), "groups": ()}
    groups = tuple(os.getgrouplist(entry.pw_name, entry.pw_gid))
    return {
        "user": entry.pw_name,
        "uid": entry.pw_uid,
        "gid": group_id(group, entry.pw_gid),
        "groups": groups,
    }


def current_groups(user: str, uid: int) -> tuple[int, ...] | None:
    """Return a user's groups now; None unless this machine knows that name with that uid."""
    try:
        entry = pwd.getpwnam(user)
    except (KeyError, ValueError):
        return None
    return tuple(os.getgrouplist(user, entry.pw_gid)) if entry.pw_uid == uid else None


def group_id(group: str, default: int) -> int:
    """Return the gid of a group name or number, or `default` for ""."""
    if not group:
        return default
    if group.isdecimal():
        return int(group)
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise ConfigurationError(f"this machine has no group {group}; use a numeric gid") from None
