"""A short `make chaos` scenario: real processes in network namespaces, with several faults.

It runs in a subprocess that cleans up when it is terminated. Fault timing depends on the machine,
so a run cannot be reproduced exactly.
"""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.cluster import full

SECONDS = full(60, 14)
TIMEOUT_S = SECONDS + 150
ROOT = Path(__file__).parents[2]


def chaos(seed, scenario="mixed", answers=100):
    """Run a chaos scenario and return (whether it passed, its output)."""
    args = [scenario, "--seconds", str(SECONDS), "--seed", str(seed)]
    process = subprocess.Popen(
        [sys.executable, "-m", "tests.chaos", *args],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=ROOT,
        start_new_session=True,
    )
    try:
        output, _ = process.communicate(timeout=TIMEOUT_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        output, _ = process.communicate(timeout=30)
        return False, f"{output}\nseed {seed} did not end within {TIMEOUT_S} s"
    answered = re.search(r"(\d+) of \d+ ", output)
    return process.returncode == 0 and answered is not None and int(answered[1]) > answers, output


@pytest.mark.acceptance
def test_histories_are_consistent_while_machines_fail():
    passed, output = chaos(seed=5)
    print(output)
    assert passed, output


@pytest.mark.acceptance
def test_jobs_without_fsync_get_no_wrong_result_while_clients_stall():
    passed, output = chaos(seed=1, scenario="jobs", answers=20)
    print(output)
    assert passed, output
