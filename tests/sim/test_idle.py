"""Runs the scenarios of an idle cluster in a subprocess, because they change global state."""

from tests.sim.idle import SCENARIOS
from tests.sim.test_healing import held


def test_an_idle_cluster_is_quiet_and_events_wake_its_workers() -> None:
    assert held("idle") == len(SCENARIOS)
