"""Assembles the root Raft leader's components for replication between sites."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager

from cfs.core.api.admin import A, Request, SiteStatus, TokenCreate, UpgradeFinish
from cfs.core.api.cluster import Role
from cfs.core.root.commands import NoteEvent
from cfs.fs.root.cluster.health.replication_lag import Observed
from cfs.fs.root.namespace.shard_growth import ShardGrowth
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import AdminCommands, Table
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.runtime.workers import Worker
from cfs.fs.root.sites.conflicts import Client, Conflicts
from cfs.fs.root.sites.controls import Controls
from cfs.fs.root.sites.failback import Failback
from cfs.fs.root.sites.failover import Failover
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.link import Link, Links
from cfs.fs.root.sites.resolving import Resolving
from cfs.fs.root.sites.settings import Settings
from cfs.fs.root.sites.source import Source
from cfs.fs.root.sites.state import SiteState
from cfs.fs.root.storage.segments.rewriter import DataPath
from cfs.net.handlers import Handler


class SiteReplication:
    """The components for cross-site replication, failover and failback on one metadata node."""

    def __init__(
        self, *, replica: RootReplica, shards: Shards, all_shards: AllShards,
        snapshots: Snapshots, vault: Vault, data: DataPath, links: Links, worker: Worker,
        client: Client, capacity: Callable[[], int | None], growth: ShardGrowth,
        jobs: Jobs, resolve: Callable[[str], Awaitable[int]], observed: Observed,
    ) -> None:  # fmt: skip
        self.admin: AdminCommands
        """The dispatcher of admin commands, used to create join tokens for another site.

        Set it before starting.
        """

        async def invite() -> str:
            return (await self.admin.answer(TokenCreate(role=Role.SITE.value))).token

        async def administer(request: Request[A]) -> A:
            return await self.admin.answer(request)

        def connect() -> AbstractAsyncContextManager[Link]:
            return links.connect(replica)

        def enrol(invitation: str) -> Awaitable[None]:
            return links.enrol(replica, invitation)

        def announce(text: str) -> Awaitable[int]:
            return replica.propose(NoteEvent(kind="site", text=text))

        site_state = SiteState(
            replica=replica, shards=all_shards, snapshots=snapshots, observed=observed,
            announce=announce,
        )  # fmt: skip
        growth.locks.insert(0, lambda: site_state.role_lock)
        self.follower = Follower(
            replica=replica, shards=shards, all_shards=all_shards, vault=vault, connect=connect,
            data=data, worker=worker, invite=invite, site_state=site_state, capacity=capacity,
            raise_level=lambda level: administer(UpgradeFinish(level=level)),
            match_shards=growth.match,
        )  # fmt: skip
        controls = Controls(
            replica=replica, follower=self.follower, announce=announce,
            status=lambda: administer(SiteStatus()),
        )  # fmt: skip
        self.source = Source(
            replica=replica, shards=all_shards, snapshots=snapshots, enrol=enrol,
            can_call=links.known, connect=connect, site_state=site_state, add_shards=growth.start,
        )  # fmt: skip
        conflicts = Conflicts(replica=replica, resolve=resolve, client=client)
        settings = Settings(replica=replica, vault=vault)
        failover = Failover(
            replica=replica, follower=self.follower, connect=connect, site_state=site_state,
            forget=lambda: links.forget(replica), administer=administer, conflicts=conflicts,
            remember_settings=settings.remember,
        )  # fmt: skip
        failback = Failback(
            replica=replica, connect=connect, snapshots=snapshots, jobs=jobs, client=client,
            site_state=site_state, conflicts=conflicts, take_keys=self.follower.take_volume_keys,
            settings=settings,
        )  # fmt: skip
        resolving = Resolving(replica=replica, snapshots=snapshots, jobs=jobs, client=client)
        for kind in (failback.kind, failback.plan_kind, resolving.kind):
            jobs.register(kind)
        self.table: Table = {
            **failover.table,
            **failback.table,
            **conflicts.table,
            **resolving.table,
            **controls.table,
        }
        self.handlers: Mapping[str, Handler] = {
            **self.source.handlers, **failover.handlers, **failback.handlers, **settings.handlers
        }  # fmt: skip
        self.begin: Callable[[], Awaitable[None]] = self.follower.begin

    @property
    def arriving(self) -> bool:
        """Whether replication is storing data that is not referenced yet."""
        return self.follower.busy
