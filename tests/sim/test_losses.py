"""Runs the simulations of lost fragments in a subprocess, because they change global state."""

import subprocess
import sys


def test_lost_and_missing_fragments_are_reported_and_repaired() -> None:
    command = [sys.executable, "-m", "tests.sim.losses"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "held:" in done.stdout
