"""The credentials behind a request of the kernel; `permissions` says when they are needed.

A request names user, group and thread; supplementary groups are read from /proc and remembered for
a second. On a connection that allows idmapped mounts, only requests that create an inode name user
and group: for the others they are read from /proc too, every time.

Root is not checked (None), unless the mount is *squashed*: then user 0 and group 0 are nobody's. A
thread that is not visible from here, in another pid namespace, has no supplementary groups, and
counts as nobody where the request does not name its user.
"""

from __future__ import annotations

import enum
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypedDict, TypeVar

from cfs.core.api.meta import Attr, Caller

ROOT_NODE = 1
"""What a kernel calls the root of a mount."""
NOBODY = 65_534
REMEMBERED_S = 1.0
REMEMBERED_MAX = 1024
"""Threads whose groups are remembered: 12 µs of CPU each to read again."""
GROUPS_MAX = 65_536
"""Supplementary groups of a thread at most: Linux's NGROUPS_MAX."""
NO_ID = (1 << 32) - 1
"""The user and group of a request that does not name them."""

_Key = tuple[int, int, int]
_T = TypeVar("_T")


class Capability(enum.IntEnum):
    """Bit numbers of linux/capability.h."""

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
        """Tell whether the thread has a capability on the host or, if given, `over` an inode.

        A capability in a user namespace counts for inodes whose owner is mapped there.
        """
        if not self.capabilities >> capability & 1:
            return False
        if over is None:
            return self._mapped("uid") == [range(NO_ID)]
        owner = {"uid": over.uid, "gid": over.gid}
        return all(any(owner[kind] in ids for ids in self._mapped(kind)) for kind in owner)

    def _mapped(self, kind: str) -> list[range]:
        try:
            lines = Path(f"/proc/{self.pid}/{kind}_map").read_bytes().splitlines()
        except OSError:
            return []
        rows = (map(int, line.split()) for line in lines)
        return [range(first, first + count) for _, first, count in rows]


def read_thread(pid: int) -> Thread | None:
    """Read the file system ids, groups and capabilities of a thread; None: it is not visible."""
    try:
        if Path("/proc/self").readlink().name != str(os.getpid()):
            return None  # this /proc belongs to another pid namespace: the numbers mean others
        status = Path(f"/proc/{pid}/status").read_bytes()
    except OSError:
        return None

    def words(key: bytes) -> list[bytes]:
        return status.partition(b"\n%s:" % key)[2].partition(b"\n")[0].split()

    uid, gid = int(words(b"Uid")[-1]), int(words(b"Gid")[-1])
    groups = tuple(map(int, words(b"Groups")[:GROUPS_MAX]))
    return Thread(pid, uid, gid, groups, int(words(b"CapEff")[0], 16))


def groups_of(pid: int) -> tuple[int, ...]:
    """Read the supplementary groups of a thread; none when it cannot be seen."""
    thread = read_thread(pid)
    return () if thread is None else thread.groups


class Maker(TypedDict):
    """Whose something new is, and on whose behalf it is made."""

    uid: int
    gid: int
    caller: Caller | None


class Callers:
    """The callers of one mount."""

    def __init__(
        self, *, squash: bool = False, groups: Callable[[int], tuple[int, ...]] = groups_of,
        now: Callable[[], float] = time.monotonic,
    ) -> None:  # fmt: skip
        self.squash = squash
        self._groups = groups
        self._now = now
        self._known: dict[_Key, tuple[float, Caller]] = {}

    def of(self, uid: int, gid: int, pid: int) -> Caller | None:
        """Give whose rights count for a request; None: root's, nothing is checked."""
        if uid == NO_ID:
            thread = read_thread(pid)
            if thread is None:
                return Caller(NOBODY, NOBODY)
            uid, gid = thread.uid, thread.gid
            self._known.pop((uid, gid, pid), None)
        if not uid:
            return Caller(NOBODY, NOBODY) if self.squash else None
        key = uid, gid, pid
        known = self._known.get(key)
        if known is not None and self._now() < known[0]:
            return known[1]
        groups = self._groups(pid) if pid else ()
        if self.squash:
            gid = gid or NOBODY
            groups = tuple(group for group in groups if group)
        caller = Caller(uid, gid, groups)
        if len(self._known) >= REMEMBERED_MAX:
            self._known.clear()
        self._known[key] = self._now() + REMEMBERED_S, caller
        return caller


def outward(root: int, tell: Callable[[int, _T], None]) -> Callable[[int, _T], None]:
    """Let notifications about the root name the kernel's root node."""

    def told(ino: int, what: _T) -> None:
        tell(ROOT_NODE if ino == root else ino, what)

    return told
