"""Enters a client's lost changes into its `Ledger`, and sums them up for `cfs status`."""

from __future__ import annotations

import errno
import math
from collections import deque
from collections.abc import Callable

import trio

from cfs.core.api.session import LOSSES_SHOWN_S, LossReport
from cfs.core.errors import CfsError
from cfs.core.ledger import Cause, How, Ledger
from cfs.fs.client.inodes.inode import Inodes

EXAMPLES = 3
"""The number of inodes that `cfs status` names."""


class Losses:
    """One client's lost changes and locks. Its length is the number of inodes that lost changes."""

    def __init__(self, ledger: Ledger, inodes: Inodes) -> None:
        self.ledger = ledger
        self.on_loss: Callable[[int], None] = lambda _ino: None
        self._inodes = inodes
        self._locked_files = 0
        self._recent: deque[int] = deque(maxlen=EXAMPLES)
        self._last_at = -math.inf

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

    def note_locks(self, ino: int) -> None:
        """Record that the locks on a file were lost."""
        self._locked_files += 1
        self.show(ino)

    def show(self, ino: int) -> None:
        """Make `cfs status` show a loss."""
        self._last_at = trio.current_time()
        if ino not in self._recent:
            self._recent.append(ino)

    def summary(self) -> LossReport | None:
        """Return the totals for `cfs status`, or None if nothing was lost recently."""
        age_s = trio.current_time() - self._last_at
        if age_s >= LOSSES_SHOWN_S:
            return None
        return LossReport(
            changed=len(self), locked=self._locked_files, age_s=int(age_s), inos=tuple(self._recent)
        )
