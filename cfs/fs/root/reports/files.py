"""The administrative commands of the file index, and its connection to the shards."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from cfs.core.api import admin
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import META_FEED
from cfs.core.api.reports import (
    REPORTS_LEVEL,
    Changes,
    Consumers,
    GetChanges,
    IndexState,
    Rows,
)
from cfs.core.api.root import NodeStatus
from cfs.core.errors import Refused
from cfs.core.ids import ShardId, group_of
from cfs.fs.index import tasks
from cfs.fs.index.service import Index
from cfs.fs.root.reports.stored import ReportSettings
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards
from cfs.fs.root.runtime.tables import Stored

FETCH_S = 20.0


class FileCommands:
    """Handles queries of the file index on the root leader."""

    def __init__(
        self,
        *,
        node: str,
        directory: Path,
        replica: RootReplica,
        shards: Shards,
        nodes: Callable[[], Iterable[NodeStatus]],
        settings: Stored[ReportSettings],
    ) -> None:
        self._node = node
        self._replica = replica
        self._shards = shards
        self._nodes = nodes
        self._settings = settings
        self.index = Index(
            directory=directory,
            fetch=self._fetch,
            mode=lambda: settings.get().index_mode,
            shard_count=lambda: replica.cluster().shard_count,
        )
        self.table: Table = {
            admin.Query: self._query,
            admin.QueryPage: self._page,
            admin.Find: self._find,
            admin.TopUsers: self._top_users,
            admin.TopDirs: self._top_dirs,
            admin.IndexStatus: self._status,
            admin.IndexSet: self._set,
        }

    async def _query(self, request: admin.Query, _by: str) -> Rows:
        return await self.index.query(tasks.Sql(request.sql), Rows, timeout_s=request.timeout_s)

    async def _page(self, request: admin.QueryPage, _by: str) -> Rows:
        return await self.index.page(request.result_id, request.page)

    async def _find(self, request: admin.Find, _by: str) -> Rows:
        search = tasks.Search(
            path=request.path,
            where=request.where,
            largest_first=request.largest_first,
            limit=request.limit,
        )
        return await self.index.query(search, Rows, timeout_s=request.timeout_s)

    async def _top_users(self, request: admin.TopUsers, _by: str) -> Consumers:
        ranking = tasks.Ranking(
            by="user", path=request.path, limit=request.limit, where=request.where
        )
        return await self.index.query(ranking, Consumers, timeout_s=request.timeout_s)

    async def _top_dirs(self, request: admin.TopDirs, _by: str) -> Consumers:
        ranking = tasks.Ranking(
            by="directory",
            path=request.path,
            limit=request.limit,
            depth=request.depth,
            where=request.where,
        )
        return await self.index.query(ranking, Consumers, timeout_s=request.timeout_s)

    async def _status(self, _request: admin.IndexStatus, _by: str) -> IndexState:
        return self.index.state(self._node)

    async def _set(self, request: admin.IndexSet, _by: str) -> IndexState:
        await self._settings.update(lambda old: replace(old, index_mode=request.mode))
        await self.index.refresh()
        return self.index.state(self._node)

    async def _fetch(self, request: GetChanges) -> Changes:
        if self._replica.require().level < REPORTS_LEVEL:
            require_support(self._nodes())
        group = group_of(ShardId(request.shard))
        return await self._shards.call(group, META_FEED, request, timeout_s=FETCH_S)


def require_support(nodes: Iterable[NodeStatus]) -> None:
    """Raise Refused if a running metadata node might close its connection on `meta.feed`."""
    for node in nodes:
        if node.role != Role.META or node.state == NodeState.OUT:
            continue
        if node.heartbeat is None and node.state != NodeState.DOWN:
            raise Refused(f"{node.name} has not reported its version yet; try again")
        if node.heartbeat is not None and node.heartbeat.newest < REPORTS_LEVEL:
            raise Refused(f"{node.name} runs older software; upgrade all metadata nodes first")
