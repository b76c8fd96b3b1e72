"""Runs the fault-free simulator workloads in a subprocess, because they change global state."""

import subprocess
import sys


def test_work_leaves_no_buffers_in_cycles_and_jobs_may_take_long():
    command = [sys.executable, "-m", "tests.sim.everyday"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "done: stream files clone" in done.stdout
