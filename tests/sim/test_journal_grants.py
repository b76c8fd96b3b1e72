"""The simulator and the crash tests find the deliberate bugs in the engine's grants."""

import re
from pathlib import Path

import pytest

from tests.crash.test_states import crash
from tests.sim.test_sim import require_success

NAMES = re.findall(r"\)\ndef (\w+)\(\)", Path(__file__).with_name("grant_bugs.py").read_text())
APPENDS = "near: " + "; ".join(["append A/foo 200; fsync A/foo"] * 4)


def test_a_replay_includes_the_record_that_is_being_synced():
    require_success("--bugs", "granted_record_in_flight")


@pytest.mark.acceptance
def test_all_deliberate_bugs_are_found():
    require_success("--bugs", *NAMES)


@pytest.mark.acceptance
def test_granted_records_survive_every_crash():
    crash("--case", APPENDS)


@pytest.mark.acceptance
def test_a_crash_finds_an_unsynced_record():
    bug = ("--bug", "granted_record_unsynced", "--kind", "all")
    assert "A/foo has" in crash("--case", APPENDS, *bug, finds=True)
