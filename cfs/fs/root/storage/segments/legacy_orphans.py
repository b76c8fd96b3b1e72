"""Finds orphaned fragments below feature level 5, where storage nodes cannot search themselves.

The root leader lists the storage nodes page by page, and reads each page only once. So its segments
are kept until the shards have been queried, and the unreferenced ones until the collector has taken
them.
"""

from __future__ import annotations

from itertools import islice

from cfs.core.api import store
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import (
    STORE_LIST,
)
from cfs.core.errors import CfsError
from cfs.core.meta import queries
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime import sweep
from cfs.net.ports import Calls

LISTED_MAX = 16_384
"""The number of data segments checked for references in one garbage collection pass.

That takes about 20 ms in each shard, and 2 MiB of memory here.
"""


class LegacyOrphanScan:
    """Scans the storage nodes for unreferenced segments, keeping a cursor for each node."""

    def __init__(self, *, view: ClusterView, calls: Calls, references: sweep.Sweep) -> None:
        self._view = view
        self._calls = calls
        self._references = references
        self._cursors: dict[int, tuple[bytes, int]] = {}
        self._round: dict[int, None] = {}
        """The storage nodes whose fragments the current garbage scan has not finished listing.

        No node is started again before these are listed to the end.
        """
        self._listed: dict[bytes, None] = {}
        self._unreferred: dict[bytes, None] = {}

    @property
    def midway(self) -> bool:
        """Whether a scan of the storage nodes for unreferenced segments is in progress."""
        return bool(self._round or self._listed or self._unreferred)

    async def orphans(self, limit: int) -> list[bytes]:
        """Continue scanning the storage nodes; return up to `limit` unreferenced data segments."""
        if len(self._unreferred) < limit:
            await self._list()
            while self._listed:
                batch = list(islice(self._listed, queries.SEGMENTS_MAX))
                self._unreferred.update(dict.fromkeys(await self._references.unreferred(batch)))
                for segment in batch:  # only after the query, which may fail
                    del self._listed[segment]
        result = list(islice(self._unreferred, limit))
        for segment in result:
            del self._unreferred[segment]
        return result

    async def _list(self) -> None:
        """List more data segments from the storage nodes, round-robin, for garbage collection.

        At most `LISTED_MAX` are held in all.
        """
        serving = [
            n.node_id
            for n in self._view.map.nodes
            if n.role == Role.STORAGE and n.state == NodeState.IN
        ]
        self._round = {n: None for n in self._round if n in serving} or dict.fromkeys(serving)
        while self._round and len(self._listed) < LISTED_MAX:
            node = next(iter(self._round))
            del self._round[node]
            if await self._page(node):
                self._round[node] = None

    async def _page(self, node: int) -> bool:
        """List a storage node's next batch of fragments for garbage collection.

        Returns whether to continue with this node.
        """
        after, after_index = self._cursors.get(node, (b"", 0))
        request = store.ListFragments(
            after=after, after_index=after_index, limit=sweep.PAGE, age_min_s=sweep.AGE_MIN_S
        )
        try:
            reply, _ = await self._calls.call(
                node, STORE_LIST, request, timeout_s=sweep.CALL_TIMEOUT_S
            )
        except CfsError:
            return False  # the next round resumes at this cursor
        self._listed.update(dict.fromkeys(f.segment for f in reply.fragments))
        if reply.end or not reply.fragments:
            self._cursors.pop(node, None)
            return False
        last = reply.fragments[-1]
        self._cursors[node] = (last.segment, last.index)
        return True
