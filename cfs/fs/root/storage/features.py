"""Declares the features that keep the data: placement, segments, checks and tiering."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from cfs.core.api.cluster import NodeState, Role
from cfs.core.root import restore_hold
from cfs.core.root.jobs import read_jobs
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.namespace.features import Namespace
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.checks.comparer import Comparer
from cfs.fs.root.storage.checks.examiner import Examiner
from cfs.fs.root.storage.checks.fsck import FsckJob
from cfs.fs.root.storage.checks.inventory import Inventory
from cfs.fs.root.storage.checks.lateness import late_scrubs
from cfs.fs.root.storage.checks.replicas import Replicas
from cfs.fs.root.storage.checks.scrub import ScrubJob
from cfs.fs.root.storage.checks.stripes import Stripes
from cfs.fs.root.storage.classes.service import StorageClasses
from cfs.fs.root.storage.disk_balance import DiskBalance
from cfs.fs.root.storage.disk_drain import DiskDrains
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
from cfs.fs.root.storage.segments.commands import CollectionCommands
from cfs.fs.root.storage.segments.compactor import Compactor
from cfs.fs.root.storage.segments.orphan_search import OrphanSearch
from cfs.fs.root.storage.segments.rechunker import Rechunker
from cfs.fs.root.storage.segments.reencryptor import Reencryptor
from cfs.fs.root.storage.segments.relinker import Relinker
from cfs.fs.root.storage.segments.relocator import Relocator
from cfs.fs.root.storage.segments.rescuer import Rescuer
from cfs.fs.root.storage.segments.retained import KEPT, Retained
from cfs.fs.root.storage.segments.rewriter import DataPath, Rewriter
from cfs.fs.root.storage.segments.survey import SegmentUsage, Survey
from cfs.fs.root.storage.tier.service import Tiering
from cfs.net.workers import Worker


class Storage:
    """The storage features on one metadata node.

    Without `data`, nothing copies chunks. `held` says that a later feature suspends collection.
    """

    def __init__(
        self,
        runtime: Runtime,
        detector: Detector,
        namespace: Namespace,
        *,
        data: DataPath | None,
        scrub_days: float,
        held: Callable[[], bool],
    ) -> None:
        replica, view, calls, shards = runtime.replica, runtime.view, runtime.calls, runtime.shards
        self._runtime = runtime
        self._detector = detector
        self._namespace = namespace
        self._held = held
        self._sweep = Sweep(view=view, shards=shards, calls=calls)
        self.throttle = Throttle(
            lambda: read_settings(replica.state).node_rate, detector.clients_queue_at
        )
        self._fragments = Fragments(
            view=view,
            calls=calls,
            unreferred=self._sweep.unreferred,
            throttle=self.throttle,
            disks_answer=detector.disks_answer,
        )
        self.census = Census(replica, view, detector)
        self.rescuer = None if data is None else Rescuer(runtime, data)
        self._mover = Mover(replica=replica, fragments=self._fragments, judge=self._inventory())
        self._plans = Plans(
            replica=replica, mover=self._mover, detector=detector, threads=runtime.threads
        )
        self._placer = Placer(replica, Worker("placement"), runtime.threads, detector.stores)
        self.scheduler = RepairScheduler(
            replica=replica,
            jobs=runtime.jobs,
            mover=self._mover,
            detector=detector,
            clock=runtime.time,
        )
        self._disks = DiskBalance(runtime, detector, self.scheduler)
        scrub_sweep = Sweep(view=view, shards=shards, calls=calls)
        self.stripes = Stripes(view=view, calls=calls, shards=shards, sweep=scrub_sweep)
        self._retained = retained = Retained(replica, runtime.vault, self._critically_full)
        collecting = Worker("collector")
        self.collector = Collector(
            replica=replica,
            view=view,
            shards=shards,
            calls=calls,
            sweep=self._sweep,
            orphans=OrphanSearch(view=view, shards=shards, calls=calls, worker=Worker("orphans")),
            worker=collecting,
            nearly_full=self._nearly_full,
            held=self._collection_suspended,
            on_collected=self._on_collected,
            kept=retained.segments,
            verify=Replicas(view=view, calls=calls).require_intact,
            spares_orphans=runtime.mirror.has_unseen_disk,
        )
        self.tiering = Tiering(
            replica=replica,
            view=view,
            vault=runtime.vault,
            calls=calls,
            shards=shards,
            detector=detector,
            collector=self.collector,
            jobs=runtime.jobs,
            entropy=runtime.entropy,
        )
        self.features = self._features(data, scrub_days, collecting)

    def _features(
        self, data: DataPath | None, scrub_days: float, collecting: Worker
    ) -> list[Feature]:
        runtime, replica = self._runtime, self._runtime.replica
        features = [
            self._checks(scrub_days),
            self._losses(),
            self._placement(),
            DiskDrains(runtime, self.scheduler.store_of, self._disks).feature,
            self._disks.feature,
            Feature(
                commands=CollectionCommands(replica, self.collector.wake).table,
                workers=[Duty(collecting, self.collector.run, Scope.EITHER_SITE)],
            ),
            Feature(tables=[KEPT], commands=self._retained.table, notes=self._kept_problems),
            self.tiering.feature,
        ]
        if data is not None:
            features += self._rewriting(data), self._compaction(data), self._classes(data)
        if self.rescuer is not None:
            features.append(Feature(workers=[Duty(self.rescuer.worker, self.rescuer.run)]))
        return features

    def capacity(self) -> int | None:
        """Return this site's data capacity in bytes; None until all storage nodes report.

        Stored data counts as capacity too, because it is normally a copy of the other site's data.
        With a tier, the disks do not limit the capacity, and the result is None as well.
        """
        if self.tiering.summary() is not None:
            return None
        replica = self._runtime.replica
        nodes = [record.node for record in replica.nodes()]
        stores = [n.node_id for n in nodes if (n.role, n.state) == (Role.STORAGE, NodeState.IN)]
        free, profile = self._detector.free_bytes(stores), replica.cluster().profile
        held = self._detector.sealed_bytes(stores)
        return None if free is None else free * profile.data // profile.total + held

    def _checks(self, scrub_days: float) -> Feature:
        runtime, worker = self._runtime, Worker("replicas")
        replica, view, clock = runtime.replica, runtime.view, runtime.time
        replicas = Replicas(view=view, calls=runtime.calls)
        comparer = Comparer(
            replica=replica,
            view=view,
            replicas=replicas,
            clock=clock,
            worker=worker,
            days=scrub_days,
        )
        scrub = ScrubJob(
            replica=replica,
            view=view,
            calls=runtime.calls,
            detector=self._detector,
            clock=clock,
            stripes=self.stripes,
            replicas=replicas,
        )
        fsck = FsckJob(
            replica=replica,
            view=view,
            shards=runtime.shards,
            paths=runtime.paths,
            clock=clock,
            miscounted=self._namespace.quota_commands.miscounted,
            threads=runtime.threads,
        )
        return Feature(
            jobs=[scrub.kind, fsck.kind],
            workers=[Duty(worker, comparer.run)],
            notes=lambda: late_scrubs(view.map.nodes, self._detector.beats),
        )

    def _inventory(self) -> Inventory:
        return Inventory(
            replica=self._runtime.replica,
            view=self._runtime.view,
            census=self.census,
            fragments=self._fragments,
            shards=self._runtime.shards,
            sweep=self._sweep,
            rescue=None if self.rescuer is None else self.rescuer.rescue,
        )

    def _losses(self) -> Feature:
        return Examiner(
            replica=self._runtime.replica,
            view=self._runtime.view,
            census=self.census,
            fragments=self._fragments,
            stripes=self.stripes,
            sweep=self._sweep,
        ).feature

    def _placement(self) -> Feature:
        runtime, detector, mover = self._runtime, self._detector, self._mover
        replica, jobs, threads = runtime.replica, runtime.jobs, runtime.threads
        scheduler, plans, placer = self.scheduler, self._plans, self._placer
        redundancy = Redundancy(
            replica=replica,
            mover=mover,
            fragments=self._fragments,
            plans=plans,
            detector=detector,
            threads=threads,
            store_of=scheduler.store_of,
            balance_disks=self._disks.rebalance,
        )
        shortener = Shortener(
            replica=replica, mover=mover, fragments=self._fragments, free=self.collector.free
        )
        balancer = Balancer(replica=replica, plans=plans, scheduler=scheduler)
        splitter = Splitter(replica, jobs)
        processes = ProcessPlacer(replica, runtime.view, detector, runtime.calls)
        commands = NodeCommands(
            replica, redundancy, plans, jobs, self.census, placer, self._disks.plan
        )
        return Feature(
            commands={**commands.table, **splitter.table},
            jobs=[*redundancy.kinds, shortener.kind],
            workers=[
                Duty(placer.worker, placer.run),
                Duty(scheduler.worker, scheduler.run),
                Duty(balancer.worker, balancer.run),
                Duty(splitter.worker, splitter.run),
                Duty(processes.worker, processes.run),
            ],
        )

    def _rewriting(self, data: DataPath) -> Feature:
        runtime = self._runtime
        replica, shards = runtime.replica, runtime.shards

        def problems() -> tuple[tuple[Problem, ...], tuple[Problem, ...]]:
            return relinker.status_problems(read_jobs(replica.state), replica.now_ms())

        rewriter = Rewriter(
            replica=replica,
            mover=self._mover,
            fragments=self._fragments,
            shards=shards,
            data=data,
            free=self.collector.free,
            supplies=self._plans.supplies,
        )
        relink = Relinker(
            replica=replica, view=runtime.view, calls=runtime.calls, shards=shards, data=data
        )
        reencryptor = Reencryptor(
            replica=replica,
            vault=runtime.vault,
            shards=shards,
            data=data,
            threads=runtime.threads,
            replacing=self._retained.replacing,
        )
        return Feature(
            jobs=[rewriter.kind, relink.kind, reencryptor.kind],
            troubles=lambda: problems()[0],
            notes=lambda: problems()[1],
        )

    def _compaction(self, data: DataPath) -> Feature:
        runtime, trees, worker = self._runtime, self._namespace.trees, Worker("compactor")
        replica, shards = runtime.replica, runtime.shards

        async def measure(segments: Iterable[bytes]) -> dict[bytes, SegmentUsage]:
            return await Survey(shards, replica.cluster().shard_count).measure(segments)

        compactor = Compactor(
            replica=replica,
            shards=shards,
            relocator=Relocator(shards=shards, data=data),
            rechunker=None
            if trees is None
            else Rechunker(
                client=trees.client,
                shards=shards,
                measure=measure,
                replacing=self._retained.replacing,
            ),
            sweep=self._sweep,
            free=self.collector.free,
            worker=worker,
            busy=self._detector.clients_queue,
            busy_at=self._detector.clients_queue_at,
            nearly_full=self._nearly_full,
            held=lambda: self._collection_suspended() or bool(runtime.jobs.active("reencode")),
        )
        return Feature(workers=[Duty(worker, compactor.run, Scope.EITHER_SITE)])

    def _classes(self, data: DataPath) -> Feature:
        return StorageClasses(
            self._runtime,
            detector=self._detector,
            plans=self._plans,
            placer=self._placer,
            mover=self._mover,
            fragments=self._fragments,
            relocator=Relocator(shards=self._runtime.shards, data=data),
            store_of=self.scheduler.store_of,
            free=self.collector.free,
            tiered=self.tiering.tiered_among,
            held=self._collection_suspended,
        ).feature

    def _collection_suspended(self) -> bool:
        runtime = self._runtime
        return (
            self._held()
            or runtime.mirror.may_be_behind()
            or self._namespace.growth.busy
            or relinker.in_progress(runtime.jobs.active)
            or restore_hold.is_held(runtime.replica.state)
            or self._retained.keeps_everything()
        )

    def _kept_problems(self) -> tuple[Problem, ...]:
        return self._retained.problems(reencoding=bool(self._runtime.jobs.active("reencode")))

    def _critically_full(self) -> bool:
        return self._detector.fullest() >= read_settings(self._runtime.replica.state).critical_share

    def _nearly_full(self) -> bool:
        return self._detector.fullest() >= read_settings(self._runtime.replica.state).warn_share

    def _on_collected(self, segments: Iterable[bytes]) -> None:
        self.tiering.queue_deletion(segments)
