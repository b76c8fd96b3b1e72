"""Finds the process sessions that have inherited the descriptor of another program's lock.

A daemon takes its lock, forks and calls setsid(2). Its new session relies on that lock, and so
counts as part of the locking program until it ends.

/proc shows which files a process has open, and in which mode, but not through which handle. A
session with the locked file in the lock's mode is therefore an heir, unless it is known to have
another handle: one that it has opened, or through which it has written or asked for a lock.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Container, Iterator
from itertools import islice

from cfs.core.ledger import NO_HANDLE
from cfs.fs.client.handles import Handles
from cfs.fs.client.numbers import inode_of
from cfs.fs.client.programs import Programs
from cfs.fs.gateway.fuse.kernel.signals import parent_of
from cfs.fs.gateway.fuse.working_directories import cached_inode

HEIRS_MAX = 4096
DESCRIPTORS_MAX = 64
"""How many descriptors of a process are examined, lowest first."""
ANCESTORS_MAX = 4
"""How many processes are examined: the caller, and its parents in its session."""
_MODES = {0o400: os.O_RDONLY, 0o200: os.O_WRONLY, 0o600: os.O_RDWR}
"""The access mode of a descriptor, by the permissions of its link in /proc."""


class Heirs:
    """The sessions of one mount that belong to another program."""

    def __init__(
        self, handles: Handles, programs: Programs, device: Callable[[], str | None]
    ) -> None:
        self._handles = handles
        self._programs = programs
        self._device = device
        self.programs: dict[int, int] = {}
        """The program of each heir."""
        self._examined: set[int] = set()
        self._period = 0

    def program_of(self, session: int, thread: int, period: int, fh: int = NO_HANDLE) -> int:
        """Return the program of a session, which is examined at most once in each period.

        `fh` is the handle of the thread's request, if it has one.
        """
        if session in self.programs:
            return self.programs[session]
        programs = self._programs
        if not session or not (programs.lock_shards or programs.fenced):
            return session
        if period != self._period:
            self._period, self._examined = period, set()
        if session in self._examined or session in programs.lock_shards:
            return session
        self._examined.add(session)
        holders = {} if session in programs.fenced else self._holders(session, fh)
        for ino, mode in self._open_files(thread, holders.keys()) if holders else ():
            if mode in holders[ino] and len(self.programs) < HEIRS_MAX:
                self.programs[session] = holders[ino][mode]
                return holders[ino][mode]
        return session

    def _holders(self, session: int, used: int) -> dict[int, dict[int, int]]:
        """Return by file and mode the programs whose exclusive locks a session may have inherited.

        The locks may be held or lost.
        """
        files = self._handles.files
        locks = {fh: p for p, fhs in self._programs.locking_handles() for fh in files.keys() & fhs}
        holders: dict[int, dict[int, int]] = {}
        for fh, program in locks.items():
            handle = files[fh]
            holders.setdefault(handle.file.ino, {})[handle.flags & os.O_ACCMODE] = program
        for fh, handle in files.items() if holders and used not in locks else ():
            if handle.file.ino in holders and fh not in locks:
                if fh == used and handle.program not in holders[handle.file.ino].values():
                    handle.program = session
                if handle.program == session:
                    del holders[handle.file.ino]
        return holders

    def _open_files(self, thread: int, inos: Container[int]) -> Iterator[tuple[int, int]]:
        """Yield those of `inos` that a thread or a parent in its session has open, and how."""
        if (device := self._device()) is None:
            return
        with contextlib.suppress(OSError):  # a process has exited, or is hidden
            session = os.getsid(thread)
            for _ in range(ANCESTORS_MAX):
                with os.scandir(b"/proc/%d/fd" % thread) as entries:
                    paths = [entry.path for entry in islice(entries, DESCRIPTORS_MAX)]
                for path in paths:
                    if (ino := inode_of(cached_inode(path, device))) in inos:
                        yield ino, _MODES.get(os.lstat(path).st_mode & 0o600, -1)
                if not (thread := parent_of(thread)) or os.getsid(thread) != session:
                    return
