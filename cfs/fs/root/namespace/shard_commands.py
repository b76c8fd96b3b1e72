"""The administrative commands that list and add metadata shards."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress

from cfs.core.api import admin, meta
from cfs.core.api.methods import META_STATFS
from cfs.core.api.root import NodeStatus
from cfs.core.errors import DeadlineExceeded, Refused
from cfs.core.ids import ShardId, group_of
from cfs.core.root import sites
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.namespace.shard_growth import KIND
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards

CALL_TIMEOUT_S = 2.0


class ShardCommands:
    """Handles `cfs admin shards` on the root leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        shards: Shards,
        jobs: Jobs,
        nodes: Callable[[], Iterable[NodeStatus]],
    ) -> None:
        self._replica = replica
        self._view = view
        self._shards = shards
        self._jobs = jobs
        self._nodes = nodes
        self.table: Table = {admin.ShardList: self._list, admin.ShardCountSet: self._set}

    async def _set(self, request: admin.ShardCountSet, by: str) -> admin.JobId:
        if primary := sites.follows(await self._replica.read()):
            raise Refused(f"this site is a secondary: add shards at {primary}, and it will follow")
        spec = {"count": request.count}
        for job in self._jobs.active(KIND):
            if job.spec == spec:  # a repeated command
                return admin.JobId(id=job.number)
        return admin.JobId(id=await self._jobs.start(KIND, spec, started_by=by))

    async def _list(self, _request: admin.ShardList, _by: str) -> admin.ShardRows:
        cluster_map = self._view.map
        names = {node.node_id: node.name for node in cluster_map.nodes}
        claims = sorted(
            (group.term, group.group, node.name)
            for node in self._nodes()
            if node.heartbeat is not None
            for group in node.heartbeat.groups
            if group.role == "leader"
        )
        leaders = {group: name for _, group, name in claims}
        rows: dict[int, admin.ShardRow] = {}

        async def describe(shard: ShardId) -> None:
            group, totals = group_of(shard), None
            with suppress(DeadlineExceeded):
                totals = await self._shards.call(
                    group, META_STATFS, meta.StatFs(shard=shard), timeout_s=CALL_TIMEOUT_S
                )
            rows[shard] = admin.ShardRow(
                shard=shard,
                inodes=totals.inodes if totals else None,
                leader=leaders.get(group, "") if totals else "",
                replicas=tuple(sorted(names[n] for n in cluster_map.groups[group].voters)),
            )

        await AllShards(self._shards, lambda: cluster_map.shard_count).each(describe)
        return admin.ShardRows(shards=tuple(rows[shard] for shard in sorted(rows)))
