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


def held(module: str, *arguments: object) -> int:
    """Run a module of the simulator, and count the scenarios that have held."""
    command = [sys.executable, "-m", f"tests.sim.{module}", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    print(done.stdout)
    return done.stdout.count("held:")


@pytest.mark.parametrize(
    "names", [EVERYDAY, pytest.param((), marks=pytest.mark.acceptance)], ids=["everyday", "all"]
)
def test_the_cluster_heals_as_its_status_says(names: tuple[str, ...]) -> None:
    assert held("healing", *names) >= len(EVERYDAY)


def test_the_problems_of_shards_classes_and_the_tier_end_as_their_lines_say() -> None:
    assert held("promises")


@pytest.mark.acceptance
@pytest.mark.parametrize("seed", range(1, 7))
def test_drawn_layouts_heal_when_the_advice_is_followed(seed: int) -> None:
    assert held("layouts", seed)


@pytest.mark.acceptance
def test_300_machines_with_12_disks_each_heal_without_an_operator() -> None:
    assert held("large", 300, 12)


@pytest.mark.parametrize(
    "seed", [2, *(pytest.param(seed, marks=pytest.mark.acceptance) for seed in (1, 3, 4, 5, 6))]
)
def test_unequal_disks_reach_their_optimum_after_any_history(seed: int) -> None:
    assert held("optimum", seed)


@pytest.mark.parametrize(
    "names",
    [
        ("a_disk_hangs_twice", "the_disk_with_the_single_copies_fails"),
        pytest.param((), marks=pytest.mark.acceptance),
    ],
    ids=["everyday", "all"],
)
def test_two_disks_behave_like_a_mirrored_pair(names: tuple[str, ...]) -> None:
    assert held("two_disks", *names) >= 2


@pytest.mark.parametrize(
    "names",
    [("a_full_machine_gets_a_disk",), pytest.param((), marks=pytest.mark.acceptance)],
    ids=["everyday", "all"],
)
def test_the_disks_of_a_machine_are_balanced_in_the_background(names: tuple[str, ...]) -> None:
    assert held("balancing", *names)


@pytest.mark.parametrize(
    "names",
    [("stored_fragments_move_apart",), pytest.param((), marks=pytest.mark.acceptance)],
    ids=["everyday", "all"],
)
def test_disks_may_turn_out_to_share_a_drive(names: tuple[str, ...]) -> None:
    assert held("shared_drives", *names)
