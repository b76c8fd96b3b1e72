"""Compares the cluster status with the fragments on the disks, throughout a run.

Whenever the status says `ok` or "can lose N", every referenced segment must survive the loss of
that many nodes. The status cannot know of a fault before a heartbeat has reported it, or has stayed
away. Until then, the node counts as holding whatever it should.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import trio

from cfs.core import levels
from cfs.core.ids import SEGMENT_ID_BYTES
from cfs.core.place.classes import group_of_segment
from cfs.core.root import findings
from tests.sim import checks
from tests.sim.engine import inside

POLL_S = 0.5
NOTICED_MS = 15_000
"""The silence after which a node must not count. A stalled leader needs more than the usual 3 s."""

Holdings = dict[bytes, list[tuple[int, int]]]
"""A node's fragments by segment: the index, and the number of fragments that a read needs."""


def referenced(leaders: dict[int, Any]) -> set[bytes]:
    """Return the segments that the shards refer to."""
    return {
        bytes(key[1 : 1 + SEGMENT_ID_BYTES])
        for group in leaders.values()
        for key, _ in group.state.scan(b"r", b"s")
    }


def holdings(machine: Any) -> Holdings | None:
    """Return the fragments in the indexes of a storage node, or None if it cannot list them."""
    if machine.node is None or not machine.node.service._committers:
        return None
    held: Holdings = defaultdict(list)
    try:
        for committer in machine.node.service._committers:
            for segment, index, entry in committer.disk.index.after(b"", 0):
                held[segment].append((index, entry.data))
    except machine.life.version.module("cfs.core.errors").CfsError:
        return None
    return held


def spare(cluster_map: Any, segment: bytes, held: dict[int, Holdings | None]) -> int:
    """Return how many nodes a segment can lose. A node whose holdings are None has its fragment."""
    nodes = [n for n in cluster_map.holders(group_of_segment(cluster_map, segment)) if n in held]
    trusted = sum(held[node] is None for node in nodes)
    found = [(node, *row) for node in nodes for row in (held[node] or {}).get(segment, ())]
    needed = max((data for _, _, data in found), default=1)
    count = len({node for node, _, _ in found})
    if needed > 1:
        count = min(count, len({index for _, index, _ in found}))
    return count + trusted - needed


def with_state(cluster: Any, state: findings.FindingState) -> set[bytes]:
    """Return the segments whose loss has a finding in this state."""
    stored = findings.read_findings(cluster.root().state)
    return {f.segment for f in stored if (f.kind, f.state) == (findings.LOSS, state)}


class StatusJudge:
    """Checks the status of the root leader twice a second, without sending a message."""

    def __init__(self, cluster: Any) -> None:
        self._cluster = cluster
        self._parity = cluster.shape.profile.parity
        self._level = levels.OLDEST
        self._knows_earlier_parities = True
        self.violations: list[str] = []

    async def run(self) -> None:
        """Judge the status until cancelled, or until it is wrong."""
        while not self.violations:
            if not any(machine.pairs.corrupted for machine in self._cluster.metas()):
                self.look()
            await trio.sleep(POLL_S)

    def look(self) -> None:
        """Compare the status with the fragments, if every Raft group has an up-to-date leader."""
        cluster = self._cluster
        leader = next(
            (m for m in cluster.metas() if m.node and m.node.root_server.replica.leads), None
        )
        shards = checks.leaders(cluster)
        if leader is None or len(shards) < cluster.shape.shards:
            return
        server = leader.node.root_server
        groups = (server.replica.group, *shards.values())
        if any(group.applied < cluster.watch.highest.get(group.group, 0) for group in groups):
            return
        with inside(leader):
            status = server.status.describe()
        claim = self._claim(status, is_reencoding=bool(server.replica.degraded()))
        if claim < 0:
            return
        cluster.trace.counts[f"statuses judged ({status.health})"] += 1
        held = {n.node_id: self._held(n) for n in status.nodes if self._counts(n)}
        used = referenced(shards) - with_state(cluster, findings.FindingState.ACCEPTED)
        for segment in sorted(used):
            if (left := spare(status.map, segment, held)) < claim:
                self.violations.append(
                    f"at {cluster.clock.now:.2f} s the status is {status.health} and can lose "
                    f"{claim} nodes, but segment {segment.hex()} only {left}"
                )
                cluster.trace.line(f"VIOLATION {self.violations[-1]}")
                return

    def _claim(self, status: Any, *, is_reencoding: bool) -> int:
        """Return the failures that a status promises to survive; negative if it promises none."""
        parity = status.map.profile.parity
        if parity > self._parity and self._level < levels.INVENTORIES:
            self._knows_earlier_parities = False  # that level cannot store them
        self._parity, self._level = parity, status.map.level
        claim: int = -1 if status.survives is None else status.survives
        if status.health == "ok" and all(len(m) > parity for m in status.map.placement):
            claim = max(claim, parity)
        if is_reencoding and not self._knows_earlier_parities:
            claim -= parity - min(self._cluster.parities)
        return claim

    @staticmethod
    def _counts(node: Any) -> bool:
        is_serving = node.role == "storage" and node.state in ("in", "draining")
        return is_serving and (node.seen_ms_ago or 0) < NOTICED_MS

    def _held(self, node: Any) -> Holdings | None:
        """Return a node's fragments, or None if its last heartbeat is older than its last fault."""
        machine, beat = self._cluster.machines.get(node.name), node.heartbeat
        if machine is None or (held := holdings(machine)) is None or beat is None:
            return None
        lost_ms = max(c.disk.index.lost_ms for c in machine.node.service._committers)
        now = machine.node.process.started_ms, lost_ms
        return held if (beat.started_ms, beat.store.lost_ms) == now else None
