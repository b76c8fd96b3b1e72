"""Knows on whose behalf a change is made, and stops the programs that have lost a lock.

A program that believes that it holds a lock may change any file, and a lock file looks like any
other name. So after such a loss the *program* is fenced: the `Ledger` stops all its changes.

On a mount, a program is a process session (setsid(2)). Nothing smaller is safe, because a script
takes its lock in one child process and works in others. Where the callers cannot be told apart,
they are all one program. The clients of gateways have none, and are never fenced.

A client learns of a loss only when it reaches the shard again. `Session.may_change` holds a
program's changes back until then.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextvars import ContextVar
from typing import NamedTuple, Protocol

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.ids import Ino, shard_of
from cfs.core.leases.fate import ANY_FILE, Tenure
from cfs.core.ledger import NO_HANDLE, Ledger
from cfs.net.log import LOG

Program = int | None
CURRENT: ContextVar[int] = ContextVar("program")
"""The program whose request the running task serves."""
USER: ContextVar[meta.Caller | None] = ContextVar("user", default=None)
"""The user behind that request, if the kernel has checked it; see `meta.Mutate.users`."""

CLAIMS = (meta.Create, meta.Link, meta.Rename, meta.Unlink, meta.Rmdir, meta.Store)
"""The operations that only one of several competing programs can complete."""
CHANGES = (*CLAIMS, meta.SetAttr, meta.SetXattr, meta.RemoveXattr, meta.Protect, meta.CopyRange)
"""The operations that a fenced program may not send. Its writes are refused when they are made."""
RECORDS_MAX = 32
"""The most lock records that a change visits. With more, it counts as made under all of them."""
_NO_FILES: frozenset[int] = frozenset()


class Cause(NamedTuple):
    """The loss for which a program is fenced. Without one, none of its changes is stored."""

    locked: int = 0
    """The file whose exclusive lock it has lost."""
    change: int = 0
    """Otherwise, the number of the change of a name that it has lost."""


UNKNOWN_CAUSE = Cause()


class LockRecord(Protocol):
    """The interface of `OwnerLocks` for a program's `Tenure`."""

    fhs: set[int]

    @property
    def protects_program(self) -> bool: ...


class Programs:
    """The programs of one client that hold locks or are fenced."""

    def __init__(
        self, ledger: Ledger, level: Callable[[], int], on_fenced: Callable[[int, Cause], None]
    ) -> None:
        self._level = level
        self._on_fenced = on_fenced
        self.default: Program = None
        """The program of the requests that name none in `CURRENT`."""
        self._ledger = ledger
        self.fenced, self.check, self.refusal = ledger.stopped, ledger.check_program, ledger.refusal
        self.lock_shards: dict[Program, Counter[int]] = {}
        """How many lock records each program has in each shard."""
        self._records: dict[Program, dict[LockRecord, int]] = {}
        """Those records, with their files."""
        self.changes = 0
        """The number of the latest of the `CHANGES`."""

    @property
    def are_fenceable(self) -> bool:
        """Whether the cluster's feature level allows stopping programs."""
        return self._level() >= levels.WRITE_GRACE

    def current(self) -> Program:
        """Return the program on whose behalf the running task works."""
        return CURRENT.get(self.default)

    def tenure(self, program: Program) -> Tenure:
        """Return the locks on which a program's change may rely now."""
        records = self._records.get(program)
        if records is None:
            return Tenure(_NO_FILES, self.changes)
        if len(records) > RECORDS_MAX:  # one of the files tells it from other such programs
            return Tenure(frozenset({ANY_FILE, next(iter(records.values()))}), self.changes)
        files = frozenset(ino for record, ino in records.items() if record.protects_program)
        return Tenure(files, self.changes)

    def own_locks(self) -> frozenset[int]:
        """Return the `Tenure.files` of the current program."""
        return self.tenure(self.current()).files if self._records else _NO_FILES

    def locking_handles(self) -> Iterator[tuple[int, Collection[int]]]:
        """Yield the program and the handles of each exclusive lock that is held or was lost."""
        for program, records in self._records.items():
            if program:
                yield from ((program, r.fhs) for r in records if r.protects_program)
        yield from ((program, (fh,)) for program, fhs in self.fenced.items() for fh in fhs)

    def fence(self, program: int, cause: Cause = UNKNOWN_CAUSE, fh: int = NO_HANDLE) -> None:
        """Refuse a program's changes until the handle `fh` is closed, or the program has ended."""
        if self.are_fenceable and self._ledger.stop(program, fh):
            LOG.error("program_fenced", process_session=program, error=str(self.refusal(program)))
            self._on_fenced(program, cause)

    def locked(self, program: Program, ino: int, record: LockRecord) -> None:
        """Count a new lock record of a program."""
        if program is not None:
            self.lock_shards.setdefault(program, Counter())[shard_of(Ino(ino))] += 1
            self._records.setdefault(program, {})[record] = ino

    def unlocked(self, program: Program, record: LockRecord) -> None:
        """Undo one `locked`."""
        if program is not None:
            shard = shard_of(Ino(self._records[program].pop(record)))
            counts = self.lock_shards[program]
            counts[shard] -= 1
            if not counts[shard]:
                del counts[shard]
            if not counts:
                del self.lock_shards[program], self._records[program]
