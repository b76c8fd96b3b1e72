"""Runs the simulations of tenants in a subprocess, because they change global state."""

import subprocess
import sys

import pytest

from tests.sim.tenants import LONG, QUICK


@pytest.mark.parametrize(
    "scenarios", [QUICK, pytest.param(LONG, marks=pytest.mark.acceptance)], ids=["quick", "long"]
)
def test_tenants_are_confined_and_limited(scenarios) -> None:
    command = [sys.executable, "-m", "tests.sim.tenants", *(s.__name__ for s in scenarios)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") == len(scenarios)
