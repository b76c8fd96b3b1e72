"""Limits the round trips of clients and sites, in subprocesses: the runs change global state."""

import os
import subprocess
import sys

import pytest

LAN = {
    **dict.fromkeys(("create", "rename", "unlink"), 0.5),
    **dict.fromkeys(("append and fsync", "first stat", "first read", "random read"), 1.5),
}
WAN = {
    "no change": 10,
    "a file in each directory": 18,
    "120 small files": 20,
    "a file of 32 MiB": 24,
    "40 scattered chunks": 18,
    "the last pass of a failover": 10,
    "failback after a disaster": 200,
}


@pytest.mark.acceptance
@pytest.mark.parametrize(("name", "limits"), [("lan", LAN), ("wan", WAN)])
def test_each_step_needs_few_round_trips(name: str, limits: dict[str, float]) -> None:
    done = subprocess.run(
        [sys.executable, "-m", f"tests.sim.{name}"],
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
        env={**os.environ, "PYTHONHASHSEED": "0"},
    )
    counts = dict(line.split(": ") for line in done.stdout.splitlines())
    assert counts.keys() == limits.keys(), done.stdout + done.stderr[-4000:]
    assert all(float(counts[step]) <= limit for step, limit in limits.items()), counts
