"""Decides whether a stored copy of a mirror is older than its node, newer, or unknown.

A node whose disk has gone back in time makes progress again, and soon overtakes the copies of its
lost history. So a copy is not compared with the node's present state, but with the state in which
the node began its first *run* after the copy's last write. A run lasts from a start to a stop.
A command that rewrites a stopped node is a run too.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

LogEnd = tuple[str, int]
"""A log segment's name, and the offset after its last byte that is not zero."""
NO_LOG: LogEnd = ("", 0)


class Mark(NamedTuple):
    """The progress of a node's state and log."""

    applied: dict[int, int]
    """The applied index of each Raft group in the state store."""
    log: LogEnd


class Run(NamedTuple):
    """One run of a node. Its number is the first part of the positions of its frames."""

    number: int
    start: Mark


class Tail(enum.Enum):
    """The bytes after a copy's last valid frame."""

    CLEAN = enum.auto()
    """There are none, or only the beginning of a frame, which was never acknowledged."""
    ONE_FRAME = enum.auto()
    UNREADABLE = enum.auto()
    """They may hide any number of frames."""


class Ending(NamedTuple):
    """The facts in the last frames of a copy."""

    run: int
    certain: Mark
    """The progress without the last writes, which may not have reached the node's own disk."""
    possible: Mark
    is_complete: bool
    tail: Tail


class Verdict(enum.Enum):
    """The relation of a stored copy to the node's own history."""

    PARTIAL = enum.auto()
    """It was never complete, so nothing can be restored from it."""
    OLDER = enum.auto()
    NEWER = enum.auto()
    """It has acknowledged changes that the node lacks."""
    UNKNOWN = enum.auto()


def judge(ending: Ending, runs: Sequence[Run], *, is_outdated: bool) -> Verdict:
    """Judge a copy by the node's known runs, of which the last is the present one.

    `is_outdated` means that a node has gone on without the copy, and has marked it.
    """
    bound = next((run for run in runs if run.number > ending.run), runs[-1]).start
    is_own = any(run.number == ending.run for run in runs[:-1])
    certain, possible = ending.certain, ending.possible
    # In a known run, a group may have been created again after the copy's last write.
    is_passed = is_own and NO_LOG < possible.log < bound.log
    if certain.log > bound.log or (not is_passed and _has_applied_more(ending, bound.applied)):
        return Verdict.NEWER
    if not ending.is_complete and ending.tail is Tail.CLEAN:
        return Verdict.PARTIAL
    if possible.log > bound.log or (ending.tail is Tail.UNREADABLE and not is_outdated):
        return Verdict.UNKNOWN
    if is_own or bound.applied in (certain.applied, possible.applied):
        return Verdict.OLDER
    if runs[0].number < ending.run and len(runs) > 1:  # the node would remember that run
        return Verdict.NEWER
    return Verdict.OLDER if is_outdated else Verdict.UNKNOWN


def judge_rejected(ending: Ending, applied: Mapping[int, int]) -> Verdict:
    """Judge a copy that the operator has gone on without. It stays until the node has caught up."""
    is_ahead = any(index > applied.get(group, 0) for group, index in ending.certain.applied.items())
    return Verdict.UNKNOWN if is_ahead else Verdict.OLDER


def judge_locked(generation: int, own_generation: int, *, is_created_later: bool) -> Verdict:
    """Judge a copy that needs another master key, by the generations of that key and the node's.

    A generation is 0 if it was not recorded. The copy's age then decides: it `is_created_later`
    than the node's key was stored. An earlier key proves nothing, as histories can part.
    """
    is_newer = generation >= own_generation if generation else is_created_later
    return Verdict.NEWER if is_newer else Verdict.UNKNOWN


def _has_applied_more(ending: Ending, applied: Mapping[int, int]) -> bool:
    if not applied:  # the node has lost its state, unless the last write removed its last group
        return bool(ending.certain.applied and ending.possible.applied)
    return any(index > applied.get(group, index) for group, index in ending.certain.applied.items())
