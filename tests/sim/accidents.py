"""The operator's accidents with machines and disks. `faults` schedules them.

Each stays within the redundancy, except `beyond_parity`. That one destroys data, so it follows the
other checks of a run, and has its own.
"""

from __future__ import annotations

import random

import trio

from cfs.core import levels
from cfs.core.api.incarnations import DiskMark
from cfs.core.place.classes import group_of_segment
from cfs.core.root import incarnations
from cfs.core.root.findings import FindingState
from tests.sim import checks, truth
from tests.sim.changes import METAS_MIN, Changes
from tests.sim.disks import Pairs, SimDisk
from tests.sim.images import Image
from tests.sim.machine import Machine

NEED_NEWEST_LEVEL = ("reverted", "cloned", "removed_returns")
KINDS = ("disk_dropped", "reverted", *NEED_NEWEST_LEVEL)
RECORDED_S = 10.0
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

    async def _reverted(self, rng: random.Random, length: float) -> None:
        """Put a storage machine, or only its disk, back to a snapshot."""
        if (machine := self._victim(rng)) is None or not (marks := _marks(machine)):
            return
        image, node_id = Image(machine), machine.home.membership().node_id
        await trio.sleep(length)
        with trio.move_on_after(RECORDED_S) as unchanged:
            while not self._is_noticeable(node_id, marks):  # noqa: ASYNC110 - a poll
                await trio.sleep(0.1)
        if unchanged.cancelled_caught or machine.name not in self.cluster.machines:
            return
        machine.cut_power(None)
        rng.choice((image.restore, image.restore_disk))(machine)
        machine.disk.capacity = machine.capacity  # another fault may have filled it in the image
        self.counts["machines reverted"] += 1

    def _is_noticeable(self, node_id: int, marks: list[DiskMark]) -> bool:
        """Return whether every future root leader must notice a revert to these marks."""
        root = self.cluster.root()
        if root is None or any(meta.pairs.corrupted for meta in self.cluster.metas()):
            return False
        stored = incarnations.read(root.state, node_id)
        if stored and root._view.map.level >= levels.UNCLEAN_STOPS:
            return True
        ends = {mark.opening: mark.position for mark in marks}
        return any(ends.get(m.opening, -1) < m.position for m in (stored.disks if stored else ()))

    async def _cloned(self, rng: random.Random, length: float) -> None:
        """Run a copy of a storage machine beside it. Under other faults, the copy may take over."""
        if (machine := self._victim(rng)) is None or not _marks(machine):
            return
        machine.cloned = True
        copy = Image(machine).clone(self.cluster, f"copy-of-{machine.name}")
        await self.cluster.start_outsider(copy)
        await trio.sleep(length)
        while self._has_unrecorded_writes(copy):  # noqa: ASYNC110 - a poll
            await trio.sleep(0.1)
        self.counts["copies refused" if copy.excluded else "copies stopped"] += 1
        copy.kill()

    def _has_unrecorded_writes(self, copy: Machine) -> bool:
        """Return whether a copy has taken over, and the root group does not know that yet."""
        if not copy.up or (root := self.cluster.root()) is None:
            return False
        node_id = copy.home.membership().node_id
        node, stored = root._view.node(node_id), incarnations.read(root.state, node_id)
        has_address = node is not None and node.host == copy.name
        return has_address and (stored is None or stored.address[0] != copy.name)

    async def _removed_returns(self, rng: random.Random, length: float) -> None:
        """Remove a node, and then start it from a snapshot in which it is still a member."""
        async with self._leaving:
            cluster = self.cluster
            is_meta = len(cluster.metas()) > METAS_MIN and rng.random() < 0.7
            machine = rng.choice(cluster.metas() if is_meta else cluster.storages())
            if not machine.node or machine.corrupted or machine.more_disks:
                return
            image = Image(machine)
            await self._drain_and_remove(machine)
        if machine.name in cluster.machines:
            return
        await machine.life.ended.wait()
        image.restore(machine)
        machine.disk.capacity = machine.capacity
        await cluster.start_outsider(machine)
        self.counts["removed nodes started"] += 1
        await trio.sleep(length)
        groups = machine.node.host.groups.values() if is_meta and machine.node else ()
        if any(group.is_leader for group in groups):
            cluster.watch.violate(f"{machine.name} was removed, and leads a group")
        machine.kill()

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
        for node in map(cluster_map.node, members):
            for label in node.labels[:1]:  # a replacement disk starts with its detected class
                await self.operator.command(
                    "disks_label", node=node.name, disk_class=label.disk_class
                )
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


def _marks(machine: Machine) -> list[DiskMark]:
    """Return the history of a storage node's disk; empty unless the node is serving."""
    committers = machine.node.service._committers if machine.node else []
    return list(committers[0].disk.marks()) if committers else []
