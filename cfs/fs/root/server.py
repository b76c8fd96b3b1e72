"""Constructs the control-plane features of a metadata node, and hands them to the runtime.

A metadata node starts in this order: `bootstrap.start_groups` (first node only), the Raft host, the
pool, the RPC server with `handlers`, then `run`.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from types import MappingProxyType

from cfs.core.api.tier import TierSummary
from cfs.core.root.restore_review import POLICIES
from cfs.fs.membership.directory import Membership, NodeDirectory
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.access.disclosure import dependents
from cfs.fs.root.access.features import Access
from cfs.fs.root.access.policy_review import PolicyReview
from cfs.fs.root.backups.features import Backups
from cfs.fs.root.cluster.features import Cluster
from cfs.fs.root.cluster.health.detector import Detector, Limits
from cfs.fs.root.cluster.health.status import StatusBuilder
from cfs.fs.root.cluster.maintenance.windows import Windows
from cfs.fs.root.namespace.features import Namespace
from cfs.fs.root.namespace.shard_growth import Lock
from cfs.fs.root.namespace.tree_jobs import Connect
from cfs.fs.root.namespace.volume_removal import VolumeRemoval
from cfs.fs.root.notifications.service import Notifications
from cfs.fs.root.provisioning.attachments import Attachments
from cfs.fs.root.provisioning.grants import Grants
from cfs.fs.root.provisioning.service import Provisioning
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from cfs.fs.root.reports.service import Reports
from cfs.fs.root.runtime.feature import Feature
from cfs.fs.root.runtime.ports import Host, Mirror
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.session_skip import SessionSkip
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.service import Number, RootService, plain_session_number
from cfs.fs.root.sites.link import Links
from cfs.fs.root.sites.overruling import INCIDENT, closes_policies
from cfs.fs.root.sites.replication import SiteReplication
from cfs.fs.root.storage.features import Storage
from cfs.fs.root.storage.segments.rewriter import DataPath
from cfs.net.ports import Calls, Entropy, Threads, WallClock
from cfs.net.workers import Workers


class RootServer:
    """The control plane of one metadata node.

    The simulator and shard processes pass no `is_main`, and run no reports. Some unit tests also
    omit `data`, `connect` and `links`, and lack the features that need those.

    `run` runs the control plane until cancelled. `hand_over` transfers all leaderships before a
    planned stop, so that no election delays clients.
    """

    def __init__(
        self,
        *,
        node_directory: NodeDirectory,
        member: Membership,
        host: Host,
        view: ClusterView,
        calls: Calls,
        shards: Shards,
        clock: WallClock,
        entropy: Entropy,
        threads: Threads,
        workers: Workers,
        limits: Limits | None = None,
        data: DataPath | None = None,
        connect: Connect | None = None,
        scrub_days: float = 14.0,
        links: Links | None = None,
        number: Number = plain_session_number,
        outgrown: Mapping[tuple[str, str], str] = MappingProxyType({}),
        mirror: Mirror | None = None,
        is_main: bool = False,
    ) -> None:
        self.detector = detector = Detector(limits)
        runtime = Runtime(
            node_directory=node_directory,
            member=member,
            host=host,
            view=view,
            calls=calls,
            shards=shards,
            clock=clock,
            entropy=entropy,
            threads=threads,
            workers=workers,
            busy=detector.clients_queue,
            busy_at=detector.clients_queue_at,
            mirror=mirror,
        )
        self.replica, self.vault, self.jobs = runtime.replica, runtime.vault, runtime.jobs
        self.tables = runtime.tables
        self.admin, self.handlers, self.workers = runtime.admin, runtime.handlers, workers
        windows = Windows(runtime.replica, runtime.vault)
        access = Access(runtime, in_maintenance=windows.gateways)
        self.status = self._status(runtime, access, outgrown)
        cluster = self._cluster(runtime, windows, access)
        self.namespace = Namespace(runtime, self.status, connect=connect, locks=self._shard_locks)
        self.storage = Storage(
            runtime,
            detector,
            self.namespace,
            data=data,
            scrub_days=scrub_days,
            held=self._is_arriving,
        )
        self.backups = Backups(runtime, self.namespace, access.reviews)
        self.sites = self._sites(runtime, links, data, access)
        self.reports = Reports(runtime, self.status, self.storage.census, background=is_main)
        self.notifications = Notifications(runtime)
        runtime.add(
            *cluster.features,
            *self.namespace.features,
            *self.storage.features,
            *access.features,
            *self._policy_review(runtime),
            *self._volume_removal(runtime),
            *self._provisioning(runtime, cluster),
            self.backups.feature,
            *([self.sites.feature] if self.sites else []),
            *self.reports.features,
            self.notifications.feature,
            self._service(runtime, cluster, access, number),
        )
        self.run = runtime.run
        self.hand_over = cluster.members.hand_over

    def _status(
        self, runtime: Runtime, access: Access, outgrown: Mapping[tuple[str, str], str]
    ) -> StatusBuilder:
        return StatusBuilder(
            node_id=runtime.member.node_id,
            replica=runtime.replica,
            view=runtime.view,
            detector=self.detector,
            shards=runtime.shards,
            workers=runtime.workers.statuses,
            outgrown=outgrown,
            jobs=runtime.jobs.worker_states,
            troubles=runtime.troubles,
            notes=runtime.notes,
            tier=self._tier,
            gateways=access.gateways.status,
            gateway_workers=access.gateways.workers,
        )

    def _cluster(self, runtime: Runtime, windows: Windows, access: Access) -> Cluster:
        return Cluster(
            runtime,
            self.detector,
            self.status,
            windows=windows,
            gateways=access.gateways.status,
            problem_kinds=PROBLEM_KINDS,
        )

    def _policy_review(self, runtime: Runtime) -> list[Feature]:
        trees = self.namespace.trees
        return [] if trees is None else [PolicyReview(runtime, trees.client).feature]

    def _volume_removal(self, runtime: Runtime) -> list[Feature]:
        trees, users = self.namespace.trees, partial(dependents, runtime.vault)
        if trees is None:
            return []
        return [VolumeRemoval(runtime, trees.client, self.namespace.quotas, users).feature]

    def _provisioning(self, runtime: Runtime, cluster: Cluster) -> list[Feature]:
        grants, namespace = Grants(runtime), self.namespace
        features = [grants.feature, Attachments(runtime, grants, cluster.audit).feature]
        if namespace.trees is None:
            return features
        client = namespace.trees.client
        claims = Provisioning(runtime, grants, namespace, client, self.status, cluster.audit)
        return [*features, claims.feature]

    def _sites(
        self, runtime: Runtime, links: Links | None, data: DataPath | None, access: Access
    ) -> SiteReplication | None:
        namespace, rescuer = self.namespace, self.storage.rescuer
        if links is None or data is None or rescuer is None or namespace.trees is None:
            return None
        return SiteReplication(
            runtime,
            snapshots=namespace.snapshots,
            data=data,
            rescuer=rescuer,
            links=links,
            client=namespace.trees.client,
            capacity=self.storage.capacity,
            lacks_disks=self.status.lacks_disks_for_copies,
            growth=namespace.growth,
            observed=self.status.observed,
            reviews=access.reviews,
        )

    def _service(
        self, runtime: Runtime, cluster: Cluster, access: Access, number: Number
    ) -> Feature:
        is_in_doubt = runtime.mirror.may_have_gone_back()
        skip = SessionSkip(
            runtime.replica, runtime.entropy, is_needed=is_in_doubt, outage=runtime.mirror.outage
        )
        service = RootService(
            replica=runtime.replica,
            view=runtime.view,
            vault=runtime.vault,
            detector=self.detector,
            incarnations=cluster.incarnations,
            stamp=cluster.rollback.exchange,
            before_poll=access.before_poll,
            is_unreviewed=lambda: (
                bool(runtime.jobs.active(POLICIES))
                or closes_policies(runtime.vault, runtime.replica.state)
            ),
            before_session=skip.complete,
            status=self.status,
            clock=runtime.clock,
            repairer=self.storage.stripes.repairer,
            number=number,
            session_key=runtime.node_directory.session_key(),
            avoid_leaders=cluster.avoid_leaders,
            record=cluster.audit.record,
            used=self.namespace.quotas.used,
            problems_of=self.namespace.volume_watch.problems_of,
        )
        return Feature(
            tables=[INCIDENT],  # it is read even if this node cannot reach another site
            commands=service.table,
            handlers=service.handlers,
        )

    # --- what earlier features ask of later ones

    def _tier(self) -> TierSummary | None:
        return self.storage.tiering.summary()

    def _shard_locks(self) -> list[Lock]:
        sites, restoring = self.sites, self.backups.restores.excluded
        return [restoring] if sites is None else [lambda: sites.role_lock, restoring]

    def _is_arriving(self) -> bool:
        return self.sites is not None and self.sites.arriving
