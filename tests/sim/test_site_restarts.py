"""Runs the simulation of site restarts in a subprocess, because it changes global state."""

import os
import subprocess
import sys

import pytest


@pytest.mark.parametrize("seeds", ["1", pytest.param("2 3 4 5", marks=pytest.mark.acceptance)])
def test_replication_resumes_after_restarts_of_either_site(seeds: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.site_restarts", *seeds.split()],
        capture_output=True,
        text=True,
        timeout=1800,
        check=False,
        env={**os.environ, "PYTHONHASHSEED": "0"},
    )
    assert done.stdout.count(": passed") == len(seeds.split()), done.stdout + done.stderr[-4000:]
