"""Simulates rolling software upgrades of a running cluster.

They follow `docs/upgrade.md`, and `faults` schedules them.

The operator upgrades the nodes one at a time, then the mounts, and then either rolls back or
finishes the upgrade. Leaders may crash meanwhile. Old software may be started again afterwards: it
is refused and exits with a specific error, and `Cluster` upgrades it.
"""

from __future__ import annotations

import random
from typing import Any

import trio

from cfs.core.errors import CfsError
from tests.sim.operator import Operator
from tests.sim.versions import NEXT, THIS, Version

UPGRADE_WORK_S = 12.0
"""The minimum duration of the client workload in a simulation that includes an upgrade."""
RESTART_TIMEOUT_S = 20.0
"""How long a simulated rolling upgrade waits for a restarted process before moving on."""
FINISH_S = 60.0
RESTART_S = 0.1
"""Delay between stopping a process and starting its new release in a simulated upgrade."""


class Upgrades:
    """Performs rolling software upgrades of one simulated cluster."""

    def __init__(self, cluster: Any, operator: Operator, world: Any) -> None:
        self._cluster = cluster
        self._operator = operator
        self._world = world
        self._counts = cluster.trace.counts
        self._begun = False

    async def upgrade(self, rng: random.Random) -> None:
        """Simulate a rolling upgrade, then finalize it or roll it back; once per simulation.

        Finalizing raises the feature level.
        """
        if self._begun:
            return
        self._begun = True
        with self._world.staying():
            await self._install(NEXT, rng)
            if rng.random() < 0.3:
                await self._install(THIS, rng)
                self._counts["clusters rolled back"] += 1
            elif await self.finish(rng):
                self._counts["clusters upgraded"] += 1
                if rng.random() < 0.5:
                    await self._start_old_version(rng)

    async def finish(self, rng: random.Random) -> bool:
        """Raise the feature level, with retries; return False on timeout."""
        self._cluster.level_raise_requested = (
            self._cluster.level_raise_requested or self._cluster.version is NEXT
        )
        evict = rng.random() < 0.3
        done = False
        async with trio.open_nursery() as nursery:
            if rng.random() < 0.5:
                nursery.start_soon(self._leaders_die, rng)
            with trio.move_on_after(FINISH_S):
                while not done:
                    try:
                        status = await self._operator.command("upgrade_finish", shut_out=evict)
                        done = status["level"] == status["newest"]
                    except CfsError as error:
                        self._operator.log(f"not finished: {error}")
                        await self._remount()
                        await trio.sleep(0.3)
            nursery.cancel_scope.cancel()
        self._counts["levels raised" if done else "levels not raised"] += 1
        await self._remount()  # restart evicted clients
        return done

    async def _install(self, version: Version, rng: random.Random) -> None:
        """Do a rolling restart of the nodes, and usually the mounts, into a given release."""
        cluster = self._cluster
        cluster.version = version
        nodes = [*cluster.metas(), *cluster.storages()]
        rng.shuffle(nodes)
        for machine in nodes:
            if machine.version is not version:
                await self._replace(machine, version)
                await trio.sleep(0.5 * rng.random())
        if version is THIS or rng.random() < 0.7:
            await self._remount()

    async def _replace(self, machine: Any, version: Version) -> None:
        machine.version, restart_s = version, machine.restart_s
        machine.restart_s = RESTART_S
        machine.kill()
        with trio.move_on_after(RESTART_TIMEOUT_S):
            while machine.node is None or self._cluster.root() is None:  # noqa: ASYNC110
                await trio.sleep(0.1)
        machine.restart_s = restart_s

    async def _remount(self) -> None:
        """Restart the mounts that do not run the installed software version."""
        cluster, world = self._cluster, self._world
        others = [m for m in cluster.clients() if m.up and m.life.version is not cluster.version]
        for machine in others:
            machine.version = cluster.version
            world.leaving.add(machine.name)
        with trio.move_on_after(RESTART_TIMEOUT_S):
            while any(m.up and m.life.version is not cluster.version for m in others):  # noqa: ASYNC110
                await trio.sleep(0.1)
        for machine in others:
            if machine.up and machine.life.version is not cluster.version:
                machine.kill()

    async def _leaders_die(self, rng: random.Random) -> None:
        for _ in range(rng.randrange(1, 4)):
            await trio.sleep(0.4 * rng.random())
            leading = [
                machine
                for machine in self._cluster.metas()
                if machine.node and any(g.is_leader for g in machine.node.host.groups.values())
            ]
            if leading:
                rng.choice(leading).kill()

    async def _start_old_version(self, rng: random.Random) -> None:
        """Downgrade a node after a finalized upgrade, to test that it refuses to run.

        The node is then upgraded again automatically.
        """
        cluster = self._cluster
        machine = rng.choice([*cluster.metas(), *cluster.storages()])
        machine.version = THIS
        machine.kill()
        with trio.move_on_after(RESTART_TIMEOUT_S):
            while machine.version is THIS and machine.name in cluster.machines:  # noqa: ASYNC110
                await trio.sleep(0.1)
            return
        cluster.watch.violate(f"{machine.name} keeps running old software")
