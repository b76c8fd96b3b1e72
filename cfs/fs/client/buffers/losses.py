"""Remembers the acknowledged changes and the locks that a client has lost, until they are reported.

Each handle that is open at the time of a loss reports it once (`handles`). As on Linux, a loss that
no `fsync` has reported yet also goes to the next `fsync` of the file through any handle, even one
that is opened later. The session's renewals carry a summary to the cluster, for `cfs status`.
"""

from __future__ import annotations

import errno
import math
from collections import deque

import trio

from cfs.core.api.session import LOSSES_SHOWN_S, LossReport
from cfs.core.errors import CfsError, FsError
from cfs.fs.client.recovery_log import Event, RecoveryLog

UNREPORTED_MAX = 1 << 18
"""Maximum number of inodes with a loss that awaits an fsync: 16 times the client's cache."""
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
        self._since_sync: set[int] = set()
        self._locked_files = 0
        self._recent: deque[int] = deque(maxlen=EXAMPLES)
        self._last_at = -math.inf

    def __len__(self) -> int:
        return len(self.inos)

    def note(self, ino: int, error: CfsError) -> None:
        """Record that an acknowledged change of an inode was not stored."""
        self.count += 1
        if not self.are_final:
            return
        self._log.put(Event.LOST, ino)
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
