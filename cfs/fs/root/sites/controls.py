"""Implements `cfs site pause`, `resume` and `throttle` on the root Raft leader of either site."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from cfs.core.api import admin
from cfs.core.errors import Malformed, Refused
from cfs.core.root import commands
from cfs.core.root.event_texts import Event
from cfs.core.root.sites import read_site
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites import event_texts as texts
from cfs.fs.root.sites.follower import Follower

RATE_MIN = 16 << 10
"""The lowest rate limit in bytes per second; a lower value probably lacks its unit."""


class Controls:
    """Handles the operator commands that pause, resume and throttle replication between sites.

    `cfs.core.root.replication` stores the settings.
    """

    def __init__(
        self,
        *,
        replica: RootReplica,
        follower: Follower,
        announce: Callable[[Event], Awaitable[object]],
        status: Callable[[], Awaitable[admin.SiteStatusReply]],
    ) -> None:
        self._replica = replica
        self._follower = follower
        self._announce = announce
        self._status = status
        self.table: Table = {admin.SiteReplication: self._set}

    async def _set(self, request: admin.SiteReplication, by: str) -> admin.SiteStatusReply:
        replica = self._replica
        site = read_site(replica.state)
        if request.rate and request.rate < RATE_MIN:
            raise Malformed(
                f"the lowest limit is {amount(RATE_MIN)}/s; to stop replication, run cfs site pause"
            )
        if request.paused is not None and site is None:
            raise Refused(f"{replica.cluster().name} has no other site, so nothing is replicated")
        if request.rate is not None:  # also before the first copy, which needs it most
            await replica.propose(commands.SetReplication(rate=request.rate))
            limit = f"{amount(request.rate)}/s" if request.rate else "none"
            await self._announce(texts.REPLICATION_LIMITED(by, limit))
        if request.paused is not None and site is not None:
            term = site.term if request.paused else 0
            await replica.propose(commands.SetReplication(paused_term=term))
            wording = texts.REPLICATION_PAUSED if request.paused else texts.REPLICATION_RESUMED
            await self._announce(wording(by))
            if request.paused:
                await self._follower.settle()
            else:
                self._follower.wake()
        return await self._status()
