"""The simulator in CI: kept seeds and fresh ones, the same trace, and that it bites.

What a failing seed means for CI is decided in `tests/README.md`: one is told as
a warning and in `build/sim-failed.txt`, more of them stop. Fresh seeds begin where the commit says,
so that a failure is named by its seed and every commit looks elsewhere. `CFS_SIM_MINUTES` gives
them more time.
"""

import ast
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

MINUTES = float(os.environ.get("CFS_SIM_MINUTES", "1"))
BITES = (
    "readers_not_recalled",
    "link_not_counted",
    "apply_not_deterministic",
    "pinned_while_reclaimed",
)
FAILED_MAX = 5
"""Seeds that may fail by chance: what a change breaks fails in many."""
TOLD = Path(__file__).parents[2] / "build" / "sim-failed.txt"


def sim(*arguments):
    """Run the simulator; give its exit code and what it said."""
    command = [sys.executable, "-m", "tests.sim", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=1800, env=environment, check=False
    )
    return done.returncode, done.stdout[-40_000:] + done.stderr[-4000:]


def first_seed():
    """Give a seed that depends on the commit alone."""
    shown = subprocess.run(
        ["git", "rev-parse", "HEAD"],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    return int(shown.stdout[:8] or "1", 16)


def failed_seeds(said):
    """Read which seeds failed from what the simulator said; None: it did not come to its end."""
    found = re.search(r"^failed: (none|\[.*\]); traces that differ: 0$", said, re.MULTILINE)
    if found is None:
        return None
    return [] if found[1] == "none" else ast.literal_eval(found[1])


@pytest.mark.acceptance
def test_seeds():
    first = first_seed()
    batches = (
        ("--kept", "--jobs", "2"),
        ("--seeds", f"{first}..{first + 10_000}", "--minutes", str(MINUTES), "--jobs", "2"),
    )
    failed, told = [], ""
    for batch in batches:
        _, said = sim(*batch)
        print(said)
        seeds = failed_seeds(said)
        assert seeds is not None, said
        failed += seeds
        told += said if seeds else ""
    if failed:
        TOLD.parent.mkdir(exist_ok=True)
        TOLD.write_text(told)
        text = f"SIMULATOR: seeds {failed} FAILED: python -m tests.sim --seed N; see {TOLD}"
        warnings.warn(text, stacklevel=1)
    assert len(failed) <= FAILED_MAX, told


def test_a_few_fresh_seeds():
    first = first_seed()
    code, output = sim("--seeds", f"{first}..{first + 7}", "--jobs", "2")
    seeds = failed_seeds(output)
    assert seeds is not None, (code, output)
    if seeds:
        warnings.warn(f"SIMULATOR: seeds {seeds} FAILED: {output}", stacklevel=1)
    assert len(seeds) < 2, output


def test_same_seed_same_trace():
    code, said = sim("--seed", "3", "--repeat", "4", "--jobs", "2")
    assert "4 runs" in said
    assert "traces that differ: 0" in said, (code, said)


def test_two_sites():
    first = first_seed() % 1_000_000
    code, said = sim("--sites", "--seeds", f"{first}..{first + 3}", "--jobs", "2")
    seeds = failed_seeds(said)
    assert seeds is not None, (code, said)
    if seeds:
        warnings.warn(f"SIMULATOR: with --sites seeds {seeds} FAILED: {said}", stacklevel=1)
    assert len(seeds) < 2, said


@pytest.mark.acceptance
def test_seeded_bugs_are_found():
    code, said = sim("--bugs", *BITES, "--seeds", "1..10", "--jobs", "2")
    assert code == 0, said
