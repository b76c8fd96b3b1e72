"""The table of open files and directories, and which of them rely on a lock.

A handle whose lock was lost is *fenced* in the `Ledger`, because its program still believes that it
excludes other writers. The kernel's caches do not know handles, so while a file has a fenced
handle, the kernel may not cache its attributes (each read then asks first), and the engine does
not serve it.

A file of the `databases` that loses data has all its handles fenced, and cannot be opened until
they are closed.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator

import msgspec

from cfs.core.errors import FsError
from cfs.core.ledger import NEW_HANDLES, Ledger, Mode
from cfs.fs.client.buffers.file import File
from cfs.fs.client.programs import Program, Programs
from cfs.fs.client.recovery_log import IS_WAL, Event, RecoveryLog
from cfs.net.mandate import MANDATE


def mode_of(flags: int) -> Mode:
    """Return what the flags of an open allow."""
    return Mode.READ if flags & os.O_ACCMODE == os.O_RDONLY else Mode.WRITE


class Handle(msgspec.Struct):
    """An open file."""

    file: File
    flags: int
    fh: int
    ledger: Ledger
    opener: int = 0
    """The id of the thread that opened the file, if the gateway knows it."""
    database: int | None = None
    """For a journal, the inode whose POSIX locks protect it; 0 if that may be any."""
    program: Program = None
    """The program that last wrote through the handle, or else opened it."""
    may_be_closed: bool = False
    """Whether a program has closed one of the handle's descriptors, perhaps the last."""

    @property
    def writes(self) -> bool:
        """Whether the file was opened for writing."""
        return self.flags & os.O_ACCMODE != os.O_RDONLY

    @property
    def may_be_mapped(self) -> bool:
        """Whether the flags of the open suit a shared, writable mapping."""
        return self.flags & os.O_ACCMODE == os.O_RDWR

    def note_write(self, programs: Programs, mappers: Iterable[Program] = ()) -> None:
        """Record the writing program, any `Handles.mappers` and their locks in the file's fate."""
        file = self.file
        locks: tuple[int, ...] = (self.database,) if self.database else ()
        for record in file.inode.locks.values() if file.inode.locks else ():
            if record.covers(self.fh, self.program):
                locks = (file.ino, *locks)
                break
        file.fate.write(self.program, locks, programs.tenure(self.program))
        if (mandate := MANDATE.get()) is not None and mandate not in file.mandates:
            file.mandates += (mandate,)
        for program in mappers:
            file.fate.write(program, (), programs.tenure(program))

    def check_fence(self) -> None:
        """Raise EIO if this handle has lost a lock."""
        self.ledger.check_fence(self.fh)


class Directory(msgspec.Struct):
    """An open directory handle, and how far it has been read without losing the lease."""

    ino: int
    epoch: int = -1
    reached: int = 0


class Handles:
    """All open file and directory handles of a client."""

    def __init__(self, log: RecoveryLog, ledger: Ledger, programs: Programs) -> None:
        self._log = log
        self._programs = programs
        self._ledger = ledger
        self.files: dict[int, Handle] = {}
        self._writing: dict[int, dict[int, Handle]] = {}
        """By inode, those of them that are open for writing."""
        self.directories: dict[int, Directory] = {}
        self.wals: set[int] = set()
        """The handles of SQLite's write-ahead logs."""
        self.sees_locks = True
        """False if the kernel keeps the programs' locks to itself, as with pyfuse3."""
        self.sees_closes = True
        """False if a writer's handle lasts only for one request, as with NFS."""
        self.next = 1
        self.is_elsewhere: Callable[[int, int], bool] = lambda _thread, _pid: False
        """Callback that returns whether a thread is known to belong to another process than `pid`.

        A mount sets it.
        """
        self.finish_closes: Callable[[int], Awaitable[None]] = _closed_at_once
        """Callback that waits until a file's closed descriptors have released their locks.

        A mount sets it, because it learns of a close after the call has returned.
        """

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
        self.add(Handle(file, flags, fh, self._ledger, program=self._programs.current()))
        self._log.put(Event.OPENED, fh, file.ino, flags)
        self._ledger.opened(fh, file.ino, mode_of(flags))
        return fh

    def add(self, handle: Handle) -> None:
        """Enter a new or inherited handle into the table."""
        self.files[handle.fh] = handle
        if handle.writes:
            self._writing.setdefault(handle.file.ino, {})[handle.fh] = handle

    def close(self, fh: int) -> File:
        """Remove a file's handle, and return the file."""
        file = self.files.pop(fh).file
        file.handle_count -= 1
        writing = self._writing.get(file.ino)
        if writing is not None and writing.pop(fh, None) is not None and not writing:
            del self._writing[file.ino]
        self.wals.discard(fh)
        self._log.put(Event.CLOSED, fh)
        self._ledger.closed(fh)
        return file

    def fence(self, fh: int, pids: Collection[int] = ()) -> None:
        """Make all further I/O through a handle fail, because a lock that it relies on is lost."""
        handle = self.files[fh]
        file = handle.file
        self._ledger.fence(fh, pids)
        file.end_loan()
        if handle.writes:
            file.fate.handle_fenced()

    def fence_owner(self, ino: int, fhs: Collection[int], pids: Collection[int]) -> None:
        """Fence the handles of an owner that has lost its locks on a file.

        `fhs` took the locks; if it is empty, any handle may have. A POSIX lock also protects the
        other descriptors of the processes in `pids`, and the file's journals.
        """
        for fh, handle in self.files.items():
            if handle.file.ino == ino:
                if not fhs or fh in fhs or self._may_belong(handle.opener, pids):
                    self.fence(fh, pids)
            elif handle.database in {0, ino} and self._may_belong(handle.opener, pids):
                self.fence(fh)

    def fence_file(self, ino: int, pids: Collection[int]) -> None:
        """Fence all present and later handles of a database's file, and the journals of `pids`."""
        self.fence_owner(ino, (), {*pids, NEW_HANDLES})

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
            for fh, pids in self._ledger.barred.items()
        )

    def _may_belong(self, thread: int, pids: Collection[int]) -> bool:
        return not all(pid == NEW_HANDLES or self.is_elsewhere(thread, pid) for pid in pids)

    def open_directory(self, ino: int) -> int:
        """Allocate a handle for a directory."""
        fh = self.next
        self.next = fh + 1
        self.directories[fh] = Directory(ino)
        self._log.put(Event.OPENED_DIRECTORY, fh, ino)
        self._ledger.opened(fh, ino, Mode.DIRECTORY)
        return fh

    def close_directory(self, fh: int) -> None:
        """Remove a directory's handle, if it exists."""
        if self.directories.pop(fh, None) is not None:
            self._log.put(Event.CLOSED, fh)
            self._ledger.closed(fh)

    def may_be_database(self, ino: int) -> bool:
        """Return whether an open file without known locks may belong to one of the `databases`."""
        if self.sees_locks:
            return any(self.files[fh].file.ino == ino for fh in self.wals)
        return self.may_be_mapped(ino)

    def may_be_mapped(self, ino: int) -> bool:
        """Return whether a file has a handle that suits a shared, writable mapping."""
        return ino in self._writing and any(h.may_be_mapped for h in self._writing[ino].values())

    def mappable(self) -> Iterator[Handle]:
        """Yield the handles that suit a shared, writable mapping."""
        return (h for own in self._writing.values() for h in own.values() if h.may_be_mapped)

    def mappers(self, ino: int) -> Collection[Program]:
        """Return the programs that may have changed a file's pages, and have or had locks.

        The kernel writes pages back through any handle that has mapped them.
        """
        programs = self._programs
        if not (programs.lock_shards or programs.fenced):
            return ()
        found = {h.program for h in self._writing.get(ino, {}).values() if h.may_be_mapped}
        return [p for p in found if p in programs.lock_shards or p in programs.fenced]

    def mapped_by(self, program: int) -> set[int]:
        """Return the files that a program may have mapped for writing."""
        return {handle.file.ino for handle in self.mappable() if handle.program == program}

    def is_written(self, ino: int) -> bool:
        """Return whether a file is open for writing on this client."""
        return ino in self._writing


async def _closed_at_once(_ino: int) -> None:
    """Do nothing: without a kernel in between, a close releases its locks before it returns."""
