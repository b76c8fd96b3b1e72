"""The ledger of a client's losses, which decides who hears of each, and until when.

Invariant: no program builds on a lost change or lock without an error, and no other gets one.

    lost             fails                                           until
    ---------------  ----------------------------------------------  ---------------------------
    a change         the next write, fsync or close of each handle   it has failed once
                     the fsync of each handle opened later           any fsync has failed
    ... that BLOCKS  the next change of a name in or of the inode    it has failed once
    ... by a kill    every read through a writable handle            an fsync, or the last close
    a closed file    its writers' next removal or rename             it, or any fsync, has failed
    a lock           all I/O through its handles: they are *fenced*  they are closed
    a write lock     every change of its program, which is *stopped* that handle is closed
    a name           the same, because any name may be a lock        the program ends

The `check` methods raise the error that is due. Every change of the ledger is passed to `log`
before its caller can act on it, and `replay` repeats it in the process that follows a killed one.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Iterable
from enum import Enum, IntEnum, IntFlag, auto
from typing import NamedTuple, TypeVar

from cfs.core.errors import FsError

_V = TypeVar("_V")

INODES_MAX = 1 << 18
"""The most inodes in one table: 16 times the client's cache. The oldest loss is forgotten."""
WRITERS_MAX, COPIES_MAX = 4096, 256
"""The most running programs with lost closed files, and the files remembered for each."""
UNIDENTIFIED = 0
"""The program of all callers that cannot be identified."""
NO_HANDLE = 0
"""Stands for a handle that is never closed."""
NEW_HANDLES = 1 << 30
"""In `Ledger.barred`, stands for all later handles of the file. No process has this id."""
RESTART_DATABASE = "the database has lost unsynced data; stop all its programs, then start them"
REOPEN = "its data or locks were lost; close the file and open it again"


class Entry(IntEnum):
    """A change of the ledger, as a kind of the recovery log, with its subject, value and flags."""

    LOST = 12
    """An inode, whether the loss `How.BLOCKS`, and `How`."""
    SYNCED = 13
    """An inode whose loss an fsync has reported."""
    SEEN = 14
    """A handle that has reported a loss, and whether that was `due`.

    With `NO_HANDLE`, the value is an inode that is no longer blocked.
    """
    FENCED = 15
    """A handle, whether a process is barred with it, and that process."""
    STOPPED = 19
    """A program, and the handle that keeps it stopped."""
    CLOSED_DIRTY = 24
    """A file that was closed with dirty data, and a program that wrote it."""
    REMOVAL_REFUSED = 25
    """A program that has been told of the loss of such files."""
    PATH_LOST = 26
    """A handle below a directory whose rename was lost. It needs level 13."""


class How(IntFlag):
    """The circumstances of a lost change."""

    PLAIN = 0
    BLOCKS = 1
    """The program that made it may go on without having the inode open."""
    ROLLS_BACK = 2
    """The file has silently returned to an earlier state, on which a database would build."""
    IN_KERNEL = 4
    """The kernel reports it on the open descriptors itself."""
    UNWANTED = 8
    """The file has been removed, so it is no copy of anything."""


class Mode(Enum):
    """The kind of a handle."""

    READ = auto()
    WRITE = auto()
    DIRECTORY = auto()


class Cause(NamedTuple):
    """The error that reports a loss. An exception would keep its frames and their buffers."""

    errno: int
    message: str


EARLIER = Cause(errno.EIO, "data was lost before the daemon was replaced")


class Ledger:
    """The reports that one client owes, by handle, inode and program."""

    def __init__(self, log: Callable[[Entry, int, int, int], None] = lambda *_: None) -> None:
        self._log = log
        self.are_final = True
        """False if the writers send lost changes again, as NFS and SMB clients do."""
        self.count = self.inode_count = 0
        """How often changes were lost, and by how many inodes."""
        self.handles: dict[int, tuple[int, Mode]] = {}
        self._open: dict[int, set[int]] = {}
        self._newest = 0

        self.unseen: dict[int, Cause] = {}
        """By handle, the error of its next write, fsync or close."""
        self.due: dict[int, Cause] = {}
        """By handle, the error of its next fsync."""
        self.fenced: dict[int, int] = {}
        """The fenced handles, each with the newest handle at that time."""
        self._has_failed: set[int] = set()
        self.barred: dict[int, set[int]] = {}
        """For each handle that has lost a POSIX lock, the processes that held it."""

        self.inodes: dict[int, bool] = {}
        """The inodes that have lost changes, and whether that was since the last `check_sync`."""
        self.unreported: dict[int, Cause] = {}
        """The losses that no fsync has reported."""
        self.blocked: dict[int, Cause] = {}
        self.rolled_back: dict[int, Cause] = {}
        self.closed_dirty: dict[int, set[int]] = {}
        """The writers of each closed file whose data is not stored yet."""

        self.lost_copies: dict[int, dict[int, None]] = {}
        """By program, the closed files whose data is lost."""
        self.stopped: dict[int, set[int]] = {}
        """The handles that keep each program stopped."""

    # --- events

    def opened(self, fh: int, ino: int, mode: Mode) -> None:
        """Enter a handle. Numbers rise."""
        self.handles[fh], self._newest = (ino, mode), max(fh, self._newest)
        self._open.setdefault(ino, set()).add(fh)
        if ino in self.unreported:
            self.due[fh] = self.unreported[ino]

    def closed(self, fh: int) -> None:
        """Remove a handle, and all that lasts until its close."""
        ino, _ = self.handles.pop(fh)
        self._open[ino].remove(fh)
        if not self._open[ino]:
            del self._open[ino]
            self.rolled_back.pop(ino, None)
        self.unseen.pop(fh, None)
        self.due.pop(fh, None)
        if self.fenced.pop(fh, None) is not None:
            self._has_failed.discard(fh)
            self.barred.pop(fh, None)
            for program, handles in list(self.stopped.items()):
                handles.discard(fh)
                if not handles:
                    del self.stopped[program]

    def left_dirty(self, ino: int, program: int) -> None:
        """Note that a file was closed with data that a program has written, until it is `clean`."""
        self._log(Entry.CLOSED_DIRTY, ino, program, 0)
        self.closed_dirty.setdefault(ino, set()).add(program)

    def clean(self, ino: int) -> None:
        """Note that a file has no data at risk."""
        self.closed_dirty.pop(ino, None)

    def lost(self, ino: int, cause: Cause, how: How = How.PLAIN) -> None:
        """Enter the loss of an acknowledged change."""
        self.count += 1
        if How.BLOCKS in how:
            _put(self.blocked, ino, cause, INODES_MAX)
        if How.ROLLS_BACK in how and ino in self._open:
            self.rolled_back[ino] = cause
        for fh in self.handles_of(ino):
            if self.handles[fh][1] is not Mode.DIRECTORY:
                if How.IN_KERNEL not in how:
                    self.unseen[fh] = cause
            elif self.are_final:
                self.due[fh] = cause
        if not self.are_final:
            return
        self._log(Entry.LOST, ino, How.BLOCKS in how, how)
        self.inode_count += ino not in self.inodes
        _put(self.inodes, ino, True, INODES_MAX)
        _put(self.unreported, ino, cause, INODES_MAX)
        for program in () if How.UNWANTED in how else self.closed_dirty.get(ino, ()):
            self.lose_copy(ino, program)

    def path_lost(self, fh: int, cause: Cause) -> None:
        """Make a handle's next fsync fail, because the rename of one of its parents is lost."""
        if self.are_final:
            self._log(Entry.PATH_LOST, fh, 0, 0)
            self.due[fh] = cause

    def lose_copy(self, ino: int, program: int) -> None:
        """Make a program's next removal fail, for a loss that is entered already."""
        copies = self.lost_copies.get(program, {})
        _put(copies, ino, None, COPIES_MAX)
        _put(self.lost_copies, program, copies, WRITERS_MAX)

    def fence(self, fh: int, pids: Iterable[int] = ()) -> None:
        """Fence a handle whose lock is lost, and bar the processes that held a POSIX lock."""
        if fh not in self.fenced:
            self._log(Entry.FENCED, fh, 0, 0)
            self.fenced[fh] = self._newest
        for pid in pids:
            self._log(Entry.FENCED, fh, True, pid)
            self.barred.setdefault(fh, set()).add(pid)

    def stop(self, program: int, fh: int = NO_HANDLE) -> bool:
        """Stop a program until a fenced handle is closed, or it ends; return if that is new."""
        if fh in self.stopped.get(program, ()) or (fh != NO_HANDLE and fh not in self.fenced):
            return False
        self._log(Entry.STOPPED, program, fh, 0)
        self.stopped.setdefault(program, set()).add(fh)
        return True

    def ended(self, program: int) -> None:
        """Forget a program, whose number will be reused. The next process finds that out again."""
        self.stopped.pop(program, None)
        self.lost_copies.pop(program, None)

    def replay(self, entry: Entry, subject: int, value: int, flags: int) -> None:
        """Repeat a change that another ledger has logged."""
        match entry:
            case Entry.LOST:
                self.lost(subject, EARLIER, How(flags | value))
            case Entry.SYNCED:
                self._synced(subject)
            case Entry.SEEN if subject == NO_HANDLE:
                self.unblock(value)
            case Entry.SEEN:
                self._take(subject, is_due=bool(value))
            case Entry.FENCED:
                self.fence(subject, (flags,) if value else ())
            case Entry.STOPPED:
                self.stop(subject, value)
            case Entry.CLOSED_DIRTY:
                self.left_dirty(subject, value)
            case Entry.REMOVAL_REFUSED:
                self.take_copies(subject)
            case Entry.PATH_LOST:
                self.path_lost(subject, EARLIER)

    # --- may this call proceed?

    def check_fence(self, fh: int) -> None:
        """Check any use of a handle but its unlock and close."""
        if fh in self.fenced:
            self._has_failed.add(fh)
            raise self._refusal_of_handle(fh)

    def check_read(self, fh: int, ino: int) -> None:
        """Check a read."""
        self.check_fence(fh)
        if ino in self.rolled_back and self.handles.get(fh) == (ino, Mode.WRITE):
            raise FsError(*self.rolled_back[ino])

    def check_write(self, fh: int, *, is_write_back: bool = False) -> None:
        """Check a change of a file's data; `check_program` applies too.

        No program would get the error of a mapping's write-back, so that reports no lost data. The
        kernel picks its handle, which is exempt from the fences before its open dropped the pages.
        """
        cause = None if is_write_back else self._take(fh, is_due=False)
        self.check_fence(fh)
        if cause is not None:
            raise FsError(*cause)
        for other in self._fenced_of(self.handles[fh][0]) if is_write_back else ():
            if self.handles[other][1] is Mode.WRITE and fh <= self.fenced[other]:
                raise self._refusal_of_handle(other)

    def check_close(self, fh: int) -> None:
        """Check the close of a descriptor, which reports only what is new."""
        if fh not in self._has_failed:
            self.check_write(fh)

    def check_fsync(self, fh: int, ino: int) -> None:
        """Check an fsync after its last wait."""
        self.check_fence(fh)  # first, so that lost data is still reported through another handle
        causes = self._take(fh, is_due=True), self._synced(ino), self._take(fh, is_due=False)
        if cause := causes[1] or causes[0] or causes[2]:
            raise FsError(*cause)

    def check_sync(self) -> None:
        """Check a sync of the whole client, which reports once what no fsync has reported."""
        inos = sorted(ino for ino in self.unreported if self.inodes.get(ino))
        self.inodes.update(dict.fromkeys(self.unreported.keys() & self.inodes.keys(), False))
        if inos:
            raise FsError(
                errno.EIO,
                f"changes were lost since the last sync: check inode {inos[0]}"
                + (f" and {len(inos) - 1} more, which the log lists" if inos[1:] else ""),
            )

    def check_open(self, ino: int) -> None:
        """Check an open, which must not join the connections of a database that has lost data."""
        if self.refuses_opens(ino):
            raise FsError(errno.EIO, f"inode {ino}: {RESTART_DATABASE}")

    def check_directory(self, ino: int) -> None:
        """Check a change of a name in a directory."""
        if (cause := self.unblock(ino)) is not None:
            raise FsError(*cause)

    def check_new_name(self, ino: int) -> None:
        """Check a rename or link of an inode, which might replace a complete file."""
        if (cause := self.unblock(ino)) is not None and ino in self.unreported:
            raise FsError(*cause)

    def check_removal(self, program: int | None, spared: int = 0) -> None:
        """Check a removal or rename of `spared`, which may be the original of a lost copy."""
        if program not in self.lost_copies or spared in self.lost_copies[program]:
            return
        if inos := self.take_copies(program) & self.unreported.keys():
            raise FsError(errno.EIO, f"inode {min(inos)} lost data after its close; write it again")

    def check_program(self, program: int | None) -> None:
        """Check any change."""
        if program is not None and program in self.stopped:
            raise self.refusal(program)

    def unblock(self, ino: int) -> Cause | None:
        """Count the loss that blocks an inode as reported, and return it."""
        if ino in self.blocked:
            self._log(Entry.SEEN, NO_HANDLE, ino, 0)
        return self.blocked.pop(ino, None)

    def take_copies(self, program: int) -> set[int]:
        """Count a program's lost closed files as reported, and return them."""
        self._log(Entry.REMOVAL_REFUSED, program, 0, 0)
        return set(self.lost_copies.pop(program, ()))

    # --- queries

    def handles_of(self, ino: int) -> Collection[int]:
        """Return the open handles of an inode."""
        return self._open.get(ino, ())

    def is_fenced(self, ino: int) -> bool:
        """Return whether a file has a fenced handle."""
        return bool(self.fenced and self._fenced_of(ino))

    def refuses_opens(self, ino: int) -> bool:
        """Return whether a database's file still has a handle from before it lost data."""
        return any(NEW_HANDLES in self.barred.get(fh, ()) for fh in self._fenced_of(ino))

    def is_clear(self, fh: int, ino: int) -> bool:
        """Return whether no write through a handle can fail, whatever its program."""
        return not (fh in self.unseen or self.stopped or self.is_fenced(ino))

    def refusal(self, program: int) -> FsError:
        """Return the error for the changes of a stopped program."""
        if NO_HANDLE not in self.stopped[program]:
            lost, remedy = "a lock", "close the locked file"
        elif program == UNIDENTIFIED:
            lost, remedy = "a name that may be a lock", "connect or mount again"
        else:
            lost, remedy = "a name that may be a lock", "start it again in a new session"
        return FsError(errno.EIO, f"the program has lost {lost}, and may change nothing: {remedy}")

    def remedy(self, ino: int) -> str:
        """Return what the programs with fenced handles of a file must do; empty without any."""
        return RESTART_DATABASE if self.refuses_opens(ino) else REOPEN * self.is_fenced(ino)

    def _refusal_of_handle(self, fh: int) -> FsError:
        ino = self.handles[fh][0]
        return FsError(errno.EIO, f"inode {ino}: {self.remedy(ino)}")

    def _fenced_of(self, ino: int) -> Collection[int]:
        return self.fenced.keys() & self.handles_of(ino) if self.fenced else ()

    def _take(self, fh: int, *, is_due: bool) -> Cause | None:
        cause = (self.due if is_due else self.unseen).pop(fh, None)
        if cause is not None:
            self._log(Entry.SEEN, fh, is_due, 0)
        return cause

    def _synced(self, ino: int) -> Cause | None:
        rolled_back, cause = self.rolled_back.pop(ino, None), self.unreported.pop(ino, None)
        if rolled_back or cause:
            self._log(Entry.SYNCED, ino, 0, 0)
            for copies in self.lost_copies.values():
                copies.pop(ino, None)
        return cause


def _put(table: dict[int, _V], key: int, value: _V, limit: int) -> None:
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]
