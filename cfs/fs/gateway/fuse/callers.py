"""Determines the credentials of the process that made a FUSE request.

`permissions` decides when they are needed.

A request carries a uid, a gid and a thread id. Supplementary groups are read from /proc and cached
for a second. On a connection that allows idmapped mounts, only requests that create an inode carry
a uid and gid; for the others these are also read from /proc, every time.

Root is not checked (None), unless the mount has root squash: then uid 0 and gid 0 map to the user
`nobody`. A thread that is invisible because it runs in another pid namespace has no supplementary
groups, and is treated as the user `nobody` if the request carries no uid.
"""

from __future__ import annotations

import enum
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypedDict, TypeVar

from cfs.core.api.meta import Attr, Caller
from cfs.fs.gateway.squashing import ANONYMOUS, squashed

ROOT_NODE = 1
"""The FUSE node id of a mount's root directory."""
GROUP_CACHE_S = 1.0
GROUP_CACHE_MAX = 1024
"""Maximum number of threads with cached groups. A cache miss costs 12 µs of CPU."""
GROUPS_MAX = 65_536
"""Maximum number of supplementary groups per thread: Linux's NGROUPS_MAX."""
NO_ID = (1 << 32) - 1
"""The uid and gid value in a FUSE request that carries no credentials."""

_Key = tuple[int, int, int]
_T = TypeVar("_T")


class Capability(enum.IntEnum):
    """Bit numbers of linux/capability.h."""

    CHOWN = 0
    DAC_OVERRIDE = 1
    FOWNER = 3
    FSETID = 4
    LINUX_IMMUTABLE = 9
    SYS_ADMIN = 21


class Thread(NamedTuple):
    """The credentials of a thread, as /proc shows them."""

    pid: int
    uid: int
    gid: int
    groups: tuple[int, ...]
    capabilities: int

    def has(self, capability: Capability, over: Attr | None = None) -> bool:
        """Return whether the thread has a capability on the host or over a given inode.

        A capability in a user namespace counts for inodes whose owner is mapped there.
        """
        if not self.capabilities >> capability & 1:
            return False
        if over is None:
            return _mapped(self.pid, "uid") == [range(NO_ID)]
        owner = {"uid": over.uid, "gid": over.gid}
        return all(any(owner[kind] in ids for ids in _mapped(self.pid, kind)) for kind in owner)

    def has_here(self, capability: Capability) -> bool:
        """Return whether the thread has a capability over all the users that this process knows."""
        same_users = _mapped(self.pid, "uid") == _mapped(os.getpid(), "uid")
        return same_users and bool(self.capabilities >> capability & 1)


def _mapped(pid: int, kind: str) -> list[range]:
    try:
        lines = Path(f"/proc/{pid}/{kind}_map").read_bytes().splitlines()
    except OSError:
        return []
    rows = (map(int, line.split()) for line in lines)
    return [range(first, first + count) for _, first, count in rows]


def shows_own_pids() -> bool:
    """Return False if /proc is missing, or belongs to another pid namespace with different ids."""
    try:
        return Path("/proc/self").readlink().name == str(os.getpid())
    except OSError:
        return False


def read_thread(pid: int) -> Thread | None:
    """Read a thread's fsuid, fsgid, groups and capabilities, or None if it is not in /proc."""
    if not shows_own_pids():
        return None
    try:
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return None

    def words(key: bytes) -> list[bytes]:
        return status.partition(b"\n%s:" % key)[2].partition(b"\n")[0].split()

    uid, gid = int(words(b"Uid")[-1]), int(words(b"Gid")[-1])
    groups = tuple(map(int, words(b"Groups")[:GROUPS_MAX]))
    return Thread(pid, uid, gid, groups, int(words(b"CapEff")[0], 16))


def groups_of(pid: int) -> tuple[int, ...]:
    """Read a thread's supplementary groups; empty if the thread is not in /proc."""
    thread = read_thread(pid)
    return () if thread is None else thread.groups


class Creator(TypedDict):
    """The owner of a new inode, and the credentials used to create it."""

    uid: int
    gid: int
    caller: Caller | None


def is_elsewhere(thread: int, pid: int) -> bool:
    """Return whether a thread is known to belong to another process than `pid`."""
    if not shows_own_pids():
        return False
    try:
        return bool(pid) and str(pid) not in os.listdir(f"/proc/{thread}/task")  # noqa: PTH208
    except OSError:
        return False


class Callers:
    """Resolves and caches the credentials of the processes that use a mount."""

    def __init__(
        self,
        *,
        squash: bool = False,
        groups: Callable[[int], tuple[int, ...]] = groups_of,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.squash = squash
        self._groups = groups
        self._now = now
        self._cache: dict[_Key, tuple[float, Caller]] = {}

    def of(self, uid: int, gid: int, pid: int) -> Caller | None:
        """Return the credentials to check for a FUSE request, or None for root."""
        if uid == NO_ID:
            thread = read_thread(pid)
            if thread is None:
                return ANONYMOUS
            uid, gid = thread.uid, thread.gid
            self._cache.pop((uid, gid, pid), None)
        if not uid:
            return ANONYMOUS if self.squash else None
        key = uid, gid, pid
        cached = self._cache.get(key)
        if cached is not None and self._now() < cached[0]:
            return cached[1]
        groups = self._groups(pid) if pid else ()
        caller = squashed(Caller(uid, gid, groups), "root" if self.squash else "none")
        if len(self._cache) >= GROUP_CACHE_MAX:
            self._cache.clear()
        self._cache[key] = self._now() + GROUP_CACHE_S, caller
        return caller


def with_root_node(root: int, notify: Callable[[int, _T], None]) -> Callable[[int, _T], None]:
    """Wrap a kernel notifier to translate the mount's root inode to FUSE node id 1."""

    def translated(ino: int, argument: _T) -> None:
        notify(ROOT_NODE if ino == root else ino, argument)

    return translated
