"""Requests a larger quota share for a metadata shard before an operation would exceed it.

Each shard has a share of every limit, and the root leader moves shares to where they are needed. It
is called only when the local share is too small, by one operation at a time. If it is unreachable,
the operation gets a retryable error instead of a refusal.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from cfs.core.api.methods import ROOT_ROOM
from cfs.core.api.quota import EVERY_TREE, TREE, VOLUME, Domain, GetLimitsReply, RequestQuota
from cfs.core.api.volumes import WHOLE_CLUSTER, Scope
from cfs.core.errors import CfsError, DeadlineExceeded, Unavailable
from cfs.core.ids import ALL_VOLUMES, DEFAULT_VOLUME, ROOT_GROUP
from cfs.core.meta import needs, quota, read
from cfs.core.meta.commands import Step
from cfs.fs.kv.prefetch import restarting
from cfs.fs.meta.replicas.host import Group

CALL_TIMEOUT_S = 10.0

Call = Callable[..., Awaitable[Any]]
"""The type of a function that sends an RPC to a Raft group's leader.

See `cfs.fs.meta.transactions.leaders.Leaders.call`.
"""


class QuotaShares:
    """One metadata shard's shares of the quota limits."""

    def __init__(self, *, shard: int, group: Group) -> None:
        self._shard = shard
        self._group = group
        self._request_lock = trio.Lock()

    @property
    def version(self) -> int:
        """A change counter for the set of trees, users and groups with quotas; 0 if never any."""
        return read.totals(self._group.state).limits

    def limited(self, scope: Scope = WHOLE_CLUSTER) -> GetLimitsReply:
        """Return the quota domains with a limit that can apply to a member's files."""
        state = self._group.state
        if scope.volume not in (DEFAULT_VOLUME, ALL_VOLUMES):
            own = Domain(VOLUME, scope.volume)
            mine = (own,) if quota.is_limited(quota.usage(state, own)) else ()
            return GetLimitsReply(version=self.version, domains=(EVERY_TREE, *mine))
        # With Kubernetes there are thousands of trees, which come first.
        after = Domain(TREE, quota.ALL) if scope.volume == DEFAULT_VOLUME else None
        domains = [
            domain for domain, usage in quota.usages(state, after) if quota.is_limited(usage)
        ]
        if scope.volume == DEFAULT_VOLUME:
            domains = [domain for domain in domains if domain.kind not in (TREE, VOLUME)]
            domains.append(EVERY_TREE)
        return GetLimitsReply(version=self.version, domains=tuple(domains))

    async def ensure(self, call: Call, ops: Sequence[Any], steps: Sequence[Step] = ()) -> None:
        """Request a larger share of a quota for this shard if the operations need it.

        The request may not be granted in full. Raises Retryable.
        """
        state = self._group.state
        if not self.version or not await restarting(needs.lacking, state, ops, steps):
            return
        async with self._request_lock:
            wants = await restarting(needs.lacking, state, ops, steps)
            if not wants:
                return
            request = RequestQuota(shard=self._shard, wants=wants)
            try:
                await call(ROOT_GROUP, ROOT_ROOM, request, timeout_s=CALL_TIMEOUT_S)
            except DeadlineExceeded as error:
                raise Unavailable(
                    "the root leader, which distributes quotas, is unreachable"
                ) from error
            except CfsError as error:
                raise Unavailable(f"quotas could not be redistributed: {error}") from error
