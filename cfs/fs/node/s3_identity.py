"""Users and groups as this machine knows them, for keys and buckets that act as them anywhere."""

from __future__ import annotations

import grp
import os
import pwd
from typing import TypedDict

from cfs.fs.node.configuration import ConfigurationError


class Identity(TypedDict):
    """As whom somebody acts."""

    user: str
    uid: int
    gid: int
    groups: tuple[int, ...]


def identity_of(user: str, group: str) -> Identity:
    """Give user, group and supplementary groups; whoever types, where none is named."""
    try:
        if not user:
            entry = pwd.getpwuid(os.geteuid())
        elif user.isdecimal():
            entry = pwd.getpwuid(int(user))
        else:
            entry = pwd.getpwnam(user)
    except KeyError:
        if not user.isdecimal():
            raise ConfigurationError(f"this machine knows no user {user}; give a number") from None
        number = int(user)
        return {"user": user, "uid": number, "gid": _group(group, number), "groups": ()}
    groups = tuple(os.getgrouplist(entry.pw_name, entry.pw_gid))
    return {
        "user": entry.pw_name, "uid": entry.pw_uid, "gid": _group(group, entry.pw_gid),
        "groups": groups,
    }  # fmt: skip


def current_groups(user: str, uid: int) -> tuple[int, ...] | None:
    """Return a user's groups now; None unless this machine knows that name with that uid."""
    try:
        entry = pwd.getpwnam(user)
    except (KeyError, ValueError):
        return None
    return tuple(os.getgrouplist(user, entry.pw_gid)) if entry.pw_uid == uid else None


def _group(group: str, usual: int) -> int:
    if not group:
        return usual
    if group.isdecimal():
        return int(group)
    try:
        return grp.getgrnam(group).gr_gid
    except KeyError:
        raise ConfigurationError(f"this machine knows no group {group}; give a number") from None
