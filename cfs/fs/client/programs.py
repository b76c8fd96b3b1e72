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
from collections.abc import Callable
from contextvars import ContextVar

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.ledger import NO_HANDLE, Ledger
from cfs.net.log import LOG

Program = int | None
CURRENT: ContextVar[int] = ContextVar("program")
"""The program whose request the running task serves."""

CLAIMS = (meta.Create, meta.Link, meta.Rename, meta.Unlink, meta.Rmdir)
"""The operations that only one of several competing programs can complete."""
CHANGES = (*CLAIMS, meta.SetAttr, meta.SetXattr, meta.RemoveXattr, meta.Protect, meta.CopyRange)
"""The operations that a fenced program may not send. Its writes are refused when they are made."""


class Programs:
    """The programs of one client that hold locks or are fenced."""

    def __init__(
        self, ledger: Ledger, level: Callable[[], int], on_fenced: Callable[[int], None]
    ) -> None:
        self._level = level
        self._on_fenced = on_fenced
        self.default: Program = None
        """The program of the requests that name none in `CURRENT`."""
        self._ledger = ledger
        self.fenced, self.check, self.refusal = ledger.stopped, ledger.check_program, ledger.refusal
        self.lock_shards: dict[Program, Counter[int]] = {}
        """How many lock records each program has in each shard."""

    @property
    def are_fenceable(self) -> bool:
        """Whether the cluster's feature level allows stopping programs."""
        return self._level() >= levels.WRITE_GRACE

    def current(self) -> Program:
        """Return the program on whose behalf the running task works."""
        return CURRENT.get(self.default)

    def fence(self, program: int, fh: int = NO_HANDLE) -> None:
        """Refuse a program's changes until the handle `fh` is closed, or the program has ended."""
        if self.are_fenceable and self._ledger.stop(program, fh):
            LOG.error("program_fenced", process_session=program, error=str(self.refusal(program)))
            self._on_fenced(program)

    def locked(self, program: Program, shard: int) -> None:
        """Count a new lock record of a program."""
        if program is not None:
            self.lock_shards.setdefault(program, Counter())[shard] += 1

    def unlocked(self, program: Program, shard: int) -> None:
        """Undo one `locked`."""
        if program is not None:
            counts = self.lock_shards[program]
            counts[shard] -= 1
            if not counts[shard]:
                del counts[shard]
            if not counts:
                del self.lock_shards[program]
