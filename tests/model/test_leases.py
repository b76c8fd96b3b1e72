"""Explores the lease protocol exhaustively, and shows that each of its rules is needed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from cfs.core.leases import leader
from cfs.core.leases.client import Action, ClientLease, State
from cfs.core.leases.leader import LeaderLease
from tests.model.lease_world import FAULTS, READ, REQUESTS, WRITE, Violation, begin, explore

BOTH = READ | WRITE


class Bounds(NamedTuple):
    modes: tuple[int, ...]
    """The leases with which each client begins."""
    requests: int
    faults: int
    kinds: str = f"{REQUESTS} {FAULTS}"
    is_numbered: bool = True

    def __str__(self) -> str:
        kinds = "all" if REQUESTS in self.kinds and FAULTS in self.kinds else self.kinds
        level = 8 if self.is_numbered else 7
        return f"{self.modes} {self.requests}+{self.faults} {kinds}, level {level}"

    def explore(self) -> set[State]:
        world = begin(
            self.modes, requests=self.requests, faults=self.faults, is_numbered=self.is_numbered
        )
        count, states = explore(world, self.kinds)
        print(f"{self}: {count:,} states")
        return states


RELEASES = Bounds((BOTH, 0), 3, 0, "evict acquire change read drop")
OLD_RELEASES = Bounds((WRITE, 0), 3, 0, "evict acquire drop", is_numbered=False)
UPGRADE = Bounds((WRITE, 0), 2, 1, "evict acquire upgrade", is_numbered=False)
LATE_DROPS = Bounds((0,), 3, 1, "drop read timeout")
DOWNGRADES = Bounds((WRITE, 0), 2, 0)
READERS = Bounds((READ, READ, 0), 2, 0, "read change acquire")
STALLS = Bounds((BOTH, 0), 2, 1, "acquire read stall timeout")
ELECTIONS = Bounds((0, 0), 2, 1, "read acquire election")
IDLE = Bounds((WRITE, 0), 3, 0, "idle acquire")
IDLE_FAULTS = Bounds((WRITE, 0), 2, 1, "idle change election stall")
COPIES = Bounds((0,), 2, 3, "read copy election")
FORGOTTEN = Bounds((0, 0), 2, 0, "read acquire forget")
SILENCES = Bounds((BOTH, 0), 1, 1, "read acquire silence")
SUSPENSIONS = Bounds((WRITE,), 4, 0, "suspend resume acquire")
SUSPENDED_RIVALS = Bounds((WRITE, 0), 3, 0, "suspend resume idle read")
FLUSHES = Bounds((WRITE, 0), 3, 0, "queue stat")
FLUSH_FAULTS = Bounds((WRITE, 0), 2, 1, "queue stat stall")
GIVING_UP = Bounds((WRITE, 0), 3, 0, "queue give_up acquire")
SMALL = (
    FLUSHES,
    FLUSH_FAULTS,
    GIVING_UP,
    SUSPENSIONS,
    SUSPENDED_RIVALS,
    SILENCES,
    FORGOTTEN,
    COPIES,
    IDLE,
    IDLE_FAULTS,
    RELEASES,
    OLD_RELEASES,
    UPGRADE,
    LATE_DROPS,
    DOWNGRADES,
    READERS,
    STALLS,
    ELECTIONS,
)
LARGE = (
    Bounds((WRITE, 0, 0), 3, 0, "queue stat give_up idle"),
    Bounds((WRITE, 0), 3, 0, "queue stat give_up read acquire"),
    Bounds((WRITE, 0), 2, 1, "queue stat give_up acquire timeout stall election"),
    Bounds((WRITE,), 5, 1, "suspend resume acquire idle evict forget timeout"),
    Bounds((WRITE, 0), 4, 0, "suspend resume acquire"),
    Bounds((WRITE, 0), 3, 1, "suspend resume change election stall silence"),
    Bounds((BOTH, 0), 1, 2, "read acquire silence election"),
    Bounds((BOTH, 0), 2, 1),
    Bounds((BOTH, 0), 2, 1, is_numbered=False),
    Bounds((READ, READ), 2, 1),
    Bounds((0, 0), 2, 1, is_numbered=False),
    Bounds((BOTH, 0), 3, 0),
    Bounds((WRITE, 0), 3, 0, is_numbered=False),
    Bounds((BOTH, 0), 1, 2),
    Bounds((BOTH, 0), 4, 0, "evict idle acquire"),
    Bounds((BOTH, 0, 0), 3, 0, "read acquire evict"),
    Bounds((BOTH, 0, 0), 2, 1, "acquire stall election"),
)
"""Each has up to about 300,000 states. One more request or fault multiplies that by 40 to 100."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "bounds", [*SMALL, *(pytest.param(b, marks=pytest.mark.acceptance) for b in LARGE)], ids=str
)
def test_a_trusted_lease_is_on_record_and_covers_nothing_stale(bounds: Bounds) -> None:
    bounds.explore()


def test_the_exploration_reaches_every_state() -> None:
    assert DOWNGRADES.explore() | SUSPENSIONS.explore() == set(State)


def _with(function: Callable[..., Any], **fixed: Any) -> Callable[..., Any]:
    return lambda *args, **given: function(*args, **given | fixed)


def _clears_both_holds(self: ClientLease, newest: int) -> None:
    self.releasing = self.dropping = 0
    self.outdate(newest)


def _ends_the_hold(self: ClientLease) -> Action:
    self.releasing = 0
    self.acquiring += 1
    return Action.SEND


def _released_once(self: ClientLease, newest: int) -> None:
    """Replace `released`, whose count the mistakes would make negative."""
    self.releasing = 0
    self.outdate(newest)


def _spares_every_grant(self: ClientLease, newest: int) -> None:
    self.cutoff = newest


def _ignores_reassertions(self: ClientLease, request: int, _floor: int) -> bool:
    return request > self.cutoff and not (self.dropping or self.releasing)


def _reports_read_unrecorded(
    self: LeaderLease, session: int, writer: Any, modes: int, grant: Any = LeaderLease.grant
) -> int:
    held = grant(self, session, None if writer == session else writer, modes)
    return BOTH if writer == session and session not in self.recalled else held


def _takes_any_reply(self: ClientLease, _request: int) -> None:
    self.is_suspended = False


def _keeps_read(self: ClientLease, newest: int, give_up: Any = ClientLease.give_up) -> Action:
    action = give_up(self, newest)
    if action is Action.SEND:
        self.modes = READ
    return action


MISTAKES = {
    "a refused flush counts": (FLUSHES, LeaderLease, "is_flushed", lambda *_: True),
    "a lease that is given up leaves READ": (GIVING_UP, ClientLease, "give_up", _keeps_read),
    "a resumption overtakes its suspension": (
        SUSPENSIONS,
        ClientLease,
        "is_resumable",
        property(lambda self: self.is_suspended),
    ),
    "a late reply resumes a later suspension": (
        SUSPENSIONS,
        ClientLease,
        "resumed",
        _takes_any_reply,
    ),
    "a release ends later grants": (
        RELEASES,
        leader,
        "is_released",
        lambda holder, session, _before: holder is not None and holder.session == session,
    ),
    "a repeated Acquire takes no latch": (
        RELEASES,
        leader,
        "needs_latch",
        lambda session, writer, acquires: writer != session,
    ),
    "a renewal ends the hold of a release": (
        OLD_RELEASES,
        ClientLease,
        "dropped",
        _clears_both_holds,
    ),
    "an unnumbered release lets grants in": (OLD_RELEASES, ClientLease, "acquire", _ends_the_hold),
    "an abandoned renewal drops leases": (LATE_DROPS, leader, "is_late", lambda *_: False),
    "a downgrade is not recorded": (
        DOWNGRADES,
        LeaderLease,
        "answered",
        _with(LeaderLease.answered, downgrades=False),
    ),
    "an idle lease leaves no READ": (IDLE, LeaderLease, "downgrade", lambda *_: None),
    "a grant survives its recall": (STALLS, ClientLease, "_outdate_recalled", _spares_every_grant),
    "an Acquire overtakes a recall": (DOWNGRADES, LeaderLease, "is_recalled", lambda *_: False),
    "READ is granted during a change": (
        READERS,
        LeaderLease,
        "_is_changed_by_another",
        lambda *_: False,
    ),
    "a machine is forgotten with its cutoffs": (
        FORGOTTEN,
        ClientLease,
        "is_obsolete",
        lambda self, _oldest: self.state is State.NONE,
    ),
    "a delayed reassertion counts": (COPIES, leader, "is_fresh", lambda *_: True),
    "a revoked lease is reasserted": (STALLS, LeaderLease, "is_lost", lambda *_: False),
    "a reply overtakes a reassertion": (
        ELECTIONS,
        ClientLease,
        "is_current",
        _ignores_reassertions,
    ),
    "READ rests on a WRITE lease that is being released": (
        Bounds((WRITE, 0), 3, 0, "evict read change"),
        LeaderLease,
        "grant",
        _reports_read_unrecorded,
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_in_the_machines_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bounds, *patch = MISTAKES[name]
    monkeypatch.setattr(*patch)
    if bounds is OLD_RELEASES:
        monkeypatch.setattr(ClientLease, "released", _released_once)
    with pytest.raises(Violation, match="trusts a"):
        bounds.explore()


@pytest.mark.slow
def test_a_loss_without_a_rival_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LeaderLease, "forfeited", lambda *_: BOTH)
    with pytest.raises(Violation, match="without a rival"):
        Bounds((BOTH,), 0, 2, "election stall").explore()
