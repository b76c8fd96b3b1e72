"""Completes a full AUTH_SYS group list from the gateway's user database (files, LDAP, SSSD)."""

from __future__ import annotations

import os
import pwd

import trio

from cfs.core.api.meta import Caller
from cfs.net.keyed_locks import KeyedLocks
from cfs.net.oncrpc.message import GROUPS_MAX

FULL = GROUPS_MAX - 1
"""The length at which an NFS client may have truncated its AUTH_SYS group list.

BSD and macOS count the primary group among the 16.
"""
CACHE_S = 60.0
CACHE_MAX = 4096
LOOKUPS_MAX = 4
"""The maximum number of concurrent lookups of a user's groups.

They have threads of their own, because a directory server may hang.
"""


class Groups:
    """Looks up and caches the groups of users."""

    def __init__(self) -> None:
        self._cache: dict[Caller, tuple[float, Caller]] = {}
        self._callers = KeyedLocks()
        self._lookups = trio.CapacityLimiter(LOOKUPS_MAX)

    async def complete(self, caller: Caller) -> Caller:
        """Add the user's groups that an NFS client may have omitted from its AUTH_SYS list."""
        if len(caller.groups) < FULL:
            return caller
        async with self._callers.hold(caller):  # concurrent calls share one lookup
            cached = self._cache.get(caller)
            if cached is None or trio.current_time() >= cached[0]:
                known = await trio.to_thread.run_sync(
                    _groups_of, caller.uid, abandon_on_cancel=True, limiter=self._lookups
                )
                if len(self._cache) >= CACHE_MAX:
                    self._cache.clear()
                complete = Caller(caller.uid, caller.gid, tuple(sorted({*caller.groups, *known})))
                cached = self._cache[caller] = trio.current_time() + CACHE_S, complete
        return cached[1]


def _groups_of(uid: int) -> list[int]:
    try:
        user = pwd.getpwuid(uid)
    except KeyError:
        return []
    return os.getgrouplist(user.pw_name, user.pw_gid)
