"""The operator's accidents with the machines and disks of storage nodes. `faults` schedules them.

Each stays within the redundancy, except `beyond_parity`. That one destroys data, so it follows the
other checks of a run, and has its own.
"""

from __future__ import annotations

import random

import trio

from cfs.core.place.classes import group_of_segment
from cfs.core.root.findings import FindingState
from tests.sim import checks, truth
from tests.sim.changes import Changes
from tests.sim.disks import Pairs, SimDisk

KINDS = ("disk_dropped",)
REPAIR_S = 180.0
REPORT_S = 30.0


def draw(rng: random.Random) -> list[tuple[str, float]]:
    """Return the kinds and durations of the accidents of one run."""
    count = rng.choice((0, 0, 1, 2))
    return [(rng.choice(KINDS), rng.choice((0.5, 1.5, 4.0))) for _ in range(count)]


class Accidents(Changes):
    """The part of the fault injector that plays a careless operator."""

    async def _disk_dropped(self, rng: random.Random, length: float) -> None:
        """Add a second disk to a node, and later delete its path from the configuration."""
        if (machine := self._victim(rng)) is None:
            return
        name = f"{machine.name}-second"
        machine.more_disks[name] = SimDisk(name, capacity=4 * machine.capacity), Pairs()
        machine.kill()
        await trio.sleep(machine.restart_s + length)
        machine.kill()
        del machine.more_disks[name]

    async def beyond_parity(self, rng: random.Random) -> list[str]:
        """Replace more disks than the parity covers; check that exactly the losses are reported."""
        cluster = self.cluster
        used = sorted(truth.referenced(checks.leaders(cluster)))
        if not used or (root := cluster.root()) is None:
            return []
        cluster_map = root._view.map
        members = cluster_map.placement[group_of_segment(cluster_map, rng.choice(used))]
        for node in rng.sample(members, rng.randint(cluster.profile.parity + 1, len(members))):
            machine = cluster.machines[cluster_map.node(node).name]
            machine.cut_power(None)
            machine.lose_disk()
            machine.replace_disk()
            if rng.random() < 0.2:
                rng.choice(cluster.metas()).kill()
            await trio.sleep(rng.choice((0.0, 0.0, 0.3, 1.2)))
        await trio.sleep(2.0)
        try:
            await cluster.wait_healthy(REPAIR_S)
        except trio.TooSlowError:
            return [f"no repair after a loss: waits for {cluster.waits_for}"]
        if violations := await self._check_findings():
            return violations
        await self.upgrades.finish(rng)
        await self.operator.command("accept_losses")
        with trio.move_on_after(REPAIR_S):
            while (await self.operator.status()).health != "ok":  # noqa: ASYNC110 - a poll
                await trio.sleep(1.0)
            await trio.sleep(2 * truth.POLL_S)
            return []
        return [f"not ok after the loss was accepted: {(await self.operator.status()).problems}"]

    async def _check_findings(self) -> list[str]:
        """Check that every lost segment has a finding now, and that soon no other has one."""
        cluster = self.cluster
        deadline = trio.current_time() + REPORT_S
        while True:
            cluster_map = cluster.root()._view.map
            ids = {node.name: node.node_id for node in cluster_map.nodes}
            held = {ids[m.name]: truth.holdings(m) for m in cluster.storages()}
            used = truth.referenced(checks.leaders(cluster))
            lost = {segment for segment in used if truth.spare(cluster_map, segment, held) < 0}
            reported = truth.with_state(cluster, FindingState.OPEN)
            if lost == reported:
                self.counts["lost segments reported"] += len(lost)
                return []
            if lost - reported or trio.current_time() > deadline:
                wrong = sorted(segment.hex() for segment in lost ^ reported)
                return [f"{len(lost)} segments are lost, {len(reported)} reported: {wrong[:3]}"]
            await trio.sleep(1.0)
            await cluster.wait_healthy(REPAIR_S)
