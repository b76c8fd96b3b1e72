"""Runs the simulations of storage classes in subprocesses, because they change global state."""

import os
import subprocess
import sys

import pytest

from tests.sim.classes import SCENARIOS
from tests.unit.seeds import rare

SEEDS = [1, *rare(*range(2, 13))]


@pytest.mark.parametrize("case", [*SEEDS, *SCENARIOS])
def test_data_reaches_its_class(case):
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.classes", str(case)],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    print(done.stdout)
