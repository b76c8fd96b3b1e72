"""Runs the simulation of slow links in a subprocess, because it changes global state."""

import subprocess
import sys

import pytest

from tests.sim.slow_links import SCRIPTS


@pytest.mark.acceptance
@pytest.mark.parametrize("name", [*(script.__name__ for script in SCRIPTS), "drawn:1", "drawn:2"])
def test_a_client_on_a_slow_link_loses_nothing(name: str) -> None:
    command = [sys.executable, "-m", "tests.sim.slow_links", name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
