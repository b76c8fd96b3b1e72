"""Keeps the data lanes' operations in the recovery log, so that they survive a killed process.

A program has acted on a queued operation: any new name may be its lock. The next process therefore
sends the operations again (`recovery`), with the commits that are ahead of them. An operation keeps
its sequence number, so it takes effect once.

After a failure or a cancellation, only the lane knows which operations may still run. All that are
pending at that time become *doubtful*, and the next process counts them as lost. So does an
operation that was made under a lock that is lost, because the next process cannot tell whether the
lock's next holder has missed it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.meta import ClientOp
from cfs.core.leases.fate import includes
from cfs.fs.client.programs import Program
from cfs.fs.client.recovery_log import Event, RecoveryLog


class LoggedOp(msgspec.Struct, array_like=True):
    """A pending operation, as passed to a successor process; `PendingOp` explains the fields."""

    shard: int
    op: ClientOp
    chained: bool
    program: Program
    inos: tuple[int, ...]
    versions: dict[int, int] | None
    seq: int = 0
    """The operation's sequence number, or 0 if it has none yet."""
    is_doubtful: bool = False
    locks: frozenset[int] = frozenset()
    """The `Tenure.files` of the operation."""
    moves_directory: bool = False


class QueueLog:
    """The logged operations of one client."""

    def __init__(self, log: RecoveryLog, level: Callable[[], int]) -> None:
        self._log = log
        self._level = level
        self.pending: dict[int, LoggedOp] = {}
        """The operations by key, in the order in which they were queued."""
        self._last_key = self._doubted_key = 0
        self._inherited: set[int] = set()
        """The inodes that the operations of a killed process change."""
        self._resent = trio.Event()
        self.resending = trio.CancelScope()
        """Encloses the request with inherited operations, which the loss of a lock cancels."""

    @property
    def is_enabled(self) -> bool:
        """Whether a successor can follow, and is certain to understand the records."""
        return self._log.is_started and not self.is_too_early

    @property
    def is_too_early(self) -> bool:
        """Whether the cluster's feature level allows a successor that does not know the records."""
        return self._level() < levels.WRITE_GRACE

    def add(self, logged: LoggedOp) -> int:
        """Record a new operation, and return its key."""
        key = self._last_key = self._last_key + 1
        self.pending[key] = logged
        self._write(key)
        return key

    def _write(self, key: int) -> None:
        if self._log.is_started:
            self._log.put_body(Event.OPERATION, key, msgspec.msgpack.encode(self.pending[key]))

    def moves_directory(self, key: int) -> None:
        """Record that an operation is the rename of a directory."""
        if key in self.pending:
            self.pending[key].moves_directory = True
            self._write(key)

    def locks_lost(self, ino: int) -> None:
        """Keep a successor from sending the operations under a file's lock, or later ones."""
        for key, logged in self.pending.items():
            if not logged.is_doubtful and includes(logged.locks, ino, is_holder=True):
                logged.is_doubtful = True
                self._write(key)
                self.resending.cancel()

    def numbered(self, key: int, seq: int) -> None:
        """Record an operation's sequence number, before it is sent."""
        if key in self.pending:
            self.pending[key].seq = seq
            self._log.put(Event.OPERATION_NUMBERED, key, seq)

    def ended(self, key: int) -> None:
        """Forget an operation that is stored, or whose loss is on record."""
        if self.pending.pop(key, None) is not None:
            self._log.put(Event.OPERATION_ENDED, key)

    def doubt(self) -> None:
        """Keep a successor from sending the operations that are pending now."""
        if self.pending and self._doubted_key < self._last_key:
            self._doubted_key = self._last_key
            self._log.put(Event.OPERATIONS_DOUBTFUL, 0)
            for logged in self.pending.values():
                logged.is_doubtful = True

    # --- the operations of a killed process

    def inherit(self, operations: Iterable[tuple[int, LoggedOp]]) -> None:
        """Take over operations with their keys; `resent` must follow if there are any."""
        self.pending = dict(operations)
        self._last_key = max(self.pending, default=0)
        self._inherited = {ino for logged in self.pending.values() for ino in logged.inos}

    @property
    def may_have_journal(self) -> bool:
        """Whether inherited operations may be in a journal, which an acknowledgement would end."""
        return bool(self._inherited) and self._level() >= levels.DIRECTORY_JOURNALS

    def resent(self) -> None:
        """Note that every inherited operation has ended."""
        self._inherited.clear()
        self._resent.set()

    async def wait_for_inherited(self, ino: int) -> None:
        """Wait until no inherited operation needs the lease on an inode."""
        if ino in self._inherited:
            await self._resent.wait()
