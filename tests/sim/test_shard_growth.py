"""Runs the simulations of adding shards in a subprocess, because they change global state."""

import subprocess
import sys

import pytest


def simulate(*names: str) -> None:
    command = [sys.executable, "-m", "tests.sim.shard_growth", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") == len(names)


def test_added_shards_inherit_shared_state_and_receive_directories() -> None:
    simulate("inheritance", "round_in_flight", "racing_removal", "automatic_spreading")


@pytest.mark.acceptance
@pytest.mark.parametrize(
    "name",
    [
        "absent_voter",
        "changes_during_seeding",
        "leader_dies_at_every_step",
        *(f"faults:{seed}" for seed in range(1, 7)),
        *(f"sites:{seed}" for seed in (1, 2)),
    ],
)
def test_shards_are_added_under_faults(name: str) -> None:
    simulate(name)
