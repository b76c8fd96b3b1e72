"""Runs the simulator: regression seeds, new seeds, determinism and seeded bugs.

New seeds are derived from the commit hash, so a failure is reproducible and every commit tries
different ones. `CFS_SIM_MINUTES` extends their time.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.seeds import commit_seed

MINUTES = float(os.environ.get("CFS_SIM_MINUTES", "1"))
BUG_NAMES = re.findall(r"\)\ndef (\w+)\(\)", Path(__file__).with_name("bugs.py").read_text())
"""Read from the source, because importing it would load the whole product."""
TIMEOUT_S = 3600
"""The longest run, 500 seeds of pairs, takes about 2,200 s of CPU time."""


def sim(*arguments):
    """Run the simulator and return its exit code and output."""
    command = [sys.executable, "-m", "tests.sim", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment, check=False
    )
    return done.returncode, done.stdout[-40_000:] + done.stderr[-4000:]


def require_success(*arguments):
    """Run the simulator, which stops at the first failing seed, and return its output."""
    code, output = sim(*arguments, "--jobs", "2")
    assert code == 0, output
    return output


@pytest.mark.acceptance
def test_regression_seeds():
    require_success("--kept")


@pytest.mark.acceptance
@pytest.mark.parametrize("mode", [(), ("--tiny",)])
def test_fixed_seeds(mode):
    require_success(*mode, "--seeds", "101..106")


@pytest.mark.rotation
def test_fresh_seeds():
    first = commit_seed()
    require_success("--seeds", f"{first}..{first + 10_000}", "--minutes", str(MINUTES))


@pytest.mark.rotation
def test_fresh_seeds_with_tiny_limits():
    first = commit_seed()
    require_success("--tiny", "--seeds", f"{first}..{first + 10_000}", "--minutes", str(MINUTES))


@pytest.mark.rotation
def test_fresh_seeds_with_two_sites():
    first = commit_seed() % 1_000_000
    require_success("--sites", "--seeds", f"{first}..{first + 3}")


@pytest.mark.acceptance
def test_two_sites_are_compared_after_the_last_rename():
    require_success("--sites", "--seed", "494403")


def test_a_seed_passes_and_repeats_its_trace():
    assert "2 runs" in require_success("--seed", "3", "--repeat", "2")


@pytest.mark.parametrize(
    "mode", [(), ("--pairs",), pytest.param(("--sites",), marks=pytest.mark.acceptance)]
)
def test_no_metadata_node_waits_for_its_disk_on_the_event_loop(mode):
    assert "1 runs" in require_success("--cold", *mode, "--seed", "1")


@pytest.mark.acceptance
def test_no_transaction_waits_for_the_disk_after_its_names_changed():
    require_success("--cold", "--seed", "5")


def test_a_wait_for_the_disk_on_the_event_loop_is_reported():
    program = """if True:
        from cfs.fs.meta.state import resident
        from tests.sim import loop_waits, run
        resident.SHARD_KINDS = b""
        loop_waits.NOT_SERVING.remove("start_groups")
        print(run.run_seed(run.Options(seed=5, pairs=True, cold=True)).violations)
    """
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=TIMEOUT_S)
    assert "waits for a page at leader.py" in output
    assert "waits for its log at wal.py" in output


def test_two_sites():
    assert "1 runs" in require_success("--sites", "--seed", "1")


@pytest.mark.acceptance
@pytest.mark.parametrize("name", BUG_NAMES)
def test_a_deliberate_bug_is_found(name):
    require_success("--bugs", name, "--seeds", "1..60")


@pytest.mark.parametrize(
    ("arguments", "runs"),
    [((), 2), (("--sites",), 2), (("--pairs",), 2), (("--keep-going",), 9)],
)
def test_the_first_failing_seed_ends_the_run(arguments, runs):
    program = """if True:
        import sys
        from tests.sim import command
        command.load = command.warm_up = lambda *_: None
        fails = lambda job: ["a violation"] * (job.seed == 2)
        command.run_seed = lambda job: command.Report(seed=job.seed, violations=fails(job))
        sys.exit(command.main(sys.argv[1:]))
    """
    command = [sys.executable, "-c", program, "--seeds", "1..9", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1, done
    assert f"\n{runs} runs" in done.stdout, done
    assert "failed: [2]" in done.stdout
