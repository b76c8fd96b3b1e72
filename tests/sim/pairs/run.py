"""Draws a seed's features and steps, runs them, and counts the pairs of features that ran."""

from __future__ import annotations

import dataclasses
import importlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from itertools import combinations
from typing import TYPE_CHECKING, Any

import trio

from cfs.core.root import snapshots
from cfs.fs.root.namespace.snapshots import UNDO_TAG
from tests.sim.engine import simulate
from tests.sim.machine import causes
from tests.sim.pairs import (
    classes,
    mishaps,
    notifications,
    protections,
    rights,
    sessions,
    shell,
    steps,
    volumes,
)
from tests.sim.pairs.rig import CODED, MIRRORED, TINY, Rig, Violation
from tests.sim.pairs.timers import SETTLE_S
from tests.sim.trace import Trace

if TYPE_CHECKING:
    from tests.sim.run import Options, Report

Step = Callable[[Rig], Awaitable[bool]]
PAIR = "pair: "
"""The prefix of the counters of pairs."""
DRAWN = (3, 4, 4, 5)
"""The choices for the number of features that a seed draws."""
APART = ("notifications",)
"""The features that are drawn separately, so that the seeds that tests name keep theirs."""
EXTRA_STEPS = 5
RUN_S = 900.0


@dataclasses.dataclass(frozen=True)
class Feature:
    """The steps of a feature. It has run once its last `core` step has taken effect."""

    core: tuple[Step, ...]
    """The steps that every seed with this feature takes, in this order."""
    extra: tuple[Step, ...] = ()


FEATURES = {
    "tiering": Feature((steps.evict,), (steps.evict, steps.recall, steps.remove_tier)),
    "backups": Feature(
        (steps.back_up,), (steps.back_up, steps.back_up, steps.prune, steps.schedule_backups)
    ),
    "second site": Feature(
        (steps.add_secondary,), (steps.fail_over_and_back, steps.force_failover_and_fail_back)
    ),
    "snapshots": Feature((steps.take_snapshot,), (steps.delete_snapshot, steps.schedule_snapshots)),
    "clones": Feature((steps.clone,), (steps.clone,)),
    "trash": Feature((steps.enable_trash,), (steps.undelete,)),
    "quotas": Feature((steps.set_quota,)),
    "key rotation": Feature((steps.rotate_key,), (steps.retire_keys, steps.rotate_key)),
    "added shards": Feature((steps.add_shard,)),
    "S3 versions and locks": Feature(
        (steps.put_version, steps.put_version, steps.put_version),
        (steps.put_version, steps.delete_object, steps.apply_lifecycle, mishaps.check_locks),
    ),
    "snapshot restore": Feature(
        (steps.take_snapshot, steps.overwrite, steps.restore_snapshot),
        (steps.overwrite, steps.abort_restore),
    ),
    "path restore": Feature(
        (steps.back_up, steps.restore_path), (steps.restore_path_during_prune, steps.restore_path)
    ),
    "full restore": Feature((steps.restore_everything,)),
    "metadata restore": Feature(
        (steps.overwrite, mishaps.back_up_metadata, steps.wait, mishaps.restore_metadata),
        (mishaps.release,),
    ),
    "damaged tier": Feature(
        (steps.evict, mishaps.damage_tier), (mishaps.put_back, mishaps.cut_off, steps.append)
    ),
    "damaged backup": Feature(
        (steps.back_up, steps.back_up, mishaps.damage_backup),
        (steps.prune, mishaps.cut_off, mishaps.hide_repository),
    ),
    "volumes": Feature(
        (volumes.use_volume,),
        (
            volumes.remove_volume,
            volumes.restore_volume,
            volumes.commit_garbage,
            volumes.diverge_and_fail_back,
        ),
    ),
    "storage classes": Feature(
        (classes.assign,),
        (classes.assign, classes.delete_and_recover, classes.assign_after_backup, classes.diverge),
    ),
    "revocations": Feature(
        (rights.grant, rights.withdraw), (rights.withdraw_after_backup, rights.withdraw_diverged)
    ),
    "notifications": Feature(
        (notifications.subscribe, notifications.announce),
        (notifications.announce, notifications.remove_after_backup),
    ),
    "wrong clocks": Feature(
        (mishaps.set_wrong_clock,), (mishaps.set_wrong_clock, mishaps.correct_clocks, steps.wait)
    ),
}
FILE_STEPS = (steps.write, steps.append, steps.overwrite, steps.rename, steps.delete)


class PairsRun:
    """One seed: draws features, interleaves their steps, heals, and checks."""

    def __init__(self, options: Options, clock: Any, report: Report, trace: Trace) -> None:
        self.report, self.trace = report, trace
        seed = f"{options.seed}/pairs"
        rng = random.Random(seed)
        self.features = list(options.focus) or draw_features(rng, seed)
        shape = rng.choice((TINY, TINY, TINY, MIRRORED, CODED))
        if "storage classes" in self.features:
            shape = CODED
        elif "wrong clocks" in self.features and shape is TINY:
            shape = MIRRORED
        self.plan = options.steps or draw_steps(rng, self.features)
        self.rig = Rig(seed, shape, clock, trace)

    async def run(self) -> None:
        rig, ran = self.rig, set()
        self.trace.line(f"features: {', '.join(self.features)}")
        async with rig.running(in_volume="volumes" in self.features):
            try:
                with trio.fail_after(RUN_S):
                    await self._take_steps(ran)
                    await finish(rig)
            except* Violation as violations:
                self.report.violations.append(
                    f"{causes(violations)[0]} [{', '.join(self.features)}]"
                )
        self.trace.counts.update(f"{PAIR}{a} + {b}" for a, b in combinations(sorted(ran), 2))

    async def _take_steps(self, ran: set[str]) -> None:
        rig = self.rig
        for step in (steps.write, steps.write):
            await step(rig, 6)
        for step in self.plan:
            title = f"step {getattr(step, 'func', step).__name__}"
            self.trace.line(title)
            self.report.operations += 1
            try:
                if not await step(rig):
                    continue
            except steps.StaysFailedOver:
                return
            rig.oracle.release_unpromised()
            volumes.check_keys(rig)
            rights.check(rig)
            notifications.check(rig)
            await sessions.check(rig)
            self.report.checked += 1
            self.trace.counts[title] += 1
            ran.update(name for name, feature in FEATURES.items() if step is feature.core[-1])


def draw_features(rng: random.Random, seed: str) -> list[str]:
    """Draw a seed's features."""
    drawn = rng.sample([name for name in FEATURES if name not in APART], rng.choice(DRAWN))
    return drawn + [name for name in APART if random.Random(f"{seed}/{name}").random() < 0.2]


def draw_steps(rng: random.Random, features: list[str]) -> list[Step]:
    """Interleave the features' steps with each other and with changes to files."""
    queues = [list(FEATURES[name].core) for name in features]
    for queue, name in zip(queues, features, strict=True):
        extra = FEATURES[name].extra
        queue.extend(rng.sample(extra, rng.randint(min(1, len(extra)), len(extra))))
    queues.append(rng.choices(FILE_STEPS, k=EXTRA_STEPS))
    order = [queue for queue in queues for _ in queue]
    rng.shuffle(order)
    return [queue.pop(0) for queue in order]


async def finish(rig: Rig) -> None:
    """Let every deleter act, end the faults, and check the data and the protections."""
    rig.trace.line("finishing")
    await trio.sleep(SETTLE_S)
    rig.s3.unreachable.clear()
    await mishaps.correct_clocks(rig)
    if await mishaps.release(rig):
        await trio.sleep(SETTLE_S)
    await protections.check_schedules(rig)
    await protections.check_settings(rig, rig.primary)
    await rig.check()
    await protections.check_replica(rig)
    await volumes.check_namespace(rig)
    protections.check_audit(rig)
    local = snapshots.ready(rig.primary.cluster.root().state, local=True)
    rig.require(not any(s.schedule.startswith(UNDO_TAG) for s in local), "an undo snapshot stays")


def warm_up(tracing: Callable[..., Trace]) -> None:
    """Load and compile what runs need, once for all those that are forked from this process."""

    async def main(clock: Any) -> None:
        rig = Rig("warm-up", TINY, clock, tracing(clock, show=False))
        async with trio.open_nursery() as nursery:
            await rig.primary.start(nursery)
            for step in (steps.write, steps.take_snapshot, steps.clone, steps.overwrite):
                await step(rig)
            await rig.check()
            nursery.cancel_scope.cancel()

    for group in ("admin", "backup"):
        shell.parser(group)
    for module in ("cli.quorum_probe", "fs.recovery.full_restore", "fs.recovery.path_restore"):
        importlib.import_module(f"cfs.{module}")
    simulate(main, 0)


def coverage(counts: Counter[str]) -> str:
    """Summarize the counters of pairs over many seeds."""
    names = [f"{a} + {b}" for a, b in combinations(sorted(FEATURES), 2)]
    seeds = sorted((counts[PAIR + name], name) for name in names)
    covered = [count for count, _ in seeds if count]
    return (
        f"{len(covered)} of {len(names)} pairs of {len(FEATURES)} features ran together; seeds per "
        f"pair: median {seeds[len(seeds) // 2][0]}, least {seeds[0][0]} ({seeds[0][1]})"
    )
