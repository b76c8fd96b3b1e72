"""Draws unequal machines and disks, breaks and extends them: `python -m tests.sim.layouts SEED...`.

Only what the status says can be lost is broken. An operator follows the advice of its lines, and
the health must return to `ok` in bounded time, with the redundancy that it claims.
"""

from __future__ import annotations

import random
import sys
from typing import Any

import trio

from tests.sim import healing
from tests.sim.copies import run_scenario, stopped
from tests.sim.healing import MIB
from tests.sim.tier_scene import Scene

EVENTS = 4
HEALED_S = 200
PROFILES = ("1+1", "2+1", "2+2", "4+2")


def draw_disks(rng: random.Random) -> tuple[int, ...]:
    return tuple(rng.choice((48, 64, 160)) * MIB for _ in range(rng.randint(1, 4)))


class Story:
    """The events of one seed."""

    def __init__(self, seed: int) -> None:
        self.__name__ = f"layout{seed}"
        self._rng = rng = random.Random(seed)
        machines = [draw_disks(rng) for _ in range(rng.choice((1, 2, 3, 3, 4, 5)))]
        profile = rng.choice(PROFILES)
        while sum(map(len, machines)) < sum(map(int, profile.split("+"))):
            machines[rng.randrange(len(machines))] += draw_disks(rng)
        self.shape = healing.shape(*machines, profile=profile)
        self._count = len(machines)

    async def __call__(self, scene: Scene) -> None:
        self._scene = scene
        await healing.begin(scene, 1)
        for number in range(EVENTS):
            await self._heal()
            await healing.write_mixed(scene, f"before{number}-")
            await self._happen(await self._heal())
            await trio.sleep(self._rng.uniform(0, 15))
            await self._restart(self._rng.choice(scene.cluster.storages()))
        await self._heal()

    async def _happen(self, status: Any) -> None:
        cluster, rng = self._scene.cluster, self._rng
        machine = rng.choice(cluster.storages())
        disks = status.survives if status.disks_survive is None else status.disks_survive
        event = rng.choice(
            ["machine", *["dead disk"] * 2 * bool(disks), *["loss"] * status.survives]
        )
        cluster.trace.line(f"layout: {event} ({machine.name})")
        if event == "machine":
            await self._add_machine()
            await self._scene.command("job_start", kind="rebalance", spec={})
        elif event == "loss":
            cluster.lose(machine)
        else:
            healing.kill_disk(self._scene, machine.name, rng.randrange(len(machine._all_disks())))

    async def _restart(self, machine: Any) -> None:
        """Interrupt whatever runs. A node whose disks have all failed would not start again."""
        if not any(disk._fail_at for disk in machine._all_disks()):
            async with stopped(self._scene.cluster, machine):
                await trio.sleep(self._rng.uniform(0, 5))

    async def _add_machine(self) -> None:
        self._count += 1
        await self._scene.cluster.admit("storage", f"storage{self._count}", draw_disks(self._rng))

    async def _heal(self) -> Any:
        """Follow the status until it is ok, then check what it claims."""
        await trio.sleep(5)
        for _ in range(HEALED_S // 5):
            status = await self._scene.cluster.operator.status()
            unfinished = {"profile_unfinished", "stacks_deep"}.intersection(status.problem_kinds)
            if status.health == "ok" and not unfinished and not healing.jobs_in(status):
                await healing.check_claims(self._scene, status)
                return status
            await self._follow(status)
            await trio.sleep(5)
        raise AssertionError((status.health, status.problems, healing.jobs_in(status)))

    async def _follow(self, status: Any) -> None:
        kinds = set(status.problem_kinds)
        if kinds & {"rebuild_blocked", "profile_unfilled", "writes_wait"}:
            await self._add_machine()
        elif "stacks_deep" in kinds and not healing.jobs_in(status):
            await self._scene.cluster.operator.job("rebalance")


if __name__ == "__main__":
    for story in map(Story, map(int, sys.argv[1:])):
        run_scenario(story, story.shape, show=False)
        print("held:", story.__name__, flush=True)
