"""Calls the leaders of the cluster-control Raft group and the shards, following leader changes."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from cfs.core.api.methods import Method, ReplyT, RequestT
from cfs.core.errors import CfsError, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.fs.membership.view import ClusterView
from cfs.net.leaders import Leaders
from cfs.net.ports import Calls

ATTEMPT_S = 2.0


class RootLeader:
    """Finds the cluster leader and calls it."""

    def __init__(self, calls: Calls, view: ClusterView) -> None:
        self._calls = calls
        self._view = view
        self._leaders = Leaders(self._call, self._voters, attempt_s=ATTEMPT_S)

    async def call(
        self,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        *,
        timeout_s: float = 15.0,
        attempt_s: float = ATTEMPT_S,
    ) -> ReplyT:
        """Call the cluster leader and return its reply.

        An unresponsive node delays the call by at most `attempt_s`. Raises the errors of `Leaders`.
        """
        tried = self._view.root_leader
        if tried is not None:  # other callers update this hint too
            self._leaders.known[ROOT_GROUP] = tried
        deadline = trio.current_time() + timeout_s
        try:
            return await self._leaders.call(
                ROOT_GROUP, method, request, deadline=deadline, attempt_s=attempt_s
            )
        finally:
            leader = self._leaders.known.get(ROOT_GROUP)
            if leader is not None or self._view.root_leader == tried:
                self._view.root_leader = leader

    async def begin(
        self,
        group: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        *,
        timeout_s: float,
        attempt_s: float,
    ) -> tuple[int, ReplyT]:
        """Call a Raft group's leader. Return its node id, for follow-up calls, and the reply."""
        deadline = trio.current_time() + timeout_s
        reply = await self._leaders.call(
            group, method, request, deadline=deadline, attempt_s=attempt_s
        )
        return self._leaders.known[group], reply

    def _voters(self, group: int) -> Sequence[int]:
        if group == ROOT_GROUP:  # this map may be older than the last change of its voters
            return self._view.meta_nodes()
        return next((g.voters for g in self._view.map.groups if g.group == group), ())

    async def _call(
        self, node: int, method: Method[RequestT, ReplyT], request: RequestT, timeout_s: float
    ) -> ReplyT:
        reply, _ = await self._calls.call(node, method, request, timeout_s=timeout_s)
        return reply

    async def call_any(self, method: Method[RequestT, ReplyT], request: RequestT) -> ReplyT:
        """Call each metadata node in turn and return the first reply. Raises the last error."""
        error: CfsError = Unavailable("the cluster map names no metadata node")
        for node in self._view.meta_nodes():
            try:
                reply, _ = await self._calls.call(node, method, request, timeout_s=ATTEMPT_S)
            except CfsError as other:
                error = other
            else:
                return reply
        raise error
