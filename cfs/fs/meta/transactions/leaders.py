"""Calls from one metadata node to whichever node leads a Raft group, this one included.

Used where the metadata service itself needs another shard: transactions across shards, collection,
totals. A local leader is called directly, without a connection.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping

import trio

from cfs.core.api.cluster import ClusterMap
from cfs.core.api.methods import META_INTERNAL, Internal, InternalReply, Method, ReplyT, RequestT
from cfs.core.errors import DeadlineExceeded, from_wire
from cfs.core.meta import commands, results
from cfs.net import leaders
from cfs.net.handlers import Context, Handler
from cfs.net.ports import Calls

CALL_S = 5.0


class Leaders:
    """Finds and calls Raft group leaders."""

    def __init__(
        self,
        *,
        node: int,
        pool: Calls,
        cluster_map: Callable[[], ClusterMap | None],
        handlers: Mapping[str, Handler],
    ) -> None:
        self._node = node
        self._pool = pool
        self._map = cluster_map
        self._handlers = dict(handlers)
        self._leaders = leaders.Leaders(self.call_node, self._voters, attempt_s=CALL_S)

    def serve(self, handlers: Mapping[str, Handler]) -> None:
        """Register RPC handlers to call in-process when this node is the target Raft leader."""
        self._handlers |= handlers

    async def call(
        self, group: int, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
    ) -> ReplyT:
        """Call the leader of a Raft group, retrying until it answers or the deadline passes.

        Raises as `cfs.net.leaders` does.
        """
        self._leaders.known.setdefault(group, self._node)  # the cheapest node to try
        deadline = trio.current_time() + timeout_s
        return await self._leaders.call(group, method, request, deadline=deadline)

    async def command(
        self, group: int, command: commands.Command, *, timeout_s: float
    ) -> results.Result:
        """Run a command on a metadata shard's leader; return its result or raise its error."""
        request = Internal(group=group, command=commands.encode_command(command))
        reply = await self.call(group, META_INTERNAL, request, timeout_s=timeout_s)
        assert isinstance(reply, InternalReply)
        result = results.decode_result(reply.result)
        if isinstance(result, results.Failed):
            raise from_wire(result.error)
        return result

    async def call_node(
        self, node: int, method: Method[RequestT, ReplyT], request: RequestT, timeout_s: float
    ) -> ReplyT:
        """Send one RPC to a given node, without retries, whether or not it is a Raft leader."""
        if node != self._node:
            reply, _ = await self._pool.call(node, method, request, timeout_s=timeout_s)
            return reply
        context = Context(peer=None, method=method, deadline=None, epoch=0)  # type: ignore[arg-type]
        with trio.move_on_after(timeout_s):
            # A read may never wait, so a scan of a local shard would stall Raft and all clients.
            await trio.lowlevel.checkpoint()
            answer = self._handlers[method](context, request, b"")
            local: ReplyT = await answer if inspect.isawaitable(answer) else answer
            return local
        raise DeadlineExceeded(f"{method}: this node did not finish in time")

    def _voters(self, group: int) -> tuple[int, ...]:
        cluster = self._map()
        groups = cluster.groups if cluster is not None else ()
        return next((g.voters for g in groups if g.group == group), (self._node,))
