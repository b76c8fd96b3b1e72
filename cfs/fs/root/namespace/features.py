"""Declares the features of the namespace: snapshots, quotas, clones, volumes and shard growth."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from cfs.core.api.snapshots import Snapshot
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.namespace.former_classes import FormerClasses
from cfs.fs.root.namespace.quota_commands import QuotaCommands
from cfs.fs.root.namespace.quota_job import QuotaJob
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.namespace.schedule_binding import ScheduleBinding
from cfs.fs.root.namespace.shard_commands import ShardCommands
from cfs.fs.root.namespace.shard_growth import Lock, ShardGrowth
from cfs.fs.root.namespace.snapshot_commands import SnapshotCommands
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.namespace.tree_admission import TreeAdmission
from cfs.fs.root.namespace.tree_jobs import Connect, TreeJobs
from cfs.fs.root.namespace.undo_snapshots import UndoSnapshots
from cfs.fs.root.namespace.volume_loads import VolumeLoads
from cfs.fs.root.namespace.volume_watch import VolumeWatch
from cfs.fs.root.namespace.volumes import VolumeCommands
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.workers import Worker


class Namespace:
    """The namespace features on one metadata node.

    Without `connect` there are no clones. `locks` returns those of later features that keep the
    number of shards constant; they are taken before this package's own.
    """

    def __init__(
        self,
        runtime: Runtime,
        status: StatusBuilder,
        *,
        connect: Connect | None,
        locks: Callable[[], Sequence[Lock]],
    ) -> None:
        replica, view, shards, jobs = runtime.replica, runtime.view, runtime.shards, runtime.jobs
        taker, watcher = Worker("snapshots"), Worker("quotas", has_problem=True)
        self.snapshots = snapshots = Snapshots(
            replica=replica,
            shards=runtime.all_shards,
            worker=taker,
            binding=ScheduleBinding(replica, runtime.paths),
            read_by=self._read_by,
        )
        self.quotas = quotas = Quotas(
            replica=replica,
            view=view,
            shards=shards,
            clock=runtime.time.latest,
            while_frozen=snapshots.while_frozen,
            worker=watcher,
        )
        self.quota_commands = QuotaCommands(
            replica=replica,
            view=view,
            jobs=jobs,
            worker=quotas,
            paths=runtime.paths,
            shards=runtime.all_shards,
        )
        self.growth = ShardGrowth(
            replica=replica,
            shards=shards,
            jobs=jobs,
            locks=lambda: (*locks(), snapshots.excluded, quotas.excluded),
        )
        shard_commands = ShardCommands(
            replica=replica, view=view, shards=shards, jobs=jobs, nodes=status.nodes
        )
        snapshot_commands = SnapshotCommands(replica, snapshots, runtime.paths)
        self.loads = VolumeLoads(replica, view, quotas)
        self.volume_watch = watch = VolumeWatch(replica, quotas, self.loads)
        self.features = [
            Feature(
                handlers=self.loads.handlers,
                workers=[Duty(watch.worker, watch.run)],
                notes=watch.problems,
            ),
            Feature(
                commands=snapshot_commands.table,
                handlers=snapshot_commands.handlers,
                workers=[Duty(taker, snapshots.run, Scope.EITHER_SITE)],
                notes=snapshots.binding.problems,
            ),
            Feature(
                commands=self.quota_commands.table,
                handlers=self.quota_commands.handlers,
                jobs=[QuotaJob(replica=replica, shards=shards, worker=quotas).kind],
                workers=[Duty(watcher, quotas.run, Scope.PRIMARY)],
            ),
            Feature(commands=shard_commands.table, jobs=[self.growth.kind]),
        ]
        self.trees: TreeJobs | None = None
        self.undo = UndoSnapshots(replica, snapshots)
        if connect is not None:
            self.features += self._with_clients(runtime, connect)

    def _with_clients(self, runtime: Runtime, connect: Connect) -> list[Feature]:
        """Construct the features that work through a client of the file system."""
        committed = Paths(view=runtime.view, shards=runtime.shards, committed=True)
        self.trees = trees = TreeJobs(
            replica=runtime.replica,
            jobs=runtime.jobs,
            connect=connect,
            undo=self.undo,
            admission=TreeAdmission(runtime.replica, runtime.view, committed),
            classes=FormerClasses(runtime.replica, runtime.shards, committed),
            quotas=self.quota_commands,
        )
        clients = Duty(Worker("job-clients"), trees.host_clients, Scope.NODE)
        volumes = VolumeCommands(
            runtime, trees.client, self.quotas, self.quota_commands, self.loads
        )
        return [
            Feature(handlers=trees.handlers, jobs=trees.kinds, workers=[clients]),
            Feature(commands=volumes.table, handlers=volumes.handlers),
        ]

    def _read_by(self, snapshot: Snapshot) -> int:
        return 0 if self.trees is None else self.trees.reads(snapshot) or self.undo.owner(snapshot)
