"""Runs the scenarios of reverted, copied and removed machines, which change global state."""

import subprocess
import sys

import pytest

EVERYDAY = (
    "storage_reverted",
    "disk_reverted_before_a_heartbeat",
    "closed_disk_reverted_before_a_heartbeat",
    "clean_stops_need_no_comparison",
    "metadata_reverted",
    "all_metadata_reverted",
    "copies_are_refused",
    "removed_nodes_reach_only_storage",
)
FURTHER = (
    "restarts_are_no_reverts",
    "disk_reverted_under_a_new_leader",
    "metadata_majority_reverted",
    "one_of_three_disks_reverted",
    "power_failure_is_no_loss",
    "comparison_yields_to_an_outage",
    "original_returns",
    "removed_nodes_learn_it_later",
)


@pytest.mark.parametrize("names", [EVERYDAY, pytest.param(FURTHER, marks=pytest.mark.acceptance)])
def test_the_cluster_notices_reverted_copied_and_removed_machines(names: tuple[str, ...]) -> None:
    command = [sys.executable, "-m", "tests.sim.copies", *names]
    done = subprocess.run(command, capture_output=True, text=True, timeout=1800, check=False)
    assert done.returncode == 0, done.stdout + done.stderr[-4000:]
    assert done.stdout.count("held:") == len(names)
