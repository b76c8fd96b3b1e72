"""Runs the simulations of `meta_replicas` in a subprocess, because they change global state."""

import subprocess
import sys

import pytest


def simulate(name: str) -> None:
    command = [sys.executable, "-m", "tests.sim.replica_count", name]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert f"held: {name}" in done.stdout


def test_groups_grow_and_shrink_although_a_node_is_absent() -> None:
    simulate("absent_while_shrinking")


@pytest.mark.acceptance
@pytest.mark.parametrize(
    "name", ["any_two_may_fail", "too_few_nodes", *(f"faults:{seed}" for seed in range(1, 9))]
)
def test_the_replica_count_changes_under_faults(name: str) -> None:
    simulate(name)
