"""Detects metadata replicas that lag behind their Raft group, and groups that do not commit.

Nodes report at different times, and under load thousands of entries commit between two heartbeats.
So indexes are compared with the past, not the present. A replica is late if it has not applied the
entries that its group had committed `LATE_S` before its heartbeat. A group is stuck if its leader
has not committed the entries that were in its log that long ago. Both rules hold for busy and idle
groups alike.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

import msgspec

from cfs.core.api.root import GroupLoad, Heartbeat

LATE_S = 5.0
MARK_S = 1.0
"""The interval between samples of a Raft group's log position.

About `LATE_S / MARK_S` samples are kept.
"""


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of a Raft group leader's term, commit index and last log index."""

    at: float
    term: int
    committed: int
    last: int


class Lag(msgspec.Struct, frozen=True, kw_only=True):
    """The lagging and stuck replicas of one node."""

    late: dict[int, int] = {}
    """The number of Raft log entries for which a node's replica is overdue, by Raft group."""
    stuck: tuple[int, ...] = ()
    """The Raft groups that the node leads and that are not committing entries."""


class Progress:
    """The recent log positions of all Raft groups, sampled from their leaders' heartbeats."""

    def __init__(self) -> None:
        self._marks: dict[int, deque[Mark]] = {}

    def clear(self) -> None:
        """Discard all samples of the Raft groups' log positions."""
        self._marks.clear()

    def note(self, now: float, loads: Iterable[GroupLoad]) -> None:
        """Record the leaders' log positions from a heartbeat."""
        for load in loads:
            if load.role != "leader":
                continue
            marks = self._marks.setdefault(load.group, deque())
            if marks and now - marks[-1].at < MARK_S:
                continue
            marks.append(Mark(at=now, term=load.term, committed=load.committed, last=load.last))
            while len(marks) > 1 and marks[1].at <= now - LATE_S - MARK_S:
                marks.popleft()

    def lag(self, at: float, heartbeat: Heartbeat) -> Lag:
        """Return the lag of a node's replicas, from its heartbeat received at `at`."""
        late: dict[int, int] = {}
        stuck: list[int] = []
        for load in heartbeat.groups:
            mark = self._before(load.group, at - LATE_S)
            if mark is None:
                continue
            if load.applied < mark.committed:
                late[load.group] = mark.committed - load.applied
            if load.role == "leader" and load.term == mark.term and load.committed < mark.last:
                stuck.append(load.group)
        return Lag(late=late, stuck=tuple(stuck))

    def _before(self, group: int, at: float) -> Mark | None:
        return next((m for m in reversed(self._marks.get(group, ())) if m.at <= at), None)
