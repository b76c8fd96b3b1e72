"""Explores the fate of uncommitted data exhaustively, and shows that each rule is needed."""

from __future__ import annotations

from typing import Any

import pytest

from cfs.core.leases.fate import Fate, State, Tenure, Verdict
from cfs.core.meta import last_writer
from tests.model.fate_world import FILE, OTHER_FILE, World, explore
from tests.model.lease_world import Violation

LOCKS = {
    "on the file": (FILE, False),
    "inherited": (FILE, True),
    "in another shard": (OTHER_FILE, False),
}
SMALL = ((2, 2, 1),)
"""The numbers of writes, of the rival's steps and of faults."""
LARGE = ((2, 3, 2),)


@pytest.mark.slow
@pytest.mark.parametrize("lock", LOCKS)
@pytest.mark.parametrize(
    "bounds", [*SMALL, *(pytest.param(b, marks=pytest.mark.acceptance) for b in LARGE)], ids=str
)
def test_data_is_stored_unless_a_rival_could_notice(lock: str, bounds: tuple[int, ...]) -> None:
    count, seen = explore(World(*LOCKS[lock], *bounds))
    print(f"{count:,} states")
    assert {state for state, _ in seen} == set(State)
    assert {verdict for _, verdict in seen} == set(Verdict)


def _granted_with(**facts: Any) -> Any:
    granted = Fate.granted
    return lambda fate, grant: granted(fate, grant._replace(**facts))


def _without_locks(write: Any) -> Any:
    return lambda fate, program, *_locks: write(fate, program)


def _always_locked(write: Any) -> Any:
    tenure = Tenure(frozenset({OTHER_FILE}))
    return lambda fate, program, locks, _tenure: write(fate, program, locks, tenure)


def _ignore(*_arguments: Any) -> None:
    pass


def _forgets_all(fate: Fate) -> None:
    fate.sent = fate.unsent = State.CLEAN
    fate.sent_locks = fate.unsent_locks = frozenset()


def _forgets_sent_locks(fate: Fate) -> None:
    fate.sent, fate.unsent, fate.unsent_locks = fate.state, State.CLEAN, frozenset()


APPEARS, OVERWRITES, NEEDLESS = "appears under", "overwrites", "without a rival"
MISTAKES = {
    "a released lock": (Fate, "locks_ended", _ignore, "on the file", APPEARS),
    "the locks of a write": (Fate, "write", _without_locks(Fate.write), "inherited", APPEARS),
    "the writer's locks": (Fate, "write", _without_locks(Fate.write), "in another shard", APPEARS),
    "an unlock": (Fate, "write", _always_locked(Fate.write), "in another shard", NEEDLESS),
    "the locks of a flush": (Fate, "send", _forgets_sent_locks, "inherited", APPEARS),
    "the locks of later data": (Fate, "stored", _forgets_all, "inherited", APPEARS),
    "another shard": (
        Fate,
        "granted",
        _granted_with(knows_locks=True),
        "in another shard",
        APPEARS,
    ),
    "another writer": (Fate, "granted", _granted_with(own_since=0), "inherited", OVERWRITES),
    "an unanswered commit": (last_writer, "own_since", lambda *_: 0, "inherited", NEEDLESS),
}
"""For each fact that a mistake overlooks: the replaced function, the lock and the violation."""


@pytest.mark.acceptance
@pytest.mark.parametrize("overlooked", MISTAKES)
def test_each_rule_is_needed(overlooked: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, replacement, lock, problem = MISTAKES[overlooked]
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(Violation, match=problem):
        explore(World(*LOCKS[lock], 2, 3, 2))
