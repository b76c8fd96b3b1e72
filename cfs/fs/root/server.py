"""Assembles a metadata node's cluster-control services and their table of RPC handlers.

A metadata node starts in this order: `bootstrap.start_groups` (first node only), the Raft host, the
pool, the RPC server with `handlers`, then `run`. Everything that outside callers need is an
attribute.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Protocol

import trio

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.root import WorkerStatus
from cfs.core.root import restore_hold
from cfs.core.root.settings import read_settings
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.access.api_tokens import ApiTokenCommands
from cfs.fs.root.access.gateways import Gateways
from cfs.fs.root.access.nfs import NfsCommands
from cfs.fs.root.access.s3 import S3Commands
from cfs.fs.root.access.smb import SmbCommands
from cfs.fs.root.backups.catalog import Catalog as BackupCatalog
from cfs.fs.root.backups.catalog import backup_problems
from cfs.fs.root.backups.checks import Checks
from cfs.fs.root.backups.hold import RestoreHold
from cfs.fs.root.backups.restores import Restores
from cfs.fs.root.backups.scheduler import BackupScheduler
from cfs.fs.root.backups.service import BackupService
from cfs.fs.root.cluster.audit import AuditLog
from cfs.fs.root.cluster.health import detector, status
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.cluster.keys.master import MasterKey
from cfs.fs.root.cluster.members import Members
from cfs.fs.root.cluster.rollout.service import Rollouts
from cfs.fs.root.cluster.settings import SettingCommands
from cfs.fs.root.cluster.upgrade import Upgrade
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.namespace.quota_job import QuotaJob
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.shard_commands import ShardCommands
from cfs.fs.root.namespace.shard_growth import ShardGrowth
from cfs.fs.root.namespace.snapshot_commands import SnapshotCommands
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.namespace.tree_jobs import Connect, TreeJobs
from cfs.fs.root.reports.explain import Explainer
from cfs.fs.root.reports.insight import Insight
from cfs.fs.root.reports.service import Reports
from cfs.fs.root.reports.usage import ClusterUsage
from cfs.fs.root.runtime import sweep
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import AdminCommands
from cfs.fs.root.runtime.jobs.commands import JobCommands
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.leadership import RootLeadership
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.ports import Host
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.runtime.workers import Worker
from cfs.fs.root.service import Number, RootService, plain_session_number
from cfs.fs.root.sites.link import Links
from cfs.fs.root.sites.replication import SiteReplication
from cfs.fs.root.storage.checks.comparer import Comparer
from cfs.fs.root.storage.checks.fsck import FsckJob
from cfs.fs.root.storage.checks.replicas import Replicas
from cfs.fs.root.storage.checks.scrub import ScrubJob
from cfs.fs.root.storage.checks.stripes import Stripes
from cfs.fs.root.storage.node_commands import NodeCommands
from cfs.fs.root.storage.placement.balancer import Balancer
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.placement.mover import Mover
from cfs.fs.root.storage.placement.placer import Placer
from cfs.fs.root.storage.placement.plans import Plans
from cfs.fs.root.storage.placement.processes import ProcessPlacer
from cfs.fs.root.storage.placement.redundancy import Redundancy
from cfs.fs.root.storage.placement.repair_scheduler import RepairScheduler
from cfs.fs.root.storage.placement.shortener import Shortener
from cfs.fs.root.storage.placement.splitter import Splitter
from cfs.fs.root.storage.placement.throttle import Throttle
from cfs.fs.root.storage.segments import relinker
from cfs.fs.root.storage.segments.collector import Collector
from cfs.fs.root.storage.segments.compactor import Compactor
from cfs.fs.root.storage.segments.orphan_search import OrphanSearch
from cfs.fs.root.storage.segments.rechunker import Rechunker
from cfs.fs.root.storage.segments.reencryptor import Reencryptor
from cfs.fs.root.storage.segments.relinker import Relinker
from cfs.fs.root.storage.segments.relocator import Relocator
from cfs.fs.root.storage.segments.retained import Retained
from cfs.fs.root.storage.segments.rewriter import DataPath, Rewriter
from cfs.fs.root.storage.segments.survey import SegmentUsage, Survey
from cfs.fs.root.storage.tier.service import Tiering
from cfs.net.ports import Calls, Entropy, Threads, WallClock
from cfs.net.rpc import Handler

WORKERS = (
    "nodes",
    "placement",
    "members",
    "collector",
    "orphans",
    "snapshots",
    "quotas",
    "replicas",
    "compactor",
    "site",
)


class Shards(status.Shards, sweep.Shards, Protocol):
    """The interface for sending RPCs to the leaders of metadata shards.

    `cfs.fs.meta.transactions.leaders.Leaders` implements it.
    """


class RootServer:
    """The cluster-control services of one metadata node.

    These are the root service, the leader's workers and the Raft membership reconciler.
    """

    def __init__(
        self,
        *,
        home: NodeDirectory,
        member: Membership,
        host: Host,
        view: ClusterView,
        calls: Calls,
        shards: Shards,
        clock: WallClock,
        entropy: Entropy,
        threads: Threads,
        limits: detector.Limits | None = None,
        data: DataPath | None = None,
        connect: Connect | None = None,
        scrub_days: float = 14.0,
        links: Links | None = None,
        number: Number = plain_session_number,
        outgrown: Mapping[tuple[str, str], str] = MappingProxyType({}),
    ) -> None:
        node_id, name = member.node_id, member.name
        self.workers = {n: Worker(n, name) for n in WORKERS}
        """The background workers in `cfs status` while this node leads; callers may add more."""
        time = self._time = view.time
        self.replica = RootReplica(
            host, view, now_ms=time.now_ms, earliest_ms=time.earliest_ms, latest_ms=time.latest_ms
        )
        self.detector = Detector(limits)
        self.vault = Vault(home.master_key(), entropy)
        self._retained = Retained(self.replica, self.vault, self._critically_full)
        sweep_of_shards = Sweep(view=view, shards=shards, calls=calls)
        self.collector = self._collector(view, calls, shards, sweep_of_shards)
        self.jobs = self._build_jobs(name, time)
        """The runner of background jobs (`root.runtime.jobs.jobs`); register job kinds first."""
        insight = self._build_checks(view, calls, shards, time, scrub_days)
        fragments = self._build_fragments(view, calls, sweep_of_shards)
        mover = Mover(replica=self.replica, fragments=fragments)
        scheduler = self._build_scheduler(mover, time)
        plans = Plans(replica=self.replica, mover=mover, detector=self.detector, threads=threads)
        redundancy = self._redundancy(mover, fragments, scheduler, plans, threads)
        if data is not None:
            self._register_rewriter(mover, fragments, shards, data)
            self._register_relinker(view, calls, shards, data)
        all_shards = AllShards(shards, lambda: view.map.shard_count)
        self.snapshots = self._build_snapshots(all_shards)
        quotas = self._build_quotas(view, shards, time)
        self._build_backups(view, calls, shards, quotas)
        self._trees = self._build_tree_jobs(connect)
        compactor = self._compactor(shards, data, sweep_of_shards)
        self._paths = Paths(view=view, shards=shards)
        self._gateways = Gateways(self.replica, self.vault)
        self.status = self._status(node_id, view, shards, outgrown)
        self.reports = self._build_reports(name, home, shards)
        self._build_shard_growth(view, shards, quotas)
        self._replication = self._build_replication(links, shards, all_shards, data)
        self._build_upgrades()
        self._leadership = RootLeadership(
            replica=self.replica, detector=self.detector, collector=self.collector,
            placer=Placer(self.replica, self.workers["placement"], threads), jobs=self.jobs,
            balancer=Balancer(replica=self.replica, plans=plans, scheduler=scheduler),
            comparer=self._comparer, compactor=compactor, snapshots=self.snapshots, quotas=quotas,
            upgrade=self._upgrade, replication=self._replication, directory=home, threads=threads,
            scheduler=scheduler, worker=self.workers["nodes"], backups=self._backup_scheduler,
        )  # fmt: skip
        self._members = self._build_members(node_id, host, view, calls)
        self._master = self._build_master_key(home, node_id, calls, entropy, threads)
        if data is not None:
            self._register_reencryptor(shards, data, threads)
        self._build_tiering(view, calls, shards, entropy)
        self.admin = self._admin(clock, entropy, redundancy, plans, insight)
        self.handlers = self._all_handlers(self._build_service(home, view, clock, number))

    def _build_jobs(self, name: str, clock: WallClock) -> Jobs:
        return Jobs(
            node=name, replica=self.replica, clock=clock, busy=self.detector.clients_queue,
            busy_at=self.detector.clients_queue_at,
        )  # fmt: skip

    def _build_service(
        self, home: NodeDirectory, view: ClusterView, clock: WallClock, number: Number
    ) -> RootService:
        return RootService(
            replica=self.replica, view=view, vault=self.vault, detector=self.detector,
            status=self.status, admin=self.admin,
            clock=clock, repairer=self._stripes.repairer, number=number,
            session_key=home.session_key(), avoid_leaders=self._rollouts.avoid_leaders,
        )  # fmt: skip

    def _all_handlers(self, service: RootService) -> Mapping[str, Handler]:
        return {
            **service.handlers,
            **self._audit.handlers(service.handlers["root.admin"]),
            **self._gateways.handlers,
            **self._rollouts.handlers,
            **self._master.handlers,
            "raft.discard": self._members.on_discard,
            **self._backups.handlers,
            **self.tiering.handlers,
            **self._smb.handlers,
            **self._quota_commands.handlers,
            **(self._trees.handlers if self._trees is not None else {}),
            **(self._replication.handlers if self._replication is not None else {}),
        }

    def _build_members(self, node_id: int, host: Host, view: ClusterView, calls: Calls) -> Members:
        placer = ProcessPlacer(self.replica, view, self.detector, calls)
        self._leadership.other_workers.append(placer.run)
        return Members(node_id=node_id, host=host, view=view, worker=self.workers["members"])

    def _build_master_key(
        self, home: NodeDirectory, node_id: int, calls: Calls, entropy: Entropy, threads: Threads
    ) -> MasterKey:
        master = MasterKey(
            home=home, node_id=node_id, replica=self.replica, vault=self.vault, calls=calls,
            entropy=entropy, threads=threads,
        )  # fmt: skip
        self.jobs.register(master.kind)
        return master

    def _build_shard_growth(self, view: ClusterView, shards: Shards, quotas: Quotas) -> None:
        self._growth: ShardGrowth = ShardGrowth(replica=self.replica, shards=shards, jobs=self.jobs)
        self._growth.locks += self._restores.excluded, self.snapshots.excluded, quotas.excluded
        self.jobs.register(self._growth.kind)
        self._shard_commands = ShardCommands(
            replica=self.replica, view=view, shards=shards, jobs=self.jobs, nodes=self.status.nodes
        )

    def _build_snapshots(self, shards: AllShards) -> Snapshots:
        return Snapshots(replica=self.replica, shards=shards, worker=self.workers["snapshots"])

    def _build_reports(self, name: str, home: NodeDirectory, shards: Shards) -> Reports:
        return Reports(
            node=name, directory=home.path, replica=self.replica, vault=self.vault, shards=shards,
            status=self.status,
        )  # fmt: skip

    def _build_tiering(
        self, view: ClusterView, calls: Calls, shards: Shards, entropy: Entropy
    ) -> None:
        self.tiering: Tiering = Tiering(
            replica=self.replica, view=view, vault=self.vault, calls=calls, shards=shards,
            detector=self.detector, collector=self.collector, jobs=self.jobs, entropy=entropy,
            workers=self.workers,
        )  # fmt: skip
        self._leadership.other_workers.append(self.tiering.run)
        self.status.tier, self.status.tier_problems = self.tiering.summary, self.tiering.problems

    def _build_upgrades(self) -> None:
        self._rollouts: Rollouts = Rollouts(self.replica, self.jobs, self.status.build)
        self._upgrade: Upgrade = Upgrade(
            self.replica, self.status.nodes, self._rollouts.in_progress
        )

    def _build_replication(
        self, links: Links | None, shards: Shards, all_shards: AllShards, data: DataPath | None,
    ) -> SiteReplication | None:  # fmt: skip
        if links is None or data is None or self._trees is None:
            return None
        return SiteReplication(
            replica=self.replica, shards=shards, all_shards=all_shards, snapshots=self.snapshots,
            vault=self.vault, data=data, links=links, worker=self.workers["site"],
            client=self._trees.client, capacity=self._capacity, jobs=self.jobs,
            resolve=self._paths.resolve, observed=self.status.observed, growth=self._growth,
        )  # fmt: skip

    def _capacity(self) -> int | None:
        """Return this site's data capacity in bytes; None until all storage nodes report.

        Stored data counts as capacity too, because it is normally a copy of the other site's data.
        With a tier, the disks do not limit the capacity, and the result is None as well.
        """
        if self.tiering.summary() is not None:
            return None
        nodes = [record.node for record in self.replica.nodes()]
        stores = [n.node_id for n in nodes if (n.role, n.state) == (Role.STORAGE, NodeState.IN)]
        free, profile = self.detector.free_bytes(stores), self.replica.cluster().profile
        held = self.detector.sealed_bytes(stores)
        return None if free is None else free * profile.data // profile.total + held

    def _status(
        self, node_id: int, view: ClusterView, shards: Shards,
        outgrown: Mapping[tuple[str, str], str],
    ) -> StatusBuilder:  # fmt: skip
        return StatusBuilder(
            node_id=node_id,
            replica=self.replica,
            view=view,
            detector=self.detector,
            shards=shards,
            workers=self._worker_states,
            backups=lambda: (
                backup_problems(self.backup_catalog, self.replica.now_ms())
                + self._checks.problems()
                + self._hold.problems()
                + self._retained.problems()
            ),
            outgrown=outgrown,
            gateways=self._gateways.status,
        )

    def _build_checks(
        self, view: ClusterView, calls: Calls, shards: Shards, clock: WallClock, scrub_days: float
    ) -> Insight:
        """Register the scrub and fsck jobs, and return the handler of read-only admin queries."""
        replicas = Replicas(view=view, calls=calls)
        self._comparer = Comparer(
            replica=self.replica, view=view, replicas=replicas, clock=clock,
            worker=self.workers["replicas"], days=scrub_days,
        )  # fmt: skip
        sweep_ = Sweep(view=view, shards=shards, calls=calls)
        self._stripes = Stripes(view=view, calls=calls, shards=shards, sweep=sweep_)
        scrub = ScrubJob(
            replica=self.replica,
            view=view,
            calls=calls,
            detector=self.detector,
            clock=clock,
            stripes=self._stripes,
            replicas=replicas,
        )
        self.jobs.register(scrub.kind)
        paths = Paths(view=view, shards=shards)
        fsck = FsckJob(replica=self.replica, view=view, shards=shards, paths=paths, clock=clock,
                        miscounted=self._miscounted)  # fmt: skip
        self.jobs.register(fsck.kind)
        return Insight(
            replica=self.replica,
            paths=paths,
            explainer=Explainer(view=view, calls=calls, shards=shards, paths=paths),
            usage=ClusterUsage(view=view, calls=calls, paths=paths),
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run this metadata node's cluster-control services until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._trees is not None:
                self._trees.begin(nursery)
            await nursery.start(self.replica.run)
            await nursery.start(self._leadership.run)
            await nursery.start(self._members.run)
            nursery.start_soon(self._master.run)
            task_status.started()

    async def hand_over(self) -> None:
        """Transfer all leaderships before a planned stop, so that no election delays clients."""
        await self._members.hand_over()

    def _admin(
        self,
        clock: WallClock,
        entropy: Entropy,
        redundancy: Redundancy,
        plans: Plans,
        insight: Insight,
    ) -> AdminCommands:
        self._audit: AuditLog = AuditLog(self.replica)
        self._smb = SmbCommands(self.replica, self.vault)
        splitter = Splitter(self.replica, self.jobs)
        self._leadership.other_workers.append(splitter.run)
        admin = AdminCommands(
            replica=self.replica,
            vault=self.vault,
            clock=clock,
            entropy=entropy,
            collect=self.collector.wake,
            others={
                **self._audit.table,
                **ApiTokenCommands(self.replica, self.vault, entropy).table,
                **JobCommands(self.jobs).table,
                **NodeCommands(self.replica, redundancy, plans, self.jobs).table,
                **SettingCommands(self.replica).table,
                **insight.table,
                **splitter.table,
                **self._shard_commands.table,
                **self.reports.table,
                **self.tiering.table,
                **self._smb.table,
                **self._gateways.table,
                **NfsCommands(
                    replica=self.replica, vault=self.vault, paths=self._paths, entropy=entropy
                ).table,
                **self._quota_commands.table,
                **self._backups.table,
                **self._hold.table,
                **self._retained.table,
                **self._backup_scheduler.table,
                **self._upgrade.table,
                **self._rollouts.table,
                **SnapshotCommands(self.replica, self.snapshots).table,
                **S3Commands(
                    replica=self.replica, vault=self.vault, clock=self._time, entropy=entropy
                ).table,
                **(self._replication.table if self._replication is not None else {}),
            },
        )
        if self._replication is not None:
            self._replication.admin = admin
        return admin

    def _build_fragments(self, view: ClusterView, calls: Calls, garbage: Sweep) -> Fragments:
        throttle = Throttle(
            lambda: read_settings(self.replica.state).node_rate, self.detector.clients_queue_at
        )
        return Fragments(view=view, calls=calls, unreferred=garbage.unreferred, throttle=throttle)

    def _build_scheduler(self, mover: Mover, clock: WallClock) -> RepairScheduler:
        return RepairScheduler(
            replica=self.replica,
            jobs=self.jobs,
            mover=mover,
            detector=self.detector,
            clock=clock,
        )

    def _redundancy(
        self,
        mover: Mover,
        fragments: Fragments,
        scheduler: RepairScheduler,
        plans: Plans,
        threads: Threads,
    ) -> Redundancy:
        redundancy = Redundancy(
            replica=self.replica,
            mover=mover,
            fragments=fragments,
            plans=plans,
            detector=self.detector,
            threads=threads,
            store_of=scheduler.store_of,
        )
        shortener = Shortener(
            replica=self.replica, mover=mover, fragments=fragments, free=self.collector.free
        )
        for kind in (*redundancy.kinds, shortener.kind):
            self.jobs.register(kind)
        return redundancy

    def _register_rewriter(
        self, mover: Mover, fragments: Fragments, shards: Shards, data: DataPath
    ) -> None:
        if data.dispatcher is not None:
            data.dispatcher.throttle = fragments.throttle.receive
        rewriter = Rewriter(
            replica=self.replica, mover=mover, fragments=fragments, shards=shards, data=data,
            free=self.collector.free,
        )  # fmt: skip
        self.jobs.register(rewriter.kind)

    def _register_reencryptor(self, shards: Shards, data: DataPath, threads: Threads) -> None:
        reencryptor = Reencryptor(
            replica=self.replica,
            vault=self.vault,
            shards=shards,
            data=data,
            threads=threads,
            replacing=self._retained.replacing,
        )
        self.jobs.register(reencryptor.kind)

    def _register_relinker(
        self, view: ClusterView, calls: Calls, shards: Shards, data: DataPath
    ) -> None:
        relink = Relinker(replica=self.replica, view=view, calls=calls, shards=shards, data=data)
        self.jobs.register(relink.kind)

    def _collector(
        self, view: ClusterView, calls: Calls, shards: Shards, sweep_of_shards: Sweep
    ) -> Collector:
        return Collector(
            replica=self.replica,
            view=view,
            shards=shards,
            calls=calls,
            sweep=sweep_of_shards,
            orphans=OrphanSearch(
                view=view, shards=shards, calls=calls, worker=self.workers["orphans"]
            ),
            worker=self.workers["collector"],
            nearly_full=self._nearly_full,
            held=self._collection_suspended,
            kept=self._retained.segments,
        )

    def _collection_suspended(self) -> bool:
        arriving = self._replication is not None and self._replication.arriving
        restored = relinker.in_progress(self.jobs.active) or restore_hold.is_held(
            self.replica.state
        )
        return arriving or self._growth.busy or restored or self._retained.keeps_everything()

    def _compactor(
        self, shards: Shards, data: DataPath | None, sweep_of_shards: Sweep
    ) -> Compactor | None:
        if data is None:
            return None
        return Compactor(
            replica=self.replica,
            shards=shards,
            relocator=Relocator(shards=shards, data=data),
            rechunker=self._rechunker(shards),
            sweep=sweep_of_shards,
            free=self.collector.free,
            worker=self.workers["compactor"],
            busy=self.detector.clients_queue,
            busy_at=self.detector.clients_queue_at,
            nearly_full=self._nearly_full,
            held=lambda: self._collection_suspended() or bool(self.jobs.active("reencode")),
        )

    def _rechunker(self, shards: Shards) -> Rechunker | None:
        if self._trees is None:
            return None

        async def measure(segments: Iterable[bytes]) -> dict[bytes, SegmentUsage]:
            return await Survey(shards, self.replica.cluster().shard_count).measure(segments)

        return Rechunker(
            client=self._trees.client,
            shards=shards,
            measure=measure,
            replacing=self._retained.replacing,
        )

    def _build_quotas(self, view: ClusterView, shards: Shards, clock: WallClock) -> Quotas:
        quotas = Quotas(
            replica=self.replica, view=view, shards=shards, clock=clock,
            while_frozen=self.snapshots.while_frozen, worker=self.workers["quotas"],
        )  # fmt: skip
        self.jobs.register(QuotaJob(replica=self.replica, shards=shards, worker=quotas).kind)
        self._quota_commands = QuotaCommands(
            replica=self.replica, view=view, jobs=self.jobs, worker=quotas,
            paths=Paths(view=view, shards=shards),
        )  # fmt: skip
        return quotas

    def _build_backups(
        self, view: ClusterView, calls: Calls, shards: Shards, quotas: Quotas
    ) -> None:
        replica, vault = self.replica, self.vault
        catalog = self.backup_catalog = BackupCatalog(replica, vault)
        checks = self._checks = Checks(replica, vault)
        self._hold: RestoreHold = RestoreHold(replica)
        self.jobs.register(self._hold.kind)
        self._restores: Restores = Restores(
            replica=replica, vault=vault, catalog=catalog, limits=quotas, jobs=self.jobs,
            shards=AllShards(shards, lambda: view.map.shard_count),
        )  # fmt: skip
        self._backups: BackupService = BackupService(
            replica=replica,
            vault=vault,
            catalog=catalog,
            checks=checks,
            worker=self.snapshots,
            restores=self._restores,
        )
        self._backup_scheduler: BackupScheduler = BackupScheduler(
            replica=replica, catalog=catalog, service=self._backups, jobs=self.jobs, shards=shards,
            view=view, calls=calls, checks=checks,
        )  # fmt: skip

    def _build_tree_jobs(self, connect: Connect | None) -> TreeJobs | None:
        if connect is None:
            return None
        trees = TreeJobs(
            replica=self.replica, jobs=self.jobs, connect=connect, quotas=self._quota_commands
        )
        self.snapshots.read_by = trees.reads
        return trees

    def _nearly_full(self) -> bool:
        return self.detector.fullest() >= read_settings(self.replica.state).warn_share

    def _critically_full(self) -> bool:
        return self.detector.fullest() >= read_settings(self.replica.state).critical_share

    async def _miscounted(self, shard: int) -> str | None:
        return await self._quota_commands.miscounted(shard)

    def _worker_states(self) -> list[WorkerStatus]:
        own = [worker.status() for worker in self.workers.values()]
        return [*own, *self.reports.workers(), *self.jobs.worker_states()]
