"""Runs the split simulations in subprocesses, because they change global state."""

import os
import subprocess
import sys

import pytest


@pytest.mark.acceptance
@pytest.mark.parametrize("seed", range(1, 9))
def test_placement_groups_split_among_faults(seed):
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.splitting", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    print(done.stdout)
