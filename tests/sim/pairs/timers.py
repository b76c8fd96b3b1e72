"""Scales the product's timers, so that a run sees every deleter act and costs little CPU time.

Safety must not depend on any of them.
"""

from __future__ import annotations

import gc
import importlib
import random

SCHEDULE_S = 8
"""The interval of scheduled backups and snapshots."""
SETTLE_S = 6.0
"""About how long background work takes to rewrite and delete what it may."""

SLOWER = {
    "tests.sim.watch": {"POLL_S": 60.0},
    "cfs.fs.membership.heartbeat": {"PERIOD_S": 1.0},
    "cfs.fs.membership.reach": {"PERIOD_S": 10.0},
    "cfs.fs.meta.replicas.host": {"FLUSH_S": 3.0},
    "cfs.fs.meta.replicas.ticks": {"TICK_S": 0.4},
    "cfs.fs.root.runtime.replica": {"POLL_S": 1.0},
}
FASTER = {
    "cfs.fs.meta.shard.leader": {"LINGER_S": 0.0},
    "cfs.fs.meta.shard.reaper": {"GATHER_S": 0.0},
    "cfs.fs.meta.shard.trash": {"POLL_S": 2.0},
    "cfs.fs.root.backups.scheduler": {"POLL_S": 2.0, "EVERY_S_MIN": 1, "RETRY_S": SCHEDULE_S},
    "cfs.fs.root.namespace.snapshots": {"POLL_S": 2.0},
    "cfs.fs.root.runtime.sweep": {"AGE_MIN_S": 2},
    "cfs.fs.root.storage.segments.collector": {"GRACE_S": 0.0, "SWEEP_EVERY": 3},
    "cfs.fs.root.storage.segments.compactor": {"PERIOD_S": 2.0, "BRIEF_S": 0.0, "THIN_BYTES": 1},
    "cfs.fs.root.storage.tier.service": {"PINS_S": 2.0},
}


def install(rng: random.Random) -> None:
    """Set the timers of this process."""
    for module, values in (*SLOWER.items(), *FASTER.items()):
        _set(module, **values)
    _set("cfs.fs.root.storage.segments.compactor", STILL_S=rng.choice((0.0, 1.0)))
    collector = importlib.import_module("cfs.fs.root.storage.segments.collector").Collector
    collector.__init__.__kwdefaults__["period_s"] = 2.0
    importlib.import_module("cfs.core.root.snapshots").PERIODS_S["minutely"] = SCHEDULE_S
    gc.collect = lambda *_: 0  # the root leader's collections would cover every simulated machine


def _set(name: str, **values: object) -> None:
    module = importlib.import_module(name)
    for constant, value in values.items():
        assert hasattr(module, constant), f"{name} has no {constant}"
        setattr(module, constant, value)
