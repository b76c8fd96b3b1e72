"""A thread-safe history of operations in real time, and a consistency checker for sets.

Each incarnation of a mount daemon is a separate client in the history. When a daemon exits, its
unsynced changes may be lost, and its reads of those changes are not checked. These losses are
recorded after the run, for every daemon that exited.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterable
from typing import Any

from tests.sim.history import History, Op


class _Clock:
    @property
    def now(self) -> float:
        return time.monotonic()


class _Counts:
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.synced_by = ""

    def line(self, text: str) -> None:
        del text


class Journal(History):
    """A thread-safe operation history."""

    def __init__(self) -> None:
        super().__init__(_Clock(), _Counts())
        self._lock = threading.RLock()
        self.held: list[tuple[int, str, float, float]] = []
        """Intervals in which a client certainly held a file lock: (lock, client, start, end)."""
        self.errors: Counter[str] = Counter()
        self.unchecked: set[str] = set()
        """Objects exempt from consistency checks because a client lost the lock on them."""
        self.times: list[tuple[float, str, float]] = []
        """The timing of each successful workload operation: (start, kind, seconds taken)."""

    def took(self, kind: str, began: float) -> None:
        """Record the latency of an operation that has just finished."""
        self.times.append((began, kind, self.clock.now - began))

    def begin(self, client: str, object_: str, kind: str, *args: Any) -> Op:
        with self._lock:
            return super().begin(client, object_, kind, *args)

    def end(self, op: Op, result: tuple[str, Any] | None) -> None:
        with self._lock:
            super().end(op, result)

    def unsynced(self, client: str, object_: str) -> list[Op]:
        with self._lock:
            return super().unsynced(client, object_)

    def synced(self, client: str, ops: Iterable[Op]) -> None:
        with self._lock:
            super().synced(client, ops)

    def lost(self, client: str, object_: str | None = None, *, ended: bool = False) -> None:
        with self._lock:
            super().lost(client, object_, ended=ended)

    def done(self) -> int:
        """Count the recorded workload operations whose outcome is known."""
        with self._lock:
            return sum(op.result is not None for op in self.ops)


def sets(ops: list[Op]) -> list[str]:
    """Check that recorded directory listings are consistent with concurrent file creations.

    A listing is not atomic, so each element is a separate register: it is absent before its
    addition starts, and permanently present once the addition has returned or any client has seen
    it.
    """
    violations = []
    reads = [op for op in ops if op.kind == "read" and op.result is not None and not op.dropped]
    adds = {op.args[0]: op for op in ops if op.kind == "create"}
    seen_at: dict[str, float] = {}
    for read in sorted(reads, key=lambda op: op.ret):
        for name in read.result[1]:  # type: ignore[index]
            seen_at.setdefault(name, read.ret)
    for read in reads:
        listing = read.result[1]  # type: ignore[index]
        for name, op in adds.items():
            present_since = seen_at.get(name, float("inf"))
            if not op.optional and op.result is not None:
                present_since = min(present_since, op.ret)
            if name not in listing and present_since < read.invoke:
                violations.append(f"{read.client} does not see {name} at {read.invoke:.3f}: {op}")
            if name in listing and op.invoke > read.ret:
                violations.append(f"{read.client} sees {name} before it was added: {op}")
        violations += [
            f"{read.client} sees {name}, which was never added" for name in set(listing) - set(adds)
        ]
    return violations
