"""Runs the fsync journal simulations in a subprocess, because they change global state."""

import subprocess
import sys


def test_journaled_writes_are_never_lost() -> None:
    command = [sys.executable, "-m", "tests.sim.journals"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "held:" in done.stdout
