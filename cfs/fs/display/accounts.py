"""The names of users and groups, as this machine knows them. A lookup may block."""

from __future__ import annotations

import grp
import pwd
from collections.abc import Iterable


def user_name(uid: int | str) -> str:
    """Return a user's name, or else the uid."""
    try:
        return pwd.getpwuid(int(uid)).pw_name
    except KeyError:
        return str(uid)


def group_name(gid: int) -> str:
    """Return a group's name, or else the gid."""
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)


def user_names(uids: Iterable[int | str]) -> dict[str, str]:
    """Return the names of the known users among `uids`, by decimal uid."""
    return {uid: name for uid in sorted(set(map(str, uids))) if (name := user_name(uid)) != uid}
