"""Simulates placement group splits among faults: `python -m tests.sim.splitting SEED`."""

from __future__ import annotations

import random
import sys

import trio

from cfs.core.errors import CfsError
from tests.sim.cluster import Shape
from tests.sim.faults import Fault, Nemesis
from tests.sim.run import Options, run_seed

WORK_S = 8.0
FAULTS = (
    "kill",
    "power",
    "power_metas",
    "split",
    "hand_over",
    "client_freeze",
    "client_cut",
    "disk_lost",
    "storage_out",
    "leave",
    "collect",
)


async def split_groups(nemesis: Nemesis, _rng: random.Random, _length: float) -> None:
    """Triple the placement groups as soon as the cluster allows it, and spread them."""
    operator = nemesis.operator
    count = 3 * (await operator.command("groups_get"))["groups"]
    with trio.fail_after(300):
        while (await operator.command("groups_get"))["groups"] < count:
            try:
                await operator.command("groups_set", count=count)
            except CfsError:
                nemesis.counts["splits refused"] += 1
                await trio.sleep(0.5)
    nemesis.counts["splits"] += 1
    await operator.job("rebalance")


def among_faults(seed: int) -> None:
    Nemesis._split_groups = split_groups
    rng = random.Random(seed)
    kinds = ["split_groups", "join", "join", "split_groups", *rng.sample(FAULTS, 4)]
    schedule = [
        Fault(rng.uniform(0.5, WORK_S - 2), kind, rng.uniform(0.2, 3), rng.getrandbits(32))
        for kind in kinds
    ]
    shape = Shape(storages=4, shards=1, groups=2)
    options = Options(seed=seed, work_s=WORK_S, schedule=schedule, shape=shape, plan={"logs": 3})
    report = run_seed(options)
    assert not report.violations, report.violations
    assert report.counts["splits"] == 2
    print("held:", *kinds[4:], f"({report.counts['splits refused']} splits refused)")


if __name__ == "__main__":
    among_faults(int(sys.argv[1]))
