"""Builds the cluster status: totals, health and a list of problems.

Totals are fetched from the shard leaders at most once a second. A shard that does not respond keeps
its last totals and is reported as a problem. `conditions` and `survival` describe the problems;
this module decides which lower the health (`troubles`) and which do not (`notes`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

import msgspec
import trio

from cfs.core.api import admin, meta, root
from cfs.core.api.cluster import ClusterMap, Node, NodeState, Role
from cfs.core.api.gateways import AddressStatus, GatewayStatus
from cfs.core.api.methods import META_STATFS
from cfs.core.api.root import NodeStatus
from cfs.core.api.tier import TierSummary
from cfs.core.api.workers import WorkerStatus
from cfs.core.errors import CfsError
from cfs.core.ids import ShardId, group_of
from cfs.core.place.capacity import Capacity
from cfs.core.root import records
from cfs.core.root.jobs import read_jobs
from cfs.core.root.settings import read_settings
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster import upgrade
from cfs.fs.root.cluster.health import (
    causes,
    conditions,
    layout,
    replication_lag,
    storage_classes,
    survival,
)
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.rebuilds import Rebuilds
from cfs.fs.root.cluster.health.shared_drives import SharedDrives
from cfs.fs.root.cluster.health.shortfalls import Shortfalls, read_shortfalls
from cfs.fs.root.cluster.health.skew import future_time, skews
from cfs.fs.root.cluster.health.supply import Supply, supplies
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.tasks import open_tasks

TOTALS_AGE_S = 1.0
SPACE_AGE_S = 0.1
"""How long the free space is cached, so that its cost does not grow with the number of clients."""
SPACE_AGE_PER_NODE_S = 0.002
"""The same for each node of a large cluster, where computing it takes longer."""
CALL_TIMEOUT_S = 1.5
CONCURRENT_CALLS = 16
GatewayStates = tuple[tuple[GatewayStatus, ...], tuple[AddressStatus, ...]]


class _DataState(NamedTuple):
    """The state of the stored data, from which several parts of a status derive."""

    supply: list[Supply]
    rebuilds: Rebuilds
    absent: dict[int, survival.Absence]
    known: Shortfalls
    margins: survival.Margins
    shared: SharedDrives


class StatusBuilder:
    """Builds the cluster status report (`root.Status`) on the root Raft leader."""

    def __init__(
        self,
        *,
        node_id: int,
        replica: RootReplica,
        view: ClusterView,
        detector: Detector,
        shards: Shards,
        workers: Callable[[], Iterable[WorkerStatus]],
        outgrown: Mapping[tuple[str, str], str] = MappingProxyType({}),
        jobs: Callable[[], Iterable[WorkerStatus]] = tuple,
        troubles: Callable[[], Iterable[Problem]] = tuple,
        notes: Callable[[], Iterable[Problem]] = tuple,
        tier: Callable[[], TierSummary | None] = lambda: None,
        gateway_workers: Callable[[], Iterable[WorkerStatus]] = tuple,
        gateways: Callable[[], GatewayStates] = lambda: ((), ()),
    ) -> None:
        """`workers` are this process's, and `troubles` and `notes` the problems of the features."""
        self._gateways = gateways
        self._node_id = node_id
        self._replica = replica
        self._view = view
        self._detector = detector
        self._jobs = jobs
        self._troubles = troubles
        self._notes = notes
        self._tier = tier
        self._gateway_workers = gateway_workers
        self._shards = shards
        self._workers = workers
        self._outgrown = outgrown
        self._totals: dict[int, meta.StatFsReply] = {}
        self._silent: tuple[int, ...] = ()
        self._fetched_at = -TOTALS_AGE_S
        self._capacity = Capacity()
        self._space: tuple[float, root.FreeSpace] | None = None
        self.problems: tuple[Problem, ...] = ()
        """The problems in the most recent status."""
        self.table: Table = {admin.WorkerList: self._list_workers}
        self.observed = replication_lag.Observed()
        """The in-memory replication state, which the site's workers update."""

    @property
    def map(self) -> ClusterMap:
        """The current cluster map."""
        return self._view.map

    @property
    def totals(self) -> Collection[meta.StatFsReply]:
        """The last report of each shard."""
        return self._totals.values()

    async def build(self, tolerated: Collection[str] = ()) -> root.Status:
        """Build the cluster status, waiting at most `CALL_TIMEOUT_S` for a shard leader.

        Problems of the `tolerated` kinds are omitted, and do not lower the health.
        """
        await self._fetch_totals()
        return self.describe(tolerated)

    def describe(self, tolerated: Collection[str] = ()) -> root.Status:
        """Build the cluster status with the totals that the shards have last reported."""
        cluster_map, state, now_ms = self._view.map, self._replica.state, self._replica.now_ms()
        nodes = self.nodes()
        repeatedly_failing = (worker for worker in self._remote_workers() if worker.failing_s)
        workers = (*self._workers(), *self._jobs(), *repeatedly_failing)
        jobs, settings = read_jobs(state), read_settings(state)
        node_records = self._replica.nodes()
        unreached = conditions.probe_errors(nodes)
        data = self._data_state(nodes, conditions.unreachable_ids(unreached))
        supply, rebuilds, absent, known, margins, shared = data
        failing_disks, retired_disks = conditions.complaints(node_records, nodes)
        troubles = conditions.problems(
            cluster_map, nodes, self._silent, self._outgrown, settings.meta_replicas, supply[0]
        )
        troubles += failing_disks + survival.endangered(
            cluster_map, absent, known, margins.fragments
        )
        troubles += survival.quorum_at_risk(cluster_map, nodes)
        mirrors = conditions.failing_mirrors(cluster_map, nodes, workers)
        troubles += conditions.missing_mirror(mirrors)
        troubles += conditions.unreachable(nodes, unreached) + self._lagging(nodes)
        troubles += conditions.open_findings(state, known, absent, waits=survival.awaits(absent))
        troubles += (*rebuilds.troubles(self._detector.in_maintenance), *shared.troubles())
        troubles += conditions.losses(node_records, nodes)
        troubles += conditions.unclean_stops(node_records, nodes) + conditions.held_repairs(jobs)
        troubles += conditions.worker_failures(state, workers, now_ms)
        troubles += (*conditions.expiring(state, nodes, now_ms), *self._troubles())
        survives, disks = self._survived(nodes, data)
        classes: tuple[root.ClassStatus, ...] = ()
        space = self._capacity.measure(cluster_map, nodes, 0)
        if cluster_map.classes:
            classes = storage_classes.describe(cluster_map, space, survives, disks)
            troubles += tuple(storage_classes.troubles(supply, space))
        notes = self._node_notes(cluster_map, nodes, is_mirror_failing=bool(mirrors))
        replication = self.replication()
        troubles += replication_lag.troubles(replication)
        notes += replication_lag.notes(replication, settings.site_period_s)
        notes += conditions.checksum_errors(nodes) + conditions.watermarks(nodes, settings)
        notes += (*retired_disks, *shared.notes(), *rebuilds.notes(), *layout.notes(supply))
        notes += conditions.stopped_jobs(jobs)
        notes += conditions.failing_workers(w for w in workers if w not in mirrors)
        notes += conditions.client_losses(totals.losses for totals in self._totals.values())
        notes += tuple(self._notes())
        if self._replica.degraded():
            notes += (conditions.reencoding_pending(cluster_map),)
        gateways, addresses = self._gateways()
        self.problems = troubles + notes
        troubles = tuple(problem for problem in troubles if problem.kind.name not in tolerated)
        totals = self._totals.values()
        condensed = causes.lines(cluster_map, troubles + notes)
        return root.Status(
            map=cluster_map,
            leader=self._node_id,
            nodes=nodes,
            logical_bytes=sum(t.logical_bytes for t in totals),
            inodes=sum(t.inodes for t in totals),
            inline_bytes=sum(t.inline_bytes for t in totals),
            health=health(cluster_map, self._silent, troubles, absent, supply[0]),
            problems=tuple(map(str, troubles + notes)),
            problem_kinds=tuple(problem.kind.name for problem in troubles + notes),
            causes=tuple(condensed),
            cause_kinds=tuple(condensed.values()),
            workers=workers,
            tier=self._tier(),
            classes=classes,
            writable=space.free if space.known else None,
            sessions=records.get_counters(state).next_session - 1,
            survives=min(survives.values(), default=None),
            disks_survive=min(disks.values(), default=None),
            meta_survives=min(survival.voters_left(cluster_map, nodes).values(), default=None),
            site=replication_lag.summarise(replication),
            gateways=gateways,
            addresses=addresses,
        )

    def lacks_disks_for_copies(self) -> bool:
        """Return whether some class has too few working disks to store data with its redundancy."""
        cluster_map, state, stored = self._view.map, self._replica.state, self._replica.nodes()
        stores = survival.stores_of(self.nodes())
        return any(
            each.writable_positions() <= each.storage_class.profile.parity
            for each in supplies(state, cluster_map, cluster_map.placement, stored, stores)
        )

    def _data_state(self, nodes: Iterable[NodeStatus], unreachable: Iterable[int]) -> _DataState:
        cluster_map, state, stored = self._view.map, self._replica.state, self._replica.nodes()
        stores = survival.stores_of(nodes)
        known = read_shortfalls(state, stores)
        supply = supplies(state, cluster_map, cluster_map.placement, stored, stores)
        rebuilds = Rebuilds(supply, stored, stores, read_settings(state))
        missing_devices = rebuilds.missing_devices()
        absent = survival.absences(stored, stores, unreachable, rebuilds.blocked, missing_devices)
        margins = survival.Margins(cluster_map, survival.lost_positions(absent), known)
        return _DataState(supply, rebuilds, absent, known, margins, SharedDrives(supply, stores))

    def _survived(
        self, nodes: Iterable[NodeStatus], data: _DataState
    ) -> tuple[dict[int, int], dict[int, int]]:
        """Return the nodes that each group can lose, and with stacks also the disks."""
        cluster_map = self._view.map
        if survival.unheard(cluster_map, survival.stores_of(nodes)):
            return {}, {}
        by_nodes, by_disks = data.margins.nodes, data.margins.fragments
        if doubted := survival.unconfirmed(self._replica.nodes()):
            lost = survival.lost_positions(data.absent) | doubted
            worst = survival.Margins(cluster_map, lost, data.known)
            by_nodes = survival.confirmed(by_nodes, worst.nodes)
            by_disks = survival.confirmed(by_disks, worst.fragments)
        by_group = survival.with_losses(cluster_map, by_nodes, data.known)
        if not any(each.is_stacked for each in data.supply):
            return by_group, {}
        by_disks = data.shared.survived(cluster_map, by_disks)
        return by_group, survival.with_losses(cluster_map, by_disks, data.known)

    def _node_notes(
        self, cluster_map: ClusterMap, nodes: tuple[NodeStatus, ...], *, is_mirror_failing: bool
    ) -> tuple[Problem, ...]:
        """Return the notes on the nodes' number, versions, clocks and configuration."""
        notes = conditions.few_metas(cluster_map, nodes, is_mirror_failing=is_mirror_failing)
        notes += conditions.empty_nodes(cluster_map, nodes, self._outgrown)
        notes += conditions.versions(nodes) + skews(nodes)
        newest_ms = max((totals.newest_ms for totals in self._totals.values()), default=0)
        notes += future_time(
            "the newest change or trash entry", newest_ms, self._replica.latest_ms()
        )
        age_ms = self._replica.now_ms() - self._replica.cluster().created_ms
        notes += upgrade.unfinished_steps(
            upgrade.upgrade_status(cluster_map.level, nodes), age_ms=age_ms
        )
        return notes + conditions.unapplied_keys(nodes)

    def cached_space(self) -> root.FreeSpace | None:
        """Return the cluster's free space if it was computed recently, for the same classes."""
        if self._space is None:
            return None
        computed_at, space = self._space
        if [each.name for each in space.classes] != [each.name for each in self._view.map.classes]:
            return None
        age_s = trio.current_time() - computed_at
        if age_s >= max(SPACE_AGE_S, SPACE_AGE_PER_NODE_S * len(self._view.map.nodes)):
            return None
        return msgspec.structs.replace(space, age_ms=space.age_ms + round(1000 * age_s))

    async def space(self) -> root.FreeSpace:
        """Compute and cache the cluster's free space. Raises NotLeader, Unavailable."""
        await self._replica.read()
        await self._fetch_totals()
        space = self.cached_space()  # a concurrent request may have computed it
        if space is None:
            inodes = sum(totals.inodes for totals in self._totals.values())
            space = self._capacity.measure(self._view.map, self.nodes(), inodes)
            self._space = trio.current_time(), space
        return space

    def replication(self) -> replication_lag.Replication | None:
        """Return the state of replication; None if there is no other site."""
        replica = self._replica
        return replication_lag.assess(
            replica.state, self._view.map.name, replica.now_ms(), self.observed
        )

    def nodes(self) -> tuple[NodeStatus, ...]:
        """Return every node in the cluster map with its last heartbeat."""
        now = trio.current_time()
        return tuple(self._node_status(now, n) for n in self._view.map.nodes)

    def _node_status(self, now: float, node: Node) -> NodeStatus:
        beat = self._detector.beats.get(node.node_id)
        return NodeStatus(
            node_id=node.node_id,
            name=node.name,
            role=node.role.value,
            address=f"{node.host}:{node.port}",
            state=node.state.value,
            seen_ms_ago=None if beat is None else int((now - beat.at) * 1000),
            heartbeat=None if beat is None else msgspec.structs.replace(beat.heartbeat, workers=()),
        )

    def _remote_workers(self) -> Iterator[WorkerStatus]:
        """Yield the workers of the other running nodes and of the gateways."""
        for node in self._view.map.nodes:
            beat = self._detector.beats.get(node.node_id)
            running = node.state not in (NodeState.DOWN, NodeState.OUT)
            if beat is not None and running and node.node_id != self._node_id:
                for worker in beat.heartbeat.workers:
                    yield msgspec.structs.replace(worker, node=node.name)
        yield from self._gateway_workers()

    async def _list_workers(self, _request: admin.WorkerList, _by: str) -> admin.WorkerRows:
        return admin.WorkerRows(
            workers=tuple(
                admin.WorkerRow(
                    name=w.name,
                    node=w.node,
                    state=w.state,
                    progress=w.progress,
                    last_error=w.last_error,
                    failing_s=w.failing_s,
                )
                for w in (*self._workers(), *self._remote_workers())
            )
        )

    def _lagging(self, nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
        """Report lagging metadata replicas on the nodes that send heartbeats."""
        detector = self._detector
        names = {n.node_id: n.name for n in nodes if n.state in (NodeState.IN, NodeState.DRAINING)}
        problems: list[Problem] = []
        for node_id, beat in sorted(detector.beats.items()):
            if node_id in names:
                lag = detector.progress.lag(beat.at, beat.heartbeat)
                problems += conditions.lagging(names[node_id], beat.heartbeat, lag)
        return tuple(problems)

    async def _fetch_totals(self) -> None:
        if trio.current_time() - self._fetched_at < TOTALS_AGE_S:
            return
        self._fetched_at = trio.current_time()
        silent: list[int] = []
        limiter = trio.CapacityLimiter(CONCURRENT_CALLS)

        async def fetch(shard: int) -> None:
            async with limiter:
                try:
                    self._totals[shard] = await self._shards.call(
                        group_of(ShardId(shard)),
                        META_STATFS,
                        meta.StatFs(shard=shard),
                        timeout_s=CALL_TIMEOUT_S,
                    )
                except CfsError:
                    silent.append(shard)

        async with open_tasks() as nursery:
            for shard in range(self._view.map.shard_count):
                nursery.start_soon(fetch, shard)
        self._silent = tuple(sorted(silent))


def health(
    cluster_map: ClusterMap,
    silent_shards: Iterable[int],
    troubles: tuple[str, ...],
    absent: Mapping[int, survival.Absence],
    supply: Supply,
) -> str:
    """Return the cluster's overall health: `ok`, `degraded` or `down`.

    It is `down` if something is unavailable, and `degraded` if there is any other trouble.
    """
    writable = sum(
        n.role == Role.STORAGE and n.state in (NodeState.IN, NodeState.DRAINING)
        for n in cluster_map.nodes
    )
    gone = [node for node, absence in absent.items() if absence.gone]
    if supply.is_stacked:
        writable = supply.writable_positions()
    left = survival.data_survives(cluster_map, gone)
    unreadable = left is not None and left < 0
    is_blocked = writable <= cluster_map.profile.parity and not supply.stores_single_copies()
    if tuple(silent_shards) or is_blocked or unreadable:
        return "down"
    return "degraded" if troubles else "ok"
