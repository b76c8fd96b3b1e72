"""The interface to the cluster that is backed up, from `cfs backup` or from the root leader."""

from __future__ import annotations

from functools import partial
from typing import Protocol

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.methods import ROOT_MISSING, Method, ReplyT, RequestT
from cfs.core.ids import ROOT_GROUP
from cfs.fs.data.fragment_client import FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters
from cfs.fs.data.missing import MissingReporter
from cfs.fs.data.nodes import Nodes
from cfs.fs.membership.view import ClusterView
from cfs.net.ports import Calls

CALL_TIMEOUT_S = 120.0
"""How long a backup waits for a leader, or for storage nodes to return."""


class LeaderCall(Protocol):
    """A function that sends a request to the leader of a Raft group."""

    async def __call__(
        self, group: int, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT: ...


class Cluster:
    """Access to a cluster's leaders and file data."""

    def __init__(self, view: ClusterView, calls: Calls, call: LeaderCall) -> None:
        self._view = view
        self.call = call
        """Sends a request to a method of a Raft group's leader, and waits through elections."""
        self.fragments = Fragments(
            client=FragmentClient(calls, background=True),
            nodes=Nodes(self.map),
            refresh=view.refresh,
            counters=ReadCounters(),
            missing=MissingReporter(self.map, partial(self.call_root, ROOT_MISSING)),
        )

    def map(self) -> ClusterMap:
        """Return the current cluster map."""
        return self._view.map

    async def call_root(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call the root leader."""
        return await self.call(ROOT_GROUP, method, request)
