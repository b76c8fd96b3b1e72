"""Names the slow and hung disks that nodes report, and follows up on avoiding them.

Clients avoid a storage node whose disks are all slow (`capacity.slow_nodes`). A small cluster then
replicates new data, so it is re-encoded afterwards. A metadata node with a slow log leads no group.
"""

from __future__ import annotations

from collections.abc import Iterator

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.root import Heartbeat
from cfs.core.api.store import DiskStat
from cfs.core.place.capacity import slow_nodes
from cfs.core.root import commands
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import has_metadata_peers
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.problems import Cause, Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

POLL_S = 1.0
_SERVING = (NodeState.IN, NodeState.DRAINING)
_CHECK = "check it with dmesg and smartctl"


def describe(node: str, disk: DiskStat) -> str:
    """Return the fact about a slow or hung disk of a storage node."""
    seconds = disk.slow_ms / 1000
    if disk.hung:
        return f"disk {disk.name} of {node} has not answered for {seconds:.0f} s"
    return f"disk {disk.name} of {node} takes {seconds:.1f} s for a sync"


class SlowDisks:
    """The slow disks of the cluster, on the root leader."""

    def __init__(self, replica: RootReplica, view: ClusterView, detector: Detector) -> None:
        self._replica = replica
        self._view = view
        self._detector = detector
        self._was_avoiding = False
        self.slow_logs: tuple[int, ...] = ()
        """The metadata processes whose logs are slow."""
        self._worker = Worker("slow-disks")
        self.feature = Feature(
            workers=[Duty(self._worker, self._run)], troubles=self._hung, notes=self._slow
        )

    async def _run(self) -> None:
        self.slow_logs = ()
        await run_periodically(
            self._poll, POLL_S, rests=True, worker=self._worker, failure_event="root_worker_failed"
        )

    async def _poll(self) -> None:
        beats = list(self._beats())
        self.slow_logs = tuple(node.node_id for node, beat in beats if beat.slow_log_ms)
        stores = {node.node_id: beat.store for node, beat in beats if beat.store is not None}
        if slow_nodes(self._view.map, stores) or any(d.hung for _, d in self._disks()):
            self._was_avoiding = True
        elif self._was_avoiding:
            if self._replica.require().level >= levels.SLOW_DISKS:
                await self._replica.propose(commands.MarkDegraded())
            self._was_avoiding = False

    def _beats(self) -> Iterator[tuple[Node, Heartbeat]]:
        for node in self._view.map.nodes:
            if node.state in _SERVING and (beat := self._detector.beats.get(node.node_id)):
                yield node, beat.heartbeat

    def _disks(self) -> Iterator[tuple[Node, DiskStat]]:
        for node, beat in self._beats():
            yield from ((node, d) for d in (beat.store.disks if beat.store else ()) if d.slow_ms)

    def _hung(self) -> Iterator[Problem]:
        for node, disk in self._disks():
            if disk.hung:
                advice = f"the node serves without it; {_CHECK}, and replace it if it has failed"
                cause = Cause(Role.STORAGE, node.node_id, disk.name)
                yield Problem(kinds.DISK_HUNG, f"{describe(node.name, disk)}: {advice}", cause)

    def _slow(self) -> Iterator[Problem]:
        for node, disk in self._disks():
            if not disk.hung:
                advice = f"new data avoids it where possible; {_CHECK}, and drain it if it fails"
                yield Problem(kinds.DISK_SLOW, f"{describe(node.name, disk)}: {advice}")
        effect = "every change waits for it"
        if has_metadata_peers(self._view.map):
            effect = "other nodes lead its groups where possible"
        for node, beat in self._beats():
            if beat.slow_log_ms:
                yield Problem(
                    kinds.DISK_SLOW,
                    f"the disk of metadata node {node.name} takes {beat.slow_log_ms / 1000:.1f} s "
                    f"for a sync: {effect}; {_CHECK}",
                )
