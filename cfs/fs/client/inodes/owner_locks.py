"""The client's record of one owner's locks on a file."""

from __future__ import annotations

from cfs.core.api.meta import LockKind
from cfs.core.meta.records import Range
from cfs.fs.client.programs import Program

Owner = tuple[bool, int]
"""A lock owner: whether it uses flock, and the kernel's owner id."""


class OwnerLocks:
    """The locks that one owner holds on one file."""

    __slots__ = ("busy", "fhs", "is_orphaned", "program", "ranges", "reported", "synced", "unsure")

    def __init__(self, program: Program) -> None:
        self.program = program
        self.ranges: tuple[Range, ...] = ()
        self.reported: tuple[Range, ...] = ()
        """The locked ranges that the shard will record once queued operations are applied."""
        self.fhs: set[int] = set()
        """The handles through which the locks were taken, if the gateway supplied them."""
        self.is_orphaned = False
        """Whether all of them are closed, so that the locks only await their release."""
        self.busy = 0
        """Number of lock requests in flight."""
        self.synced: int | None = None
        """`Queue.lost_count` at the file's first fsync since these locks changed; see `locking`."""
        self.unsure = False
        """Whether the rollback of an interrupted lock request is unconfirmed.

        This forces a full unlock on close.
        """

    @property
    def is_exclusive(self) -> bool:
        """Whether the owner holds a write lock."""
        return any(held.kind == LockKind.WRITE for held in self.ranges)

    @property
    def protects_program(self) -> bool:
        """Whether the program's changes of any file may rely on these locks."""
        return not self.is_orphaned and self.is_exclusive

    def covers(self, fh: int, program: Program) -> bool:
        """Return whether a program's write to the locked file may rely on these locks.

        Any writer may have inherited an exclusive lock.
        """
        is_held = bool(self.ranges) and not self.is_orphaned
        return is_held and (fh in self.fhs or program == self.program or self.is_exclusive)
