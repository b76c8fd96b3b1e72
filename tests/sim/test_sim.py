"""Runs the simulator: regression seeds, new seeds, determinism and seeded bugs.

`tests/README.md` has the policy for failing seeds: a few are reported as a warning and in
`build/sim-failed.txt`, and more fail the test. New seeds are derived from the commit hash, so a
failure is reproducible and every commit tries different ones. `CFS_SIM_MINUTES` extends their time.
"""

import ast
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from tests.unit.seeds import commit_seed

MINUTES = float(os.environ.get("CFS_SIM_MINUTES", "1"))
SAMPLE_BUGS = (
    "readers_not_recalled",
    "link_not_counted",
    "apply_not_deterministic",
    "pinned_while_reclaimed",
)
FAILED_MAX = 5
"""Number of failing random simulations tolerated; a real regression fails many more."""
FAILURE_LOG = Path(__file__).parents[2] / "build" / "sim-failed.txt"


def sim(*arguments):
    """Run the simulator and return its exit code and output."""
    command = [sys.executable, "-m", "tests.sim", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=3600, env=environment, check=False
    )
    return done.returncode, done.stdout[-40_000:] + done.stderr[-4000:]


def failed_seeds(output):
    """Parse the failed seeds from the simulator's output; None if it did not finish."""
    match = re.search(r"^failed: (none|\[.*\]); traces that differ: 0$", output, re.MULTILINE)
    if match is None:
        return None
    return [] if match[1] == "none" else ast.literal_eval(match[1])


@pytest.mark.acceptance
def test_seeds():
    first = commit_seed()
    batches = (
        ("--kept", "--jobs", "2"),
        ("--seeds", f"{first}..{first + 10_000}", "--minutes", str(MINUTES), "--jobs", "2"),
        ("--sites", "--seeds", f"{first % 1_000_000}..{first % 1_000_000 + 3}", "--jobs", "2"),
    )
    failed, report = [], ""
    for batch in batches:
        _, output = sim(*batch)
        print(output)
        seeds = failed_seeds(output)
        assert seeds is not None, output
        failed += seeds
        report += output if seeds else ""
    if failed:
        FAILURE_LOG.parent.mkdir(exist_ok=True)
        FAILURE_LOG.write_text(report)
        text = f"SIMULATOR: seeds {failed} FAILED: python -m tests.sim --seed N; see {FAILURE_LOG}"
        warnings.warn(text, stacklevel=1)
    assert len(failed) <= FAILED_MAX, report


def test_a_seed_passes_and_repeats_its_trace():
    _, output = sim("--seed", "3", "--repeat", "2", "--jobs", "2")
    assert "2 runs" in output
    assert failed_seeds(output) == [], output


def test_two_sites():
    _, output = sim("--sites", "--seed", "1")
    assert failed_seeds(output) == [], output


@pytest.mark.acceptance
def test_seeded_bugs_are_found():
    code, output = sim("--bugs", *SAMPLE_BUGS, "--seeds", "1..10", "--jobs", "2")
    assert code == 0, output
