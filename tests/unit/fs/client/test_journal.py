"""Tests the durability rule for fsync journal writes; `tests.sim.journals` has full scenarios."""

from __future__ import annotations

from unittest import mock

import pytest
import trio

from cfs.core.api.journal import EXTENTS_MAX, JournalId, RecordKept
from cfs.fs.client.buffers.journal import Journal, majority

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


def test_a_write_that_does_not_fit_closes_the_journal_which_is_then_not_whole() -> None:
    name = JournalId(session=1, opened=1, ino=2, data_version=0)
    journal = Journal(name, at=1, router=mock.MagicMock(), commit=mock.Mock())
    journal.whole = True
    commit = mock.Mock(extents=[mock.Mock(length=1)] * (EXTENTS_MAX + 1))
    assert not trio.run(journal.add, commit)
    assert (journal.closed.is_set(), journal.whole, journal.last) == (True, False, commit)
