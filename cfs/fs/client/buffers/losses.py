"""Enters a client's lost changes into its `Ledger`, and sums them up for `cfs status`."""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice

import trio

from cfs.core.api.session import LOSSES_SHOWN_S, LossReport
from cfs.core.errors import CfsError
from cfs.core.ledger import Cause, How, Ledger
from cfs.fs.client.inodes.inode import Inodes

EXAMPLES = 3
"""The number of inodes that `cfs status` names."""
RECENT_MAX = 1000
"""The number of inodes whose losses a mount can describe."""

Route = tuple[tuple[int, bytes], ...]
"""The directory and the name of each step from a mount's root to an inode."""


@dataclass(slots=True)
class Loss:
    """The losses of one inode, and the time of the latest."""

    route: Route
    at: float = 0.0
    changes: bool = False
    locks: bool = False


class Losses:
    """One client's lost changes and locks. Its length is the number of inodes that lost changes."""

    def __init__(self, ledger: Ledger, inodes: Inodes) -> None:
        self.ledger = ledger
        self.on_loss: Callable[[int], None] = lambda _ino: None
        self._inodes = inodes
        self._locked_files = 0
        self.route_to: Callable[[int], Route] | None = None
        """Callback that returns where an inode is, if a mount knows."""
        self.may_be_below: Callable[[int, int], bool] = lambda _ino, _directory: True
        """Callback that returns False if a mount knows that an inode is outside a directory."""
        self.recent: dict[int, Loss] = {}
        """By inode, the latest last."""

    def __len__(self) -> int:
        return self.ledger.inode_count

    def note(self, ino: int, error: CfsError, how: How = How.PLAIN) -> None:
        """Record that an acknowledged change of an inode was not stored."""
        file = self._inodes.file(ino)
        if file is not None and How.IN_KERNEL not in how:
            file.end_intake()
            file.error_count += 1
        if error.errno == errno.ENOENT or (file is not None and not file.has_name):
            how |= How.UNWANTED
        number = errno.EDQUOT if error.errno == errno.EDQUOT else errno.EIO
        self.ledger.lost(ino, Cause(number, str(error)), how)
        if self.ledger.are_final:
            self.show(ino)
            self.on_loss(ino)

    def note_rename(self, directory: int, error: CfsError) -> None:
        """Report the lost rename of a directory on the handles that may be below it."""
        cause = Cause(errno.EIO, f"the rename of directory {directory} was lost: {error}")
        for fh, (ino, _) in self.ledger.handles.items():
            if self.may_be_below(ino, directory):
                self.ledger.path_lost(fh, cause)

    def note_locks(self, ino: int) -> None:
        """Record that the locks on a file were lost."""
        self._locked_files += 1
        self.show(ino, of_locks=True)

    def show(self, ino: int, *, of_locks: bool = False) -> None:
        """Make `cfs status` show a loss of changes, or of locks."""
        loss = self.recent[ino] = self.recent.pop(ino, Loss(()))
        loss.route, loss.at = self.route(ino) or loss.route, trio.current_time()
        loss.changes, loss.locks = loss.changes or not of_locks, loss.locks or of_locks
        if len(self.recent) > RECENT_MAX:
            del self.recent[next(iter(self.recent))]

    def route(self, ino: int) -> Route:
        """Return the last known steps to an inode."""
        inode = self._inodes.get(ino)
        route = () if self.route_to is None else self.route_to(ino)
        return route or (() if inode is None else inode.last_route)

    def keep_route(self, ino: int) -> None:
        """Remember the route of an inode that the kernel forgets, if it can still lose changes."""
        if (inode := self._inodes.get(ino)) is not None:
            inode.last_route = self.route(ino) if inode.has_unstored else ()

    def summary(self) -> LossReport | None:
        """Return the totals for `cfs status`, or None if nothing was lost recently."""
        inos = tuple(islice(reversed(self.recent), EXAMPLES))[::-1]
        if not inos or (age_s := trio.current_time() - self.recent[inos[-1]].at) >= LOSSES_SHOWN_S:
            return None
        return LossReport(changed=len(self), locked=self._locked_files, age_s=int(age_s), inos=inos)
