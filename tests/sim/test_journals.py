"""Runs the fsync journal simulations in a subprocess, because they change global state."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize("module", ["journals", "queue_journals"])
def test_journaled_writes_are_never_lost(module: str) -> None:
    command = [sys.executable, "-m", f"tests.sim.{module}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "held:" in done.stdout
