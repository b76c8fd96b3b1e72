"""Runs the scenarios of slow and hung disks in a subprocess, because they change global state."""

import subprocess
import sys


def test_slow_and_hung_disks_are_named_and_avoided() -> None:
    command = [sys.executable, "-m", "tests.sim.slow_disks"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") == 3
