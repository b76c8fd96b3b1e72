"""Runs the root Raft leader's background workers, one leadership term at a time.

They handle failure detection, placement, garbage collection, compaction, jobs, snapshots and
quotas.

The leader of a new cluster first creates the cluster: it proposes the genesis command that
`bootstrap` left in the node's directory, and then removes the file.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import structlog
import trio

from cfs.core import levels
from cfs.core.errors import CfsError, Retryable
from cfs.core.root import commands, records, sites
from cfs.core.root.settings import read_settings
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.root.backups.scheduler import BackupScheduler
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.upgrade import Upgrade
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.workers import Worker
from cfs.fs.root.sites.replication import SiteReplication
from cfs.fs.root.storage.checks.comparer import Comparer
from cfs.fs.root.storage.placement.balancer import Balancer
from cfs.fs.root.storage.placement.placer import Placer
from cfs.fs.root.storage.placement.repair_scheduler import RepairScheduler
from cfs.fs.root.storage.segments.collector import Collector
from cfs.fs.root.storage.segments.compactor import Compactor
from cfs.net.periodic import run_periodically
from cfs.net.ports import Threads

_LOG = structlog.get_logger()

POLL_S = 0.5
RETRY_S = 0.2


class RootLeadership:
    """Runs the cluster-wide background workers whenever this node leads the root Raft group."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        detector: Detector,
        placer: Placer,
        collector: Collector,
        jobs: Jobs,
        scheduler: RepairScheduler,
        balancer: Balancer,
        snapshots: Snapshots,
        backups: BackupScheduler,
        quotas: Quotas,
        comparer: Comparer,
        compactor: Compactor | None,
        upgrade: Upgrade,
        replication: SiteReplication | None,
        directory: NodeDirectory,
        threads: Threads,
        worker: Worker,
    ) -> None:
        self._replica = replica
        self._detector = detector
        self._placer = placer
        self._collector = collector
        self._jobs = jobs
        self._scheduler = scheduler
        self._balancer = balancer
        self._snapshots = snapshots
        self._backups = backups
        self._quotas = quotas
        self._comparer = comparer
        self._compactor = compactor
        self._upgrade = upgrade
        self._replication = replication
        self._directory = directory
        self._threads = threads
        self._worker = worker
        self.other_workers: list[Callable[[], Awaitable[object]]] = []
        """Further workers that run for each term, at either site."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the cluster-wide workers whenever this node is root Raft leader, until cancelled."""
        task_status.started()
        while True:
            term = await self._replica.until_leader()
            _LOG.info("root_led", term=term)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replica.until_lost, term, nursery.cancel_scope.cancel)
                nursery.start_soon(self._lead)
            _LOG.info("root_left", term=term)
            self._worker.state = "idle"

    async def _lead(self) -> None:
        await self._create_cluster()
        await self._guarded(self._announce_leader)
        if self._replication is not None:
            await self._replication.begin()
        self._detector.begin(trio.current_time())
        self._placer.begin()
        self._scheduler.begin()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_nodes)
            nursery.start_soon(self._balancer.run)
            nursery.start_soon(self._jobs.run)
            nursery.start_soon(self._backups.run)
            nursery.start_soon(self._comparer.run)
            nursery.start_soon(self._upgrade.run)
            nursery.start_soon(self._run_role_workers)
            for run in self.other_workers:
                nursery.start_soon(run)

    async def _run_role_workers(self) -> None:
        """Run the primary's or the secondary's workers, switching when the site's role changes."""
        while True:
            primary = sites.follows(self._replica.state)
            async with trio.open_nursery() as nursery:
                if primary and self._replication is not None:
                    nursery.start_soon(self._replication.follower.run)
                else:
                    nursery.start_soon(self._quotas.run)
                    if self._replication is not None:
                        nursery.start_soon(self._replication.source.watch)
                    if self._compactor is not None:
                        nursery.start_soon(self._compactor.run)
                nursery.start_soon(self._snapshots.run)
                nursery.start_soon(self._collector.run)
                while sites.follows(self._replica.state) == primary:  # noqa: ASYNC110 - applied state
                    await trio.sleep(POLL_S)
                nursery.cancel_scope.cancel()

    async def _announce_leader(self) -> None:
        name = self._directory.membership().name
        await self._replica.propose(
            commands.NoteEvent(kind="leader", text=f"{name} leads the root group")
        )

    async def _create_cluster(self) -> None:
        genesis = await self._threads.run(self._directory.genesis)
        while genesis is not None:
            command = commands.decode(genesis)
            first_map = await self._threads.run(self._directory.load_map)
            try:
                group = self._replica.require(made=False)
                if first_map is not None:
                    await group.raise_level(first_map.level)
                await self._replica.propose(command)
                if group.level > levels.OLDEST:
                    await self._replica.propose(commands.SetLevel(level=group.level))
            except CfsError as error:
                self._worker.last_error = f"the cluster has not been created yet: {error}"
                await trio.sleep(RETRY_S)
                continue
            await self._threads.run(self._directory.remove_genesis)
            self._worker.last_error = ""
            _LOG.info("cluster_made")
            return
        while records.get_counters(self._replica.state).next_node == 1:
            self._worker.last_error = (
                "the root group holds no cluster, and this node has no genesis file"
            )
            await trio.sleep(RETRY_S)

    async def _watch_nodes(self) -> None:
        self._worker.state = "watching"

        async def step() -> None:
            await self._guarded(self._detect_failures)
            await self._guarded(self._placer.poll)
            await self._guarded(self._scheduler.poll)

        await run_periodically(step, POLL_S)

    async def _detect_failures(self) -> None:
        domains_needed = self._replica.cluster().profile.total
        settings = read_settings(self._replica.state)
        self._detector.configure(grace_s=settings.grace_s, share_max=settings.share_max)
        now = trio.current_time()
        changes = self._detector.poll(now, self._replica.nodes(), domains_needed)
        for change in changes:
            _LOG.info("node_state", node=change.node_id, old=change.old, new=change.new)
        if changes:  # together, so that a failed rack causes one new map
            await self._replica.propose(commands.SetStates(changes=changes))

    async def _guarded(self, action: Callable[[], Awaitable[None]]) -> None:
        try:
            await action()
        except Retryable as error:
            _LOG.debug("root_worker_again", error=str(error))  # retried at the next poll
        except CfsError as error:
            self._worker.last_error = str(error)
            _LOG.warning("root_worker_failed", error=str(error))
