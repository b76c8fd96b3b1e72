"""Runs the tiering simulations in a subprocess, because they change global state."""

import subprocess
import sys

import pytest


def simulate(*arguments: str) -> None:
    command = [sys.executable, "-m", "tests.sim.tiering", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert "held:" in done.stdout


def test_tiering_follows_its_policy_and_survives_failures() -> None:
    simulate(
        "cold_hot_and_pinned", "watermarks", "failing_bucket", "lost_objects", "drain_and_repair"
    )


@pytest.mark.acceptance
def test_every_tiering_scenario_and_a_crash_at_every_step() -> None:
    simulate()
