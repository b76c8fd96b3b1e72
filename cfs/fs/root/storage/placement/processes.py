"""Moves shard replicas between the processes of metadata nodes; runs on the root leader.

`cfs.core.place.processes` plans the moves, and the groups' leaders carry them out (`members`). A
replica or a process is deleted only after those leaders have reported that it no longer votes. That
also applies to a replica whose node was offline while its group moved or shrank.
"""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, NodeState, Role, ShardPlacement
from cfs.core.api.methods import RAFT_DISCARD, DiscardReplica
from cfs.core.api.root import GroupLoad, Heartbeat
from cfs.core.place.processes import Observed, plan
from cfs.core.root import commands, records
from cfs.core.root.records import NodeRecord
from cfs.core.root.settings import read_settings
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.periodic import run_periodically
from cfs.net.ports import Calls
from cfs.net.workers import Worker

POLL_S = 0.5
HEARTBEAT_AGE_S_MAX = 3.0
LAG_MAX = 4096
"""The log entries by which a learner may seem to lag, as heartbeats are up to a second apart."""
CALL_S = 2.0


class ProcessPlacer:
    """Balances the processes of each metadata node, and removes those that have been drained."""

    def __init__(
        self, replica: RootReplica, view: ClusterView, detector: Detector, calls: Calls
    ) -> None:
        self.worker = Worker("process-placement")
        self._replica = replica
        self._view = view
        self._detector = detector
        self._calls = calls
        self._since: dict[ShardPlacement, int] = {}
        """The epoch at which each group's placement was first seen; earlier reports are stale."""

    async def run(self) -> None:
        """Plan and propose moves until cancelled."""
        self._since = {}
        await run_periodically(
            self.poll,
            POLL_S,
            rests=lambda: not self._since,
            worker=self.worker,
            failure_event="process_placement_failed",
        )

    async def poll(self) -> None:
        """Advance the moves between processes by one step."""
        self._replica.sync()
        cluster_map = self._view.map
        beats = self._recent_heartbeats()
        has_processes = any(node.parent for node in cluster_map.nodes)
        can_discard = cluster_map.level >= levels.META_PROCESSES
        if not has_processes and not (can_discard and _strays(cluster_map, beats)):
            self._since = {}
            return
        groups = cluster_map.groups
        self._since = {group: self._since.get(group, cluster_map.epoch) for group in groups}
        metas = [record for record in self._replica.nodes() if record.node.role == Role.META]
        observed = self._observe(metas, beats)
        if has_processes and (changed := tuple(plan(groups, observed))):
            epoch = records.get_counters(self._replica.state).placement_epoch
            await self._replica.propose(commands.PlaceGroups(placement_epoch=epoch, groups=changed))
        elif drained := self._drained(metas, observed):
            await self._replica.propose(commands.RemoveNode(node_id=drained[0]))
        else:
            await self._discard_obsolete(beats, observed)

    def _recent_heartbeats(self) -> dict[int, Heartbeat]:
        oldest = trio.current_time() - HEARTBEAT_AGE_S_MAX
        return {n: beat.heartbeat for n, beat in self._detector.beats.items() if beat.at > oldest}

    def _observe(self, metas: list[NodeRecord], beats: dict[int, Heartbeat]) -> Observed:
        now, grace_s = trio.current_time(), read_settings(self._replica.state).grace_s
        leaving = {
            r.node.node_id
            for r in metas
            if r.node.parent
            if r.resting == NodeState.DRAINING
            or self._detector.silent_s(now, r.node.node_id) >= grace_s
        }
        impaired = {node for beat in beats.values() for node in beat.unreached}
        impaired |= {node for node, beat in beats.items() if beat.full}
        loads: dict[int, dict[int, GroupLoad]] = {}
        # A storage node's claims about Raft groups must not get a replica deleted.
        for node in sorted(beats.keys() & {r.node.node_id for r in metas}):
            for load in beats[node].groups:
                loads.setdefault(load.group, {})[node] = load
        voters: dict[int, frozenset[int]] = {}
        caught_up: set[tuple[int, int]] = set()
        for group, since in self._since.items():
            if self._view.map.is_pending(group.group):
                continue  # a shard that is being added keeps its initial voters
            replicas = loads.get(group.group, {})
            leader = _newest_voter(group, replicas)
            if leader is None or not leader.voters:
                continue
            if any(beats[voter].epoch < since for voter in leader.voters if voter in beats):
                continue  # as leader, that voter would still follow the previous placement
            voters[group.group] = frozenset(leader.voters)
            caught_up |= {
                (group.group, node)
                for node in group.learners
                if node in replicas and replicas[node].applied > max(0, leader.committed - LAG_MAX)
            }
        serving = {r.node.node_id for r in metas if r.node.state == NodeState.IN}
        return Observed(
            node_of={r.node.node_id: r.node.main_id for r in metas},
            usable=serving - leaving - impaired,
            leaving=leaving,
            voters=voters,
            caught_up=caught_up,
        )

    def _drained(self, metas: list[NodeRecord], observed: Observed) -> list[int]:
        """Return the surplus processes that no Raft group needs any more."""
        groups = self._view.map.groups
        if not all(map(observed.is_settled, groups)):
            return []
        needed = {node for group in groups for node in group.voters + group.learners}
        surplus = (r.node for r in metas if r.node.parent and r.resting == NodeState.DRAINING)
        return [node.node_id for node in surplus if node.node_id not in needed]

    async def _discard_obsolete(self, beats: dict[int, Heartbeat], observed: Observed) -> None:
        """Delete the replicas that missed their removal, as after an abandoned move."""
        cluster_map = self._view.map
        for node, group in _strays(cluster_map, beats):
            if node in observed.node_of and observed.is_settled(group):
                request = DiscardReplica(group=group.group, epoch=cluster_map.epoch)
                await self._calls.call(node, RAFT_DISCARD, request, timeout_s=CALL_S)


def _strays(
    cluster_map: ClusterMap, beats: dict[int, Heartbeat]
) -> list[tuple[int, ShardPlacement]]:
    """Return the process and the group of each replica that the cluster map does not list."""
    groups = {group.group: group for group in cluster_map.groups}
    return [
        (node, group)
        for node, beat in sorted(beats.items())
        for load in beat.groups
        if (group := groups.get(load.group)) and node not in group.voters + group.learners
    ]


def _newest_voter(group: ShardPlacement, replicas: dict[int, GroupLoad]) -> GroupLoad | None:
    """Return the report of the voter with the latest term, preferring that of the leader.

    Other replicas do not count: one that restarts while it is recovering skips terms, and if the
    group has dropped it, no leader ever catches up with that term.
    """
    voters = set(group.voters).union(*(load.voters for load in replicas.values()))
    loads = (load for node, load in replicas.items() if node in voters or load.voters)
    return max(loads, key=lambda load: (load.term, load.voters), default=None)
