"""The table of open files and directories, and how a handle reports lost data and locks.

A loss is reported once by each handle that is open at the time: by a file's next write, fsync or
close, and by a directory's next fsync. A handle that is opened before any fsync has reported the
loss reports it at its own next fsync.

When a killed daemon's dirty data is lost, a file silently returns to an earlier state. A database
that read a page back would build on that state, and log changes that its recovery cannot replay. So
reads through writable handles fail until an fsync has reported the loss or the file is closed.

A handle whose lock was lost is *fenced*: all further I/O through it fails with EIO, as on NFS,
because its program still believes that it excludes other writers. Only unlocking and closing work.
The kernel's caches do not know handles, so while a file has a fenced handle, the kernel may not
cache its attributes (each read then asks first), the engine does not serve it, and pages of a
mapping are not written back if the fenced handle could have changed them.

A file of the `databases` that loses data has all its handles fenced, and cannot be opened until
they are closed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Collection

import msgspec

from cfs.core.errors import CfsError, FsError
from cfs.fs.client.buffers.file import File
from cfs.fs.client.buffers.losses import Losses, loss_error
from cfs.fs.client.programs import Program, Programs
from cfs.fs.client.recovery_log import IS_WAL, Event, RecoveryLog

NEW_HANDLES = 1 << 30
"""In `Handles.barred`, stands for all later handles of the file. No process has this id."""
RESTART_DATABASE = "the database has lost unsynced data; stop all its programs, then start them"


class Handle(msgspec.Struct):
    """An open file."""

    file: File
    flags: int
    errors_seen: int
    fh: int
    log: RecoveryLog
    opener: int = 0
    """The id of the thread that opened the file, if the gateway knows it."""
    database: int | None = None
    """For a journal, the inode whose POSIX locks protect it; 0 if that may be any."""
    fence: str = ""
    """Why all I/O through this handle fails; empty unless a lock was lost."""
    program: Program = None
    fence_reported: bool = False
    may_be_closed: bool = False
    """Whether a program has closed one of the handle's descriptors, perhaps the last."""
    next_at_fence: int = 0
    """The number of the first handle that was opened after this one was fenced."""

    @property
    def writes(self) -> bool:
        """Whether the file was opened for writing."""
        return self.flags & os.O_ACCMODE != os.O_RDONLY

    @property
    def may_be_mapped(self) -> bool:
        """Whether the flags of the open suit a shared, writable mapping."""
        return self.flags & os.O_ACCMODE == os.O_RDWR

    def check_fence(self) -> None:
        """Raise EIO if this handle has lost a lock."""
        if self.fence:
            self.fence_reported = True
            raise FsError(errno.EIO, self.fence)

    def check_read(self) -> None:
        """Raise EIO after a lost lock, or if a writer could mistake old data for its own."""
        self.check_fence()
        if self.file.rolled_back and self.writes:
            raise loss_error(self.file.error)

    def see_errors(self) -> bool:
        """Count the file's losses as reported by this handle; return whether any was new."""
        if self.errors_seen == self.file.error_count:
            return False
        self.errors_seen = self.file.error_count
        self.log.put(Event.LOSS_SEEN, self.fh)
        return True

    def report(self) -> None:
        """Raise EIO after a lost lock, or for lost data that this handle has not yet reported."""
        unreported = self.see_errors()
        self.check_fence()
        if unreported:
            raise loss_error(self.file.error)

    def report_at_close(self) -> None:
        """Raise EIO for a lost lock or lost data that this handle has not yet reported."""
        if not self.fence_reported:
            self.report()


class Directory(msgspec.Struct):
    """An open directory handle, and how far it has been read without losing the lease."""

    ino: int
    epoch: int = -1
    reached: int = 0


class Handles:
    """All open file and directory handles of a client."""

    def __init__(self, log: RecoveryLog, losses: Losses, programs: Programs) -> None:
        self._log = log
        self._programs = programs
        self._losses = losses
        losses.on_loss.append(self._tell_directories)
        self.files: dict[int, Handle] = {}
        self._writing: dict[int, dict[int, Handle]] = {}
        """By inode, those of them that are open for writing."""
        self.directories: dict[int, Directory] = {}
        self.wals: set[int] = set()
        """The handles of SQLite's write-ahead logs."""
        self.sees_locks = True
        """False if the kernel keeps the programs' locks to itself, as with pyfuse3."""
        self.next = 1
        self.is_elsewhere: Callable[[int, int], bool] = lambda _thread, _pid: False
        """Callback that returns whether a thread is known to belong to another process than `pid`.

        A mount sets it.
        """
        self.finish_closes: Callable[[int], Awaitable[None]] = _closed_at_once
        """Callback that waits until a file's closed descriptors have released their locks.

        A mount sets it, because it learns of a close after the call has returned.
        """
        self.barred: dict[int, set[int]] = {}
        """For each handle that has lost a POSIX lock, the processes that held it."""
        self.due: dict[int, CfsError] = {}
        """The loss that each handle's next fsync reports, besides those that its `File` counts."""

    def handle(self, fh: int) -> Handle:
        """Return the open file for a handle number. Raises EBADF."""
        try:
            return self.files[fh]
        except KeyError:
            raise FsError(errno.EBADF) from None

    def open(self, file: File, flags: int) -> int:
        """Allocate a handle for a file; the caller has already incremented `file.opens`."""
        fh = self.next
        self.next = fh + 1
        file.handle_count += 1
        self.add(
            Handle(file, flags, file.error_count, fh, self._log, program=self._programs.current())
        )
        self._log.put(Event.OPENED, fh, file.ino, flags)
        if file.ino in self._losses.unreported:
            self.due[fh] = self._losses.unreported[file.ino]
        return fh

    def add(self, handle: Handle) -> None:
        """Enter a new or inherited handle into the table."""
        self.files[handle.fh] = handle
        if handle.writes:
            self._writing.setdefault(handle.file.ino, {})[handle.fh] = handle

    def refuses_opens(self, file: File) -> bool:
        """Return whether a database's file still has a handle from before it lost data."""
        return any(NEW_HANDLES in self.barred.get(fh, ()) for fh in file.fenced)

    def check_open(self, file: File) -> None:
        """Raise EIO while a new connection would join those of a database that has lost data."""
        if file.fenced and self.refuses_opens(file):
            raise FsError(errno.EIO, f"inode {file.ino}: {RESTART_DATABASE}")

    def close(self, fh: int) -> File:
        """Remove a file's handle, and return the file."""
        file = self.files.pop(fh).file
        file.handle_count -= 1
        writing = self._writing.get(file.ino)
        if writing is not None and writing.pop(fh, None) is not None and not writing:
            del self._writing[file.ino]
        self.wals.discard(fh)
        self._log.put(Event.CLOSED, fh)
        self.due.pop(fh, None)
        if file.fenced:
            self._programs.closed(fh)
            self.barred.pop(fh, None)
            file.fenced = tuple(other for other in file.fenced if other != fh)
        return file

    def report_at_fsync(self, fh: int, ino: int) -> None:
        """Raise EIO for a loss that is due at a handle's fsync, or that no fsync has reported."""
        error = self.due.pop(fh, None)
        if error is not None:
            self._log.put(Event.LOSS_SEEN, fh, True)
        self._losses.report(ino)
        if error is not None:
            raise loss_error(error)

    def _tell_directories(self, ino: int, error: CfsError) -> None:
        for fh, directory in self.directories.items():
            if directory.ino == ino:
                self.due[fh] = error

    def fence(self, fh: int) -> None:
        """Make all further I/O through a handle fail, because a lock that it relies on is lost."""
        handle = self.files[fh]
        file = handle.file
        if not handle.fence:
            handle.fence = (
                f"inode {file.ino}: its data or locks were lost; close the file and open it again"
            )
            handle.next_at_fence = self.next
            file.fenced += (fh,)
            self._log.put(Event.FENCED, fh)
        file.end_loan()
        if handle.writes and file.suspect:
            file.forfeited = True

    def fence_owner(self, ino: int, fhs: Collection[int], pids: Collection[int]) -> None:
        """Fence the handles of an owner that has lost its locks on a file.

        `fhs` took the locks; if it is empty, any handle may have. A POSIX lock also protects the
        other descriptors of the processes in `pids`, and the file's journals.
        """
        for fh, handle in self.files.items():
            if handle.file.ino == ino:
                if not fhs or fh in fhs or self._may_belong(handle.opener, pids):
                    self.fence(fh)
                    for pid in pids:
                        self._bar(fh, pid)
            elif handle.database in {0, ino} and self._may_belong(handle.opener, pids):
                self.fence(fh)

    def fence_file(self, ino: int, pids: Collection[int]) -> None:
        """Fence all present and later handles of a database's file, and the journals of `pids`."""
        self.fence_owner(ino, (), pids)
        for fh, handle in self.files.items():
            if handle.file.ino == ino:
                handle.fence = f"inode {ino}: {RESTART_DATABASE}"
                self._bar(fh, NEW_HANDLES)

    def _bar(self, fh: int, pid: int) -> None:
        self.barred.setdefault(fh, set()).add(pid)
        self._log.put(Event.FENCED, fh, True, pid)

    def fence_programs(self, fhs: Collection[int]) -> None:
        """Fence the programs that have lost a write lock, until they close these handles."""
        for handle in [self.files[fh] for fh in fhs if fh in self.files]:
            if handle.program is not None:
                self._programs.fence(handle.program, handle.fh)

    def tie(self, fh: int, database: int, *, is_wal: bool = False) -> None:
        """Note that a handle is a database's journal, and so shares the fate of its locks."""
        handle = self.files[fh]
        if handle.writes:
            handle.database = database
            (self.wals.add if is_wal else self.wals.discard)(fh)
            self._log.put(Event.TIED, fh, database, handle.opener | (IS_WAL if is_wal else 0))
            if self.is_barred(handle.opener, database):
                self.fence(fh)

    def is_barred(self, thread: int, database: int) -> bool:
        """Return whether a thread's process has a handle that lost a POSIX lock on a file.

        With `database` 0, any file counts.
        """
        return any(
            database in {0, self.files[fh].file.ino} and self._may_belong(thread, pids)
            for fh, pids in self.barred.items()
        )

    def _may_belong(self, thread: int, pids: Collection[int]) -> bool:
        return not all(pid == NEW_HANDLES or self.is_elsewhere(thread, pid) for pid in pids)

    def check_mapped(self, handle: Handle) -> None:
        """Raise EIO if the pages of a mapping may have been changed under a lost lock.

        The kernel writes them back through the handle that was mapped last. A handle opened after
        the loss is exempt: its open has dropped the old pages.
        """
        handle.check_fence()
        for fenced in map(self.files.__getitem__, handle.file.fenced):
            if fenced.writes and handle.fh < fenced.next_at_fence:
                raise FsError(errno.EIO, fenced.fence)

    def open_directory(self, ino: int) -> int:
        """Allocate a handle for a directory."""
        fh = self.next
        self.next = fh + 1
        self.directories[fh] = Directory(ino)
        self._log.put(Event.OPENED_DIRECTORY, fh, ino)
        if ino in self._losses.unreported:
            self.due[fh] = self._losses.unreported[ino]
        return fh

    def close_directory(self, fh: int) -> None:
        """Remove a directory's handle, if it exists."""
        if self.directories.pop(fh, None) is not None:
            self._log.put(Event.CLOSED, fh)
            self.due.pop(fh, None)

    def may_be_database(self, ino: int) -> bool:
        """Return whether an open file without known locks may belong to one of the `databases`."""
        if self.sees_locks:
            return any(self.files[fh].file.ino == ino for fh in self.wals)
        return self.may_be_mapped(ino)

    def may_be_mapped(self, ino: int) -> bool:
        """Return whether a file has a handle that suits a shared, writable mapping."""
        return ino in self._writing and any(h.may_be_mapped for h in self._writing[ino].values())

    def is_written(self, ino: int) -> bool:
        """Return whether a file is open for writing on this client."""
        return ino in self._writing


async def _closed_at_once(_ino: int) -> None:
    """Do nothing: without a kernel in between, a close releases its locks before it returns."""
