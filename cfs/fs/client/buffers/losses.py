"""Remembers the acknowledged changes and the locks that a client has lost, until they are reported.

Each handle that is open at the time of a loss reports it once (`handles`). As on Linux, so does the
`fsync` of each handle that is opened before any `fsync` has reported the loss. Some losses also
*block* the inode: its next change fails, so that a program does not build on what was lost. The
session's renewals carry a summary to the cluster, for `cfs status`.

All of this is in the recovery log, so that the next process of a mount reports what is still due.
"""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Callable, Iterable

import trio

from cfs.core.api.session import LOSSES_SHOWN_S, LossReport
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.recovery_log import NO_HANDLE, Event, RecoveryLog

UNREPORTED_MAX = 1 << 18
"""Maximum number of inodes with a loss that awaits an fsync: 16 times the client's cache."""
BLOCKED_MAX = 65_536
"""Maximum number of inodes whose next change fails."""
EXAMPLES = 3
"""The number of inodes that `cfs status` names."""


def loss_error(cause: CfsError | None) -> FsError:
    """Return the error that reports lost data: EIO, or EDQUOT if the volume was full."""
    is_full = cause is not None and cause.errno == errno.EDQUOT
    return FsError(errno.EDQUOT if is_full else errno.EIO, str(cause))


class Losses:
    """One client's lost changes and locks. Its length is the number of inodes that lost changes."""

    def __init__(self, recovery_log: RecoveryLog) -> None:
        self._log = recovery_log
        self.inos: set[int] = set()
        """Inodes with changes that were acknowledged to the application but not stored."""
        self.count = 0
        """How often changes were lost; unlike `inos`, it counts repeats."""
        self.are_final = True
        """False if the writers send lost changes again, as NFS clients do."""
        self.unreported: dict[int, CfsError] = {}
        """The errors that the next fsync of each inode reports."""
        self.blocked: dict[int, FsError] = {}
        """The errors for the next change in a directory, or the next rename or link of a file."""
        self.on_loss: list[Callable[[int, CfsError], None]] = []
        self._since_sync: set[int] = set()
        self._locked_files = 0
        self._recent: deque[int] = deque(maxlen=EXAMPLES)
        self._last_at = -math.inf

    def __len__(self) -> int:
        return len(self.inos)

    def note(self, ino: int, error: CfsError, *, blocks: bool = False) -> None:
        """Record that an acknowledged change of an inode was not stored."""
        self.count += 1
        if blocks:
            self.blocked[ino] = loss_error(error)
            if len(self.blocked) > BLOCKED_MAX:
                self.unblock(next(iter(self.blocked)))
        if self.are_final:
            self._log.put(Event.LOST, ino, blocks)
            self._remember(ino, error)
            for callback in self.on_loss:
                callback(ino, error)

    def inherit(self, unreported: Iterable[int], blocked: Iterable[int], error: FsError) -> None:
        """Take over the losses that an earlier process of this client had yet to report."""
        for ino in unreported:
            self._remember(ino, error)
        self.blocked.update(dict.fromkeys(blocked, error))

    def unblock(self, ino: int) -> FsError | None:
        """Allow changes of an inode again; return the error to report if they were blocked."""
        error = self.blocked.pop(ino, None)
        if error is not None:
            self._log.put(Event.LOSS_SEEN, NO_HANDLE, ino)
        return error

    def _remember(self, ino: int, error: CfsError) -> None:
        self.inos.add(ino)
        self._since_sync.add(ino)
        self.unreported[ino] = error
        if len(self.unreported) > UNREPORTED_MAX:
            del self.unreported[next(iter(self.unreported))]
        self._happened(ino)

    def note_locks(self, ino: int) -> None:
        """Record that the locks on a file were lost."""
        self._locked_files += 1
        self._happened(ino)

    def report(self, ino: int) -> None:
        """For an fsync, raise EIO if the inode has a loss that no fsync has reported."""
        error = self.unreported.pop(ino, None)
        if error is not None:
            self._log.put(Event.LOSS_SYNCED, ino)
            raise loss_error(error)

    def report_all(self) -> None:
        """For a sync of the whole client, raise EIO once for losses that no fsync has reported."""
        inos = sorted(self._since_sync & self.unreported.keys())
        self._since_sync.clear()
        if inos:
            raise FsError(
                errno.EIO,
                f"changes were lost since the last sync: check inode {inos[0]}"
                + (f" and {len(inos) - 1} more, which the log lists" if inos[1:] else ""),
            )

    def summary(self) -> LossReport | None:
        """Return the totals for `cfs status`, or None if nothing was lost recently."""
        age_s = trio.current_time() - self._last_at
        if age_s >= LOSSES_SHOWN_S:
            return None
        return LossReport(
            changed=len(self.inos),
            locked=self._locked_files,
            age_s=int(age_s),
            inos=tuple(self._recent),
        )

    def _happened(self, ino: int) -> None:
        self._last_at = trio.current_time()
        if ino not in self._recent:
            self._recent.append(ino)
