"""Declares the features that keep the cluster itself: health, members, keys and upgrades."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from cfs.core.api.cluster import NodeState
from cfs.core.api.methods import RAFT_DISCARD
from cfs.fs.root.cluster.audit import AuditLog
from cfs.fs.root.cluster.clock import ClusterClock
from cfs.fs.root.cluster.genesis import announce_leader, create_cluster
from cfs.fs.root.cluster.health.detector import Detector
from cfs.fs.root.cluster.health.slow_disks import SlowDisks
from cfs.fs.root.cluster.health.status import GatewayStates, StatusBuilder
from cfs.fs.root.cluster.health.watcher import NodeWatcher
from cfs.fs.root.cluster.hold import RestoreHold
from cfs.fs.root.cluster.incarnations import Incarnations
from cfs.fs.root.cluster.keys.enrolment import EnrolmentCommands
from cfs.fs.root.cluster.keys.master import MasterKey
from cfs.fs.root.cluster.keys.outdated_clients import check_clients
from cfs.fs.root.cluster.keys.rotation import RotationCommands
from cfs.fs.root.cluster.maintenance.service import Maintenance
from cfs.fs.root.cluster.maintenance.windows import Windows
from cfs.fs.root.cluster.members import Members
from cfs.fs.root.cluster.nodes import NodeRecordCommands
from cfs.fs.root.cluster.rollback import RollbackWatch
from cfs.fs.root.cluster.rollout.service import Rollouts
from cfs.fs.root.cluster.settings import SettingCommands
from cfs.fs.root.cluster.upgrade import Upgrade
from cfs.fs.root.cluster.weigher import Weigher
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.problems import Kind
from cfs.fs.root.runtime.runtime import Runtime
from cfs.net.handlers import handles
from cfs.net.workers import Worker


class Cluster:
    """The cluster's own features on one metadata node."""

    def __init__(
        self,
        runtime: Runtime,
        detector: Detector,
        status: StatusBuilder,
        *,
        windows: Windows,
        gateways: Callable[[], GatewayStates],
        problem_kinds: Iterable[Kind],
    ) -> None:
        replica = runtime.replica
        self._windows = windows
        self._view = runtime.view
        reconciler = Worker("members")
        self.members = Members(
            node_id=runtime.member.node_id, host=runtime.host, view=runtime.view, worker=reconciler
        )
        audit, hold = AuditLog(replica), RestoreHold(replica, detector.newest_epoch)
        self.rollouts = Rollouts(replica, runtime.jobs, status.build, audit, problem_kinds)
        upgrade = Upgrade(replica, status.nodes, self.rollouts.in_progress, runtime.all_shards)
        self.audit = audit
        clock = ClusterClock(replica, runtime.time)
        maintenance = Maintenance(
            replica, windows, status, gateways=gateways, upgrading=self.rollouts.in_progress
        )
        self.incarnations = Incarnations(
            node_id=runtime.member.node_id, replica=replica, detector=detector, calls=runtime.calls
        )
        self._slow_disks = SlowDisks(replica, runtime.view, detector)
        self.rollback = RollbackWatch(replica, runtime.view, runtime.entropy, runtime.mirror)
        self.features = (
            self.rollback.feature,  # first, before the new leader adds entries of its own
            _health(runtime, detector, status, windows),
            self.incarnations.feature,
            self._slow_disks.feature,
            Weigher(replica, detector).feature,
            maintenance.feature,
            Feature(
                commands=NodeRecordCommands(replica).table,
                handlers=handles(RAFT_DISCARD, self.members.on_discard),
                workers=[Duty(reconciler, self.members.run, Scope.NODE)],
            ),
            Feature(commands=SettingCommands(replica).table),
            Feature(commands=audit.table, handlers=audit.handlers(runtime.admin.handle)),
            Feature(commands=hold.table, jobs=[hold.kind], notes=hold.problems),
            Feature(
                commands=clock.table, workers=[Duty(clock.worker, clock.run)], notes=clock.problems
            ),
            _keys(runtime),
            Feature(
                commands={**upgrade.table, **self.rollouts.table},
                handlers=self.rollouts.handlers,
                jobs=[self.rollouts.kind],
                workers=[Duty(upgrade.worker, upgrade.run)],
            ),
        )

    def avoid_leaders(self) -> tuple[int, ...]:
        """Return the nodes that should not lead a Raft group: they may stop soon, or are slow."""
        stopping = (*self.rollouts.avoid_leaders(), *sorted(self._windows.nodes()))
        both = (*stopping, *self._slow_disks.slow_logs)
        if stopping and both != stopping:
            others = {n.node_id for n in self._view.map.nodes if n.state == NodeState.IN} - {*both}
            if any(others.isdisjoint(group.voters) for group in self._view.map.groups):
                return stopping  # a slow leader is better than none
        return both


def _health(
    runtime: Runtime, detector: Detector, status: StatusBuilder, windows: Windows
) -> Feature:
    watcher = NodeWatcher(runtime.replica, runtime.view, detector, windows.nodes)
    return Feature(
        commands=status.table,
        on_elected=[
            partial(create_cluster, runtime, watcher.worker),
            partial(announce_leader, runtime),
            watcher.begin,
        ],
        workers=[Duty(watcher.worker, watcher.run)],
    )


def _keys(runtime: Runtime) -> Feature:
    replica, vault, clock, entropy = runtime.replica, runtime.vault, runtime.clock, runtime.entropy
    master = MasterKey(
        node_directory=runtime.node_directory,
        node_id=runtime.member.node_id,
        replica=replica,
        vault=vault,
        calls=runtime.calls,
        entropy=entropy,
        threads=runtime.threads,
        mirror_files=runtime.mirror.send_files,
    )
    check = partial(check_clients, replica, runtime.all_shards)
    rotation = RotationCommands(replica=replica, vault=vault, clock=clock, check_clients=check)
    return Feature(
        commands={
            **EnrolmentCommands(replica=replica, vault=vault, clock=clock, entropy=entropy).table,
            **rotation.table,
        },
        handlers=master.handlers,
        jobs=[master.kind],
        workers=[Duty(master.worker, master.run, Scope.NODE)],
    )
