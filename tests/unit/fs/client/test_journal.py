"""Tests the durability rule for fsync journal writes; `tests.sim.journals` has full scenarios."""

from __future__ import annotations

import pytest

from cfs.core.api.journal import RecordKept
from cfs.fs.client.buffers.journal import majority

LEADER, FOLLOWER, LATER_TERM = (
    RecordKept(term=5, voters=(1, 2, 3)),
    RecordKept(term=5),
    RecordKept(term=6),
)


@pytest.mark.parametrize(
    ("acks", "nodes"),
    [
        ({3: FOLLOWER, 2: FOLLOWER, 1: LEADER}, [1, 3]),
        ({1: RecordKept(term=5, voters=(1,))}, [1]),
        ({1: LEADER}, []),
        ({2: FOLLOWER, 3: FOLLOWER}, []),
        ({1: LEADER, 2: LATER_TERM}, []),
        ({1: LEADER, 4: FOLLOWER}, []),
        ({1: RecordKept(term=5, voters=(1, 2, 3, 4)), 2: FOLLOWER}, []),
    ],
)
def test_durability_needs_the_leader_and_a_majority_in_its_term(
    acks: dict[int, RecordKept], nodes: list[int]
) -> None:
    assert majority(acks) == nodes
