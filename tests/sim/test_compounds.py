"""Runs the simulation of compound requests in a subprocess, because it changes global state."""

import subprocess
import sys

import pytest


@pytest.mark.acceptance
def test_every_compound_request_holds_under_faults() -> None:
    command = [sys.executable, "-m", "tests.sim.compounds", *map(str, range(1, 7))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    for kind in ("layouts", "following entries", "file's lease", "releases", "with data", "again"):
        assert f"{kind}: " in done.stdout


@pytest.mark.acceptance
def test_requests_without_the_lease_of_a_directory_hold_under_faults() -> None:
    command = [sys.executable, "-m", "tests.sim.compounds", "--paths", "1", "2", "3"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "directories: " in done.stdout
