"""Quorum arithmetic for simple and joint Raft configurations.

Everything is one question: what is the highest value that a majority of the voters, and during
joint consensus a majority of the outgoing ones too, has reached? For log indexes the answer is
the commit index, for times it is when a quorum was last heard, for rounds it is what was confirmed.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable, Mapping

from cfs.core.raft.message import Config

UNBOUNDED = 1 << 62
"""The "infinite" result of a Raft quorum calculation over an empty set of voters.

It imposes no limit.
"""


class Outcome(enum.Enum):
    """The outcome of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority_value(voters: tuple[int, ...], value_of: Callable[[int], int]) -> int:
    """Return the highest value that a majority of `voters` has reached."""
    if not voters:
        return UNBOUNDED
    values = sorted([value_of(voter) for voter in voters])
    return values[(len(values) - 1) >> 1]


def joint_value(config: Config, value_of: Callable[[int], int]) -> int:
    """Return the highest value reached by a quorum, of both voter sets during joint consensus."""
    value = majority_value(config.voters, value_of)
    if config.outgoing:
        return min(value, majority_value(config.outgoing, value_of))
    return value


def majority_vote(voters: Iterable[int], votes: Mapping[int, bool]) -> Outcome:
    """Return the outcome of an election by simple majority; an empty voter set wins.

    In `votes`, True means granted and an absent voter has not answered yet.
    """
    voters = tuple(voters)
    needed = len(voters) // 2 + 1
    granted = sum(votes.get(voter) is True for voter in voters)
    refused = sum(votes.get(voter) is False for voter in voters)
    if granted >= needed or not voters:
        return Outcome.WON
    return Outcome.LOST if len(voters) - refused < needed else Outcome.PENDING


def unanimous(config: Config, votes: Mapping[int, bool]) -> bool:
    """Return whether every voter, both old and new during joint consensus, granted its vote."""
    return all(votes.get(voter) for half in (config.voters, config.outgoing) for voter in half)


def joint_vote(config: Config, votes: Mapping[int, bool]) -> Outcome:
    """Return the outcome of an election that needs a majority of both old and new voters.

    It is won when both halves are won, and lost when either is lost.
    """
    outcomes = {majority_vote(config.voters, votes), majority_vote(config.outgoing, votes)}
    if Outcome.LOST in outcomes:
        return Outcome.LOST
    return Outcome.PENDING if Outcome.PENDING in outcomes else Outcome.WON
