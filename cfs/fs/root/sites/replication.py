"""Assembles the root Raft leader's components for replication between sites."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

from cfs.core.api.admin import SiteStatus, TokenCreate, UpgradeFinish
from cfs.core.api.cluster import Role
from cfs.fs.root.access.review import Reviews
from cfs.fs.root.cluster.health.replication_lag import Observed
from cfs.fs.root.namespace.shard_growth import ShardGrowth
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.feature import Duty, Feature, Scope
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.sites.conflicts import Client, Conflicts
from cfs.fs.root.sites.controls import Controls
from cfs.fs.root.sites.failback import Failback
from cfs.fs.root.sites.failover import Failover
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.link import Link, Links
from cfs.fs.root.sites.missing import MissingData
from cfs.fs.root.sites.overruling import Overruling
from cfs.fs.root.sites.refetch import Refetcher
from cfs.fs.root.sites.resolving import Resolving
from cfs.fs.root.sites.settings import SettingsMerge
from cfs.fs.root.sites.source import Source
from cfs.fs.root.sites.state import SiteState
from cfs.fs.root.storage.segments.rescuer import Rescuer
from cfs.fs.root.storage.segments.rewriter import DataPath
from cfs.net.workers import Worker


class SiteReplication:
    """The components for cross-site replication, failover and failback on one metadata node."""

    def __init__(
        self,
        runtime: Runtime,
        *,
        snapshots: Snapshots,
        data: DataPath,
        rescuer: Rescuer,
        links: Links,
        client: Client,
        capacity: Callable[[], int | None],
        lacks_disks: Callable[[], bool],
        growth: ShardGrowth,
        observed: Observed,
        reviews: Reviews,
    ) -> None:
        replica, vault, jobs = runtime.replica, runtime.vault, runtime.jobs
        shards, all_shards, administer = runtime.shards, runtime.all_shards, runtime.admin.answer
        worker = Worker("site", has_problem=True)

        async def invite() -> str:
            return (await administer(TokenCreate(role=Role.SITE.value))).token

        def connect() -> AbstractAsyncContextManager[Link]:
            return links.connect(replica)

        def enrol(invitation: str) -> Awaitable[None]:
            return links.enrol(replica, invitation)

        site_state = SiteState(
            replica=replica, shards=all_shards, snapshots=snapshots, observed=observed,
            announce=replica.note,
        )  # fmt: skip
        self.role_lock = site_state.role_lock
        settings = SettingsMerge(replica=replica, vault=vault, reviews=reviews)
        self._overruling = overruling = Overruling(
            runtime, connect=connect, settings=settings, reviews=reviews
        )
        self._refetcher = Refetcher(runtime, rescuer=rescuer, reader=data.reader, connect=connect)
        missing = MissingData(
            replica=replica,
            locator=rescuer.locator,
            refetcher=self._refetcher,
            snapshots=snapshots,
            observed=observed,
        )
        self.follower = Follower(
            replica=replica, shards=shards, all_shards=all_shards, vault=vault, connect=connect,
            data=data, worker=worker, invite=invite, site_state=site_state, capacity=capacity,
            raise_level=lambda level: administer(UpgradeFinish(level=level)),
            match_shards=growth.match, locator=rescuer.locator, missing=missing,
            lacks_disks=lacks_disks, receiving=overruling.receiving,
        )  # fmt: skip
        controls = Controls(
            replica=replica, follower=self.follower, announce=replica.note,
            status=lambda: administer(SiteStatus()),
        )  # fmt: skip
        self.source = Source(
            replica=replica, shards=all_shards, snapshots=snapshots, enrol=enrol,
            can_call=links.known, connect=connect, site_state=site_state, add_shards=growth.start,
            take_keys=self.follower.take_volume_keys, meet=overruling.meet,
        )  # fmt: skip
        conflicts = Conflicts(replica=replica, resolve=runtime.paths.resolve, client=client)
        failover = Failover(
            replica=replica, follower=self.follower, connect=connect, site_state=site_state,
            forget=lambda: links.forget(replica), administer=administer, conflicts=conflicts,
            remember_settings=settings.remember, repeat_review=reviews.repeat,
        )  # fmt: skip
        failback = Failback(
            replica=replica, connect=connect, snapshots=snapshots, jobs=jobs, client=client,
            site_state=site_state, conflicts=conflicts, take_keys=self.follower.take_volume_keys,
            settings=settings, administer=administer, shards=shards, meet=overruling.meet,
        )  # fmt: skip
        resolving = Resolving(replica=replica, snapshots=snapshots, jobs=jobs, client=client)
        self.feature = self._declare(worker, controls, conflicts, failover, failback, resolving)

    def _declare(
        self,
        worker: Worker,
        controls: Controls,
        conflicts: Conflicts,
        failover: Failover,
        failback: Failback,
        resolving: Resolving,
    ) -> Feature:
        return Feature(
            commands={
                **failover.table,
                **failback.table,
                **conflicts.table,
                **resolving.table,
                **controls.table,
            },
            handlers={
                **self.source.handlers,
                **failover.handlers,
                **failback.handlers,
                **self._overruling.handlers,
                **self._refetcher.handlers,
            },
            jobs=[failback.kind, failback.plan_kind, resolving.kind],
            on_elected=[self.follower.begin],
            notes=self.follower.lacking_classes,
            workers=[
                Duty(worker, self.follower.run, Scope.SECONDARY),
                Duty(self.source.worker, self.source.watch, Scope.PRIMARY),
                Duty(self._overruling.worker, self._overruling.watch, Scope.SECONDARY),
            ],
        )

    @property
    def arriving(self) -> bool:
        """Whether replication is storing data that is not referenced yet."""
        return self.follower.busy
