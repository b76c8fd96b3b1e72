"""Runs the scenarios of dead disks in a subprocess, because they change global state."""

import subprocess
import sys

import pytest

EVERYDAY = (
    "only_disk_dies",
    "one_machine_heals",
    "an_idle_disk_dies",
    "a_stack_moves_to_a_replacement",
    "an_outage_overlaps_the_reencoding",
)


@pytest.mark.parametrize(
    "names", [EVERYDAY, pytest.param((), marks=pytest.mark.acceptance)], ids=["everyday", "all"]
)
def test_the_cluster_heals_as_its_status_says(names: tuple[str, ...]) -> None:
    command = [sys.executable, "-m", "tests.sim.healing", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") >= len(EVERYDAY)


@pytest.mark.acceptance
@pytest.mark.parametrize("seed", range(1, 7))
def test_drawn_layouts_heal_when_the_advice_is_followed(seed: int) -> None:
    command = [sys.executable, "-m", "tests.sim.layouts", str(seed)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
