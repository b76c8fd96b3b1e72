"""Tests that deleted inodes are reclaimed in the background in bounded steps."""

from __future__ import annotations

import pytest

from cfs.fs.meta.shard.reaper import BATCH, RECORDS_MIN, STEP_RECORDS, reclaims


@pytest.mark.parametrize("count", [0, 1, 3, BATCH])
def test_an_entry_removes_no_more_for_many_files_than_for_one(count: int) -> None:
    steps = reclaims(range(count))
    assert [step.ino for step in steps] == list(range(count))
    assert sum(step.budget for step in steps) <= STEP_RECORDS
    assert all(step.budget >= RECORDS_MIN for step in steps)
