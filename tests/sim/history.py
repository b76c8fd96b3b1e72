"""The history of client operations, including which of them may have been lost.

An operation is *strict* if its result is known and must be explained. It is *optional* if it may or
may not have taken effect: its response never arrived, or its client crashed or lost its session
before it was durable. The optional operations of one client on one object form a *chain*, of which
a prefix survives; concurrent operations are unordered. Results in which a client observed its own
optional operations are not checked.
"""

from __future__ import annotations

import dataclasses
import math
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

CHANGES = frozenset(
    {
        "create",
        "mkdir",
        "symlink",
        "unlink",
        "rmdir",
        "rename",
        "link",
        "write",
        "append",
        "truncate",
        "replace",
    }
)


@dataclasses.dataclass(eq=False)
class Op:
    """One recorded client operation on one object, for linearizability checking."""

    index: int
    client: str
    object: str
    kind: str
    args: tuple[Any, ...]
    invoke: float
    ret: float = math.inf
    result: tuple[str, Any] | None = None
    """A recorded file operation's outcome: ("ok", value), ("error", errno), or None if unknown."""
    durable: bool = False
    optional: bool = False
    dropped: bool = False
    doubtful: bool = False
    """Whether this operation may depend on unsynced writes that its client lost while it ran."""
    before: Op | None = None
    """An earlier unsynced file operation that must have survived if this operation did."""

    @property
    def changes(self) -> bool:
        return self.kind in CHANGES

    def __str__(self) -> str:
        state = " optional" if self.optional else " dropped" if self.dropped else ""
        args = tuple(
            f"<{len(a)} {a[:8]!r}>" if isinstance(a, bytes) and len(a) > 24 else a
            for a in self.args
        )
        result = self.result
        if result is not None and isinstance(result[1], bytes):
            result = (result[0], f"<{len(result[1])} {result[1][:12]!r}>")
        return (
            f"{self.index} {self.client} [{self.invoke:.4f}, {self.ret:.4f}] {self.object} "
            f"{self.kind}{args} -> {result}{state}"
        )


class History:
    """The record of all client operations in a simulation, for consistency checking."""

    def __init__(self, clock: Any, trace: Any) -> None:
        self.clock = clock
        self.trace = trace
        self.ops: list[Op] = []
        self.snapshots: list[tuple[str, float, float]] = []
        """Each snapshot's name and the time window in which it was taken: (name, start, end)."""
        self._open: dict[tuple[str, str], list[Op]] = defaultdict(list)
        """Recorded write operations not yet known to be durable, by client and target object."""

    def begin(self, client: str, object_: str, kind: str, *args: Any) -> Op:
        op = Op(len(self.ops), client, object_, kind, args, self.clock.now)
        self.ops.append(op)
        if op.changes:
            self._open.setdefault((client, object_), [])
        self.trace.line(f"op {op}")
        return op

    def end(self, op: Op, result: tuple[str, Any] | None) -> None:
        """Record an operation's result; None means that the outcome is unknown."""
        self.trace.counts[f"op {op.kind}"] += 1
        if result is None:
            if op.changes:
                op.optional = True
            else:
                op.dropped = True
        else:
            op.ret, op.result = self.clock.now, result
            changed = op.changes and result[0] == "ok"
            if op.doubtful:
                op.optional, op.dropped = changed, not changed
            elif changed:
                self._open[op.client, op.object].append(op)
        self.trace.line(f"op {op}")

    def refused(self, op: Op) -> None:
        """Mark a recorded operation as having had no effect, because it exceeded a quota."""
        self.trace.counts["refused by quota"] += 1
        op.ret, op.dropped = self.clock.now, True
        self.trace.line(f"op {op}")

    def saw(
        self, object_: str, kind: str, args: tuple[Any, ...], value: Any, began: float, ended: float
    ) -> None:
        """Record a snapshot's contents as a read at the time the snapshot was taken."""
        op = Op(len(self.ops), "snapshot", object_, kind, args, began, ended, ("ok", value))
        self.ops.append(op)
        self.trace.counts["snapshots compared"] += 1
        self.trace.line(f"op {op}")

    def unsynced(self, client: str, object_: str) -> list[Op]:
        """Return a client's completed but possibly not yet durable changes to one object."""
        return list(self._open[client, object_])

    def synced(self, client: str, ops: Iterable[Op]) -> None:
        """Mark a simulated client's recorded writes as durable after a successful sync."""
        self.trace.synced_by = client
        self.trace.counts["changes made durable"] += 1
        for op in ops:
            op.durable = True
        for key, open_ in self._open.items():
            if key[0] == client:
                self._open[key] = [op for op in open_ if not op.durable]

    def lost(
        self, client: str, object_: str | None = None, *, ended: bool = False, revoked: bool = False
    ) -> None:
        """Mark a client's unsynced changes as possibly lost after a crash, expiry or error.

        This includes changes in flight, which their client can observe before fsync returns. After
        leases were `revoked`, a namespace operation that conflicts is lost on its own.
        """
        for key, chain in list(self._open.items()):
            if key[0] != client or object_ not in (None, key[1]):
                continue
            unanswered = [o for o in self.ops if (o.client, o.object) == key and o.result is None]
            for op in unanswered:
                op.doubtful = True
            gone = chain + [o for o in unanswered if o.changes and not (o.optional or o.dropped)]
            if not gone:
                continue
            first = min((op.invoke, op.index) for op in gone)
            before: Op | None = None
            for place, op in enumerate(chain):  # by completion, which orders equal times
                earlier = [o for o in chain[:place] if o.ret <= op.invoke and o.index < op.index]
                op.optional, op.before, before = True, earlier[-1] if earlier else None, op
                if revoked and key[1] == "tree":
                    op.before = before = None
            for op in self.ops:
                if (op.client, op.object) == key and not op.optional and (op.ret, op.index) > first:
                    if not op.changes or (op.result is not None and op.result[0] == "error"):
                        op.dropped = True
                    elif op.result is None:
                        # After a loss, a write through the open file returns EIO. A truncate has no
                        # handle and succeeds regardless.
                        op.optional, op.before = True, None if op.kind == "truncate" else before
            self._open[key] = []
        if ended:
            for op in self.ops:
                if op.client == client and op.result is None and not op.dropped:
                    if op.changes:
                        op.optional = True
                    else:
                        op.dropped = True

    def by_object(self) -> dict[str, list[Op]]:
        """Group the recorded operations by the object they access, for linearizability checks."""
        grouped: dict[str, list[Op]] = defaultdict(list)
        for op in self.ops:
            if not op.dropped:
                grouped[op.object].append(op)
        return grouped
