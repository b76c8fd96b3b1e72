"""Runs the simulations of Kubernetes claims in a subprocess, because they change global state."""

import subprocess
import sys

import pytest


def simulate(*names: str) -> None:
    command = [sys.executable, "-m", "tests.sim.provisioning", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") == len(names)


def test_copies_are_complete_or_absent() -> None:
    simulate("slow_copies", "source_deleted", "misplaced")


def test_a_claim_is_attached_to_one_node() -> None:
    simulate("attachments")


@pytest.mark.acceptance
@pytest.mark.parametrize(
    "name",
    [
        "races",
        "protected_files",
        "many:300",
        "controller_dies:1",
        "controller_dies:3",
        *(f"leader_dies:7:{start}" for start in range(7)),
    ],
)
def test_claims_survive_races_and_failures(name: str) -> None:
    simulate(name)
