"""The simulator and the crash tests cover the flush of a delegation for a reader."""

import pytest

from tests.crash.test_states import crash
from tests.sim.test_sim import require_success

pytestmark = pytest.mark.acceptance
CASE = (
    "near: mkdir A/d; fsyncdir A; create A/d/part; append A/d/part 300; rename A/d/part A/d/new; "
    "observe A/d; create A/d/next"
)


@pytest.mark.parametrize(
    "name", ["flush_answered_early", "delegation_not_flushed", "released_file_kept"]
)
def test_a_deliberate_bug_is_found(name):
    require_success("--bugs", name, "--seeds", "1..20")


def test_what_a_reader_has_observed_survives_every_crash():
    arguments = "--case", CASE
    print(crash(*arguments))
    bug = "--bug", "flush_answered_early", "--kind", "client"
    assert "lacks" in crash(*arguments, *bug, finds=True)
