"""Runs promtool, Prometheus's checker for metrics and rules."""

import shutil
import subprocess
from pathlib import Path

import pytest

TOP = Path(__file__).parents[4]
EXECUTABLE = shutil.which("promtool") or shutil.which("promtool", path=TOP / ".venv/bin")


def promtool(*words, text=None):
    """Run promtool, assert that it succeeds, and return its output."""
    if EXECUTABLE is None:
        pytest.skip("needs promtool: packaging/packages.sh test")
    done = subprocess.run(
        [EXECUTABLE, *map(str, words)], input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr
