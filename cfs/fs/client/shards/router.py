"""Routes a client's calls to the leaders of the cluster's Raft groups."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import trio

from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap
from cfs.core.api.methods import META_JOURNAL, ROOT_SESSION, ROOT_STATUS, Method, ReplyT, RequestT
from cfs.core.errors import DeadlineExceeded, Refused, Retryable, Revoked
from cfs.core.ids import ROOT_GROUP
from cfs.fs.client.limits import Limits
from cfs.fs.client.ports import MapView
from cfs.net.leaders import Leaders
from cfs.net.log import LOG
from cfs.net.ports import EagerCalls, ReplyCallback

STALE_REMEDY = (
    "the metadata was restored from a backup after this client started: unmount with "
    "'cfs umount --force' and mount again, or restart the gateway"
)


class Router:
    """Finds and calls the leader of a Raft group."""

    def __init__(self, calls: EagerCalls, view: MapView, limits: Limits) -> None:
        self._calls = calls
        self._view = view
        self._limits = limits
        self._logged_stale = False
        self.sent: Counter[str] = Counter()
        """The number of RPCs sent, by method."""
        self.send_record: Callable[[int, Any, ReplyCallback], bool] = lambda *_: False
        """Tries to send a journal record on a link of the engine; see `journal_links`."""
        self._leaders = Leaders(
            self._call, self.voters, attempt_s=limits.attempt_s, refresh=self._refresh
        )
        self.call = self._leaders.call
        self.forget = self._leaders.forget

    def cluster_map(self) -> ClusterMap:
        """Return the current cluster map."""
        return self._view.map

    def site(self) -> int:
        """Return this cluster's site number."""
        return self._view.map.site

    def shards(self) -> int:
        """Return the number of metadata shards."""
        return self._view.map.shard_count

    async def has_shard(self, shard: int, deadline: float) -> bool:
        """Return whether a shard exists, asking the root leader if the cached map lacks it."""
        if shard < self.shards():
            return True
        status = await self.call(ROOT_GROUP, ROOT_STATUS, root.GetStatus(), deadline=deadline)
        return bool(shard < status.map.shard_count)

    def is_secondary(self) -> bool:
        """Return whether this site is a read-only secondary."""
        return bool(self._view.map.follows)

    def level(self) -> int:
        """Return the cluster's feature level, which gates new formats during rolling upgrades.

        See `cfs.core.levels`.
        """
        return self._view.map.level

    def has_volumes(self) -> bool:
        """Return whether a volume was ever created, which reserves a name in the root."""
        return self._view.map.volume_epoch > 0

    def leader(self, group: int) -> int | None:
        """Return the last known leader of a Raft group."""
        return self._leaders.known.get(group)

    async def call_node(
        self,
        node: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        payload: bytes = b"",
        *,
        timeout_s: float,
    ) -> ReplyT:
        """Call a specific node, without retries."""
        self.sent[method] += 1
        reply, _ = await self._calls.call(node, method, request, payload, timeout_s=timeout_s)
        return reply

    def start_call(
        self, node: int, method: Method[RequestT, Any], request: RequestT, on_reply: ReplyCallback
    ) -> None:
        """Send an RPC to a specific node, without retrying or waiting for the reply.

        See `EagerCalls`.
        """
        self.sent[method] += 1
        if method == META_JOURNAL and self.send_record(node, request, on_reply):
            return
        self._calls.start_call(node, method, request, on_reply, timeout_s=self._limits.attempt_s)

    async def _call(
        self, node: int, method: Method[RequestT, ReplyT], request: RequestT, timeout_s: float
    ) -> ReplyT:
        self.sent[method] += 1
        try:
            reply, _ = await self._calls.call(node, method, request, timeout_s=timeout_s)
        except Revoked as error:  # permanent, so do not retry
            raise Refused(str(error), reason="revoked") from error
        except Refused as error:
            if error.is_foreign_session and not self._logged_stale:
                self._logged_stale = True
                LOG.error("mount_stale", error=str(error), remedy=STALE_REMEDY)
            raise
        return reply

    def voters(self, group: int) -> Sequence[int]:
        """Return the voters of a Raft group according to the cluster map."""
        groups = self._view.map.groups
        if group < len(groups) and groups[group].group == group:
            return groups[group].voters
        return next((g.voters for g in groups if g.group == group), ())

    async def _refresh(self) -> None:
        try:
            with trio.move_on_after(self._limits.attempt_s):
                await self._view.refresh()
        except (Retryable, DeadlineExceeded) as error:
            LOG.debug("map_refresh_failed", error=str(error))


async def new_session(router: Router, name: str, *, deadline: float) -> int:
    """Request a new, unique client session id from the root Raft group."""
    reply = await router.call(
        ROOT_GROUP, ROOT_SESSION, root.NewSession(client=name), deadline=deadline
    )
    assert isinstance(reply, root.NewSessionReply)
    return reply.session
