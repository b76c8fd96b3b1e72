"""Runs the probes and the fuzzer of `tests.sim.isolation` in a subprocess."""

import ast
import random
import subprocess
import sys

import pytest

from tests.sim.isolation.probes import KINDS
from tests.unit.damage import FUZZ
from tests.unit.seeds import rare

OTHERS = rare(*(kind for kind in KINDS if kind != "tenant"))


def run(*words, timeout_s=600):
    command = [sys.executable, "-m", "tests.sim.isolation", *map(str, words)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr[-6000:]}"
    return done.stdout


@pytest.mark.parametrize("kind", ["tenant", *OTHERS])
def test_a_member_learns_and_changes_nothing_of_other_volumes(kind):
    assert int(run("probe", kind).split()[1]) > 500


@pytest.mark.parametrize("seed", [random.randrange(1 << 30) for _ in range(-(-FUZZ // 10))] or [1])
def test_random_requests_of_a_tenant_break_no_node(seed):
    options = ("--requests", 5000, "--metas", 3) if FUZZ else ("--requests", 600)
    applied = ast.literal_eval(run("fuzz", seed, *options).partition("applied ")[2])
    assert len(applied) >= 10, "too few requests get past the first checks"
