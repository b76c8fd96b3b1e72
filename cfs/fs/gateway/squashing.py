"""Maps the credentials of untrusted users to the user `nobody`, for every protocol."""

from __future__ import annotations

from typing import Literal, TypeAlias

from cfs.core.api.meta import Caller

NOBODY = 65_534
ANONYMOUS = Caller(NOBODY, NOBODY)
Squash: TypeAlias = Literal["root", "all", "none"]


def squashed(caller: Caller, squash: Squash) -> Caller:
    """Return the credentials that a request runs with.

    Root squash also takes group 0 from other users, because that group owns system files.
    """
    if squash == "none":
        return caller
    if squash == "all" or not caller.uid:
        return ANONYMOUS
    if caller.gid and 0 not in caller.groups:
        return caller
    return Caller(caller.uid, caller.gid or NOBODY, tuple(g for g in caller.groups if g))
