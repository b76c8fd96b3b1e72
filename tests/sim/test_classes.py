"""Runs the simulations of storage classes in subprocesses, because they change global state."""

import os
import subprocess
import sys

import pytest

from tests.unit.seeds import rare

SEEDS = [1, *rare(*range(2, 13))]


@pytest.mark.parametrize("seed", SEEDS)
def test_classes_change_among_faults(seed):
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.classes", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    print(done.stdout)
