"""Simulated faults and admin actions that change a cluster's nodes and disks under load.

`faults` schedules them.

Nodes of both roles join and leave, a disk or a storage node is lost permanently, a metadata node's
data is corrupted, data is rebalanced, and snapshots are taken.
"""

from __future__ import annotations

import random
from typing import Any

import trio

from cfs.core.errors import CfsError, NotFound
from tests.sim.history import History
from tests.sim.limits import Limits
from tests.sim.operator import Operator
from tests.sim.upgrades import Upgrades

STORAGES_MAX = 10
METAS_MAX = 7
METAS_MIN = 3
"""The number of metadata nodes that must remain when a simulation drains one."""
RECOVERY_WAIT_S = 20.0
"""Longest wait for offline or recovering metadata nodes before injecting corruption."""
PROFILES = ((1, 1), (2, 1), (3, 1), (1, 2), (2, 2), (3, 2), (4, 2))
REMOVAL_TIMEOUT_S = 150.0
"""How long a simulation waits for a lost storage node's data to be rebuilt elsewhere."""


class Changes:
    """The part of the fault injector that changes the cluster's nodes, disks and settings."""

    cluster: Any
    counts: Any
    history: History
    operator: Operator
    limits: Limits
    upgrades: Upgrades
    damaged: str | None
    tearing: int
    _joined: int
    _leaving: trio.Lock
    _down: Any

    async def _join(self, rng: random.Random, length: float) -> None:
        del length
        if len(self.cluster.storages()) < STORAGES_MAX:
            self._joined += 1
            await self.cluster.admit("storage", f"joined{self._joined}")
            if rng.random() < 0.7:
                await self.operator.job("rebalance")

    async def _leave(self, rng: random.Random, length: float) -> None:
        """Drain and remove a storage node, unless too few would remain."""
        del length
        async with self._leaving:
            await self._drain_and_remove(rng.choice(self.cluster.storages()))

    async def _drain_and_remove(self, machine: Any) -> None:
        """Drain, remove and stop a node; keep it if the cluster refuses."""
        state = await self.operator.job("drain", node=machine.name)
        if state.startswith("not started"):
            return
        try:
            if state == "done":
                await self.operator.command("node_remove", node=machine.name)
        except CfsError:
            state = "not removed"
        if state == "done":
            self.counts[f"{machine.role} nodes left"] += 1
            self.cluster.remove(machine)
            return
        try:
            await self.operator.command("drain_undo", node=machine.name)
        except CfsError as error:
            self.cluster.trace.line(f"drain not undone: {error}")
            if "there is no node" in str(error):  # removed, but the response was lost
                self.cluster.remove(machine)

    async def _meta_join(self, rng: random.Random, length: float) -> None:
        del rng, length
        if len(self.cluster.metas()) < METAS_MAX:
            self._joined += 1
            await self.cluster.admit("meta", f"newmeta{self._joined}")

    async def _meta_leave(self, rng: random.Random, length: float) -> None:
        """Drain and remove a metadata node, adding another first if too few would remain."""
        async with self._leaving:
            if len(self.cluster.metas()) <= METAS_MIN:
                await self._meta_join(rng, length)
                await trio.sleep(2.0)  # wait for the join
            await self._drain_and_remove(rng.choice(self.cluster.metas()))

    async def _meta_damage(self, rng: random.Random, length: float) -> None:
        """Corrupt or erase one metadata node's data, at most once per simulation.

        `Cluster` rebuilds the node.
        """
        if self.counts["metadata disks damaged"]:
            return
        with trio.move_on_after(RECOVERY_WAIT_S) as late:
            while self._meta_recovering():  # noqa: ASYNC110 - polls other tasks
                await trio.sleep(0.1)
        if late.cancelled_caught or self.counts["metadata disks damaged"]:
            return  # another may have been damaged meanwhile
        self.counts["metadata disks damaged"] += 1
        machine = rng.choice(self.cluster.metas())
        lost = rng.random() < 0.4
        if lost or rng.random() < 0.7:
            machine.kill()
        if lost:
            machine.corrupted = True
            machine.lose_disk(including_store=rng.random() < 0.5)
        else:
            machine.corrupt(rng)
        await self._down([machine], length)

    def _meta_recovering(self) -> bool:
        """Return whether a metadata node is down or may have lost acknowledged writes."""
        return self.tearing > 0 or any(
            meta.node is None or any(g.doubtful for g in meta.node.host.groups.values())
            for meta in self.cluster.metas()
        )

    def _victim(self, rng: random.Random) -> Any:
        """Choose the one storage node that may lose data in a run; None if one has already."""
        # A machine that has never run is still being admitted.
        stores = [m for m in self.cluster.storages() if m.lives and self.damaged in (None, m.name)]
        if not stores or self.counts["disks lost"]:
            return None
        machine = rng.choice(stores)
        self.damaged = machine.name
        self.counts["disks lost"] += 1
        return machine

    async def _storage_out(self, rng: random.Random, length: float) -> None:
        """Lose a storage node permanently, replace it if necessary, and remove it."""
        del length
        if (machine := self._victim(rng)) is None:
            return
        self.cluster.lose(machine)
        if len(self.cluster.storages()) < self.cluster.profile.total:
            await self._join(rng, 0.0)
        with trio.move_on_after(REMOVAL_TIMEOUT_S):
            while True:
                try:
                    await self.operator.command("node_remove", node=machine.name)
                except NotFound:  # removed, but the response was lost
                    pass
                except CfsError:
                    if len(self.cluster.storages()) < self.cluster.profile.total:
                        await self._join(rng, 0.0)  # another left meanwhile
                    await trio.sleep(1.0)
                    continue
                self.counts["lost storage nodes removed"] += 1
                return
        raise AssertionError(f"{machine.name} is out and could not be removed")

    async def _disk_lost(self, rng: random.Random, length: float) -> None:
        """Replace a storage node's disk with an empty one."""
        if (machine := self._victim(rng)) is None:
            return
        machine.cut_power(None)
        machine.lose_disk()
        machine.swapped = bool(machine.notes)  # false if no disk was recorded yet
        await self._down([machine], length)

    async def _rebalance(self, rng: random.Random, length: float) -> None:
        del rng, length
        await self.operator.job("rebalance")

    async def _profile(self, rng: random.Random, length: float) -> None:
        """Change the erasure profile and re-encode the stored data."""
        del length
        async with self._leaving:
            node_count = len(self.cluster.storages())
            data, parity = rng.choice([p for p in PROFILES if sum(p) <= node_count])
            self.cluster.parities.add(parity)
            try:
                await self.operator.command("profile_set", data=data, parity=parity)
            except CfsError as error:
                self.cluster.trace.line(f"profile not changed: {error}")
            else:
                await self.operator.job("reencode")

    async def _quota(self, rng: random.Random, length: float) -> None:
        del length
        async with self._leaving:  # one operator
            await self.limits.change(rng)

    async def _upgrade(self, rng: random.Random, length: float) -> None:
        del length
        async with self._leaving:
            await self.upgrades.upgrade(rng)

    async def _level(self, rng: random.Random, length: float) -> None:
        """Raise the feature level to the highest that all processes support."""
        del length
        async with self._leaving:
            await self.upgrades.finish(rng)

    async def _snapshot(self, rng: random.Random, length: float) -> None:
        del length
        name = f"s{rng.randrange(1 << 30)}"
        began = trio.current_time()
        try:
            await self.operator.command("snapshot_create", name=name)
        except CfsError as error:
            self.cluster.trace.line(f"no snapshot: {error}")
        else:
            self.history.snapshots.append((name, began, trio.current_time()))
