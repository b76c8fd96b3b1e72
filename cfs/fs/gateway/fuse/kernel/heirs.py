"""Finds the process sessions that have inherited the descriptor of another program's lock.

A daemon takes its lock, forks and calls setsid(2). Its new session relies on that lock, and so
counts as part of the locking program until it ends.

/proc shows only which files a process has open, not through which handle. A session is therefore
an heir only if the file has no other handle than those of the lock.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from itertools import islice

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

    def program_of(self, session: int, thread: int, period: int) -> int:
        """Return the program of a session, which is examined at most once in each period."""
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
        holders = {} if session in programs.fenced else self._holders()
        for ino in self._open_files(thread) if holders else ():
            if ino in holders and len(self.programs) < HEIRS_MAX:
                self.programs[session] = holders[ino]
                return holders[ino]
        return session

    def _holders(self) -> dict[int, int]:
        """Return by file the program whose exclusive lock, held or lost, has all its handles."""
        files, holders = self._handles.files, {}
        for program, fhs in self._programs.locking_handles():
            for fh in files.keys() & fhs:
                if files[fh].file.handle_count <= len(fhs):
                    holders[files[fh].file.ino] = program
        return holders

    def _open_files(self, thread: int) -> Iterator[int]:
        """Yield the inodes of this mount that a thread, or a parent in its session, has open."""
        if (device := self._device()) is None:
            return
        with contextlib.suppress(OSError):  # a process has exited, or is hidden
            session = os.getsid(thread)
            for _ in range(ANCESTORS_MAX):
                with os.scandir(b"/proc/%d/fd" % thread) as entries:
                    paths = [entry.path for entry in islice(entries, DESCRIPTORS_MAX)]
                yield from (inode_of(n) for path in paths if (n := cached_inode(path, device)))
                if not (thread := parent_of(thread)) or os.getsid(thread) != session:
                    return
