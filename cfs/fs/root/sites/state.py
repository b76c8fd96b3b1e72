"""Stores whether this site is primary or secondary, and applies that role to the metadata shards.

Every change is a compare-and-swap, so a caller that decided on a stale record is refused and must
decide again.

A promotion has several steps, which any leader can finish (`open`). First it is *decided*, after
which no further recovery point is fetched. Then the recovery point that both sites share is marked
for the new secondary, and kept as a snapshot if the other site did not hand over. Finally the
shards are *opened* for writing, one after another.

A demotion runs in the opposite order: first the shards, then the record. A leader that finds the
record of a primary opens the shards again.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

import msgspec
import trio

from cfs.core.api.snapshots import FAILBACK_PREFIX
from cfs.core.errors import CfsError, Retryable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands, snapshots
from cfs.core.root.event_texts import Event
from cfs.core.root.sites import ABSENT, SITE_KEY, PromotionPhase, SiteRecord, SiteRole, read_site
from cfs.fs.root.cluster.health import replication_lag
from cfs.fs.root.namespace.snapshots import Snapshots
from cfs.fs.root.runtime.all_shards import AllShards
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites import event_texts as texts
from cfs.net.log import LOG

COMMAND_S = 15.0
_OF_TERM = re.compile(f"(?:last-common-|{FAILBACK_PREFIX})([0-9]+)")


class SiteState:
    """Reads and changes this site's replication role on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        shards: AllShards,
        snapshots: Snapshots,
        observed: replication_lag.Observed | None = None,
        announce: Callable[[Event], Awaitable[object]] | None = None,
    ) -> None:
        """Set up access to this site's replication role.

        `announce` records a change of roles as an event.
        """
        self.observed = observed or replication_lag.Observed()
        self._announce = announce
        self._replica = replica
        self._shards = shards
        self._snapshots = snapshots
        self.role_lock = trio.Lock()
        """The lock held while the metadata shards are made writable or read-only."""

    @property
    def record(self) -> SiteRecord | None:
        """This site's stored role and replication state; None if there is no other site."""
        return read_site(self._replica.state)

    def replication(self) -> replication_lag.Replication | None:
        """Return the state of replication; None if there is no other site."""
        replica = self._replica
        name = replica.cluster().name
        return replication_lag.assess(replica.state, name, replica.now_ms(), self.observed)

    def switching(self) -> AbstractAsyncContextManager[None]:
        """Block new snapshots while a secondary site makes replicated changes visible."""
        return self._snapshots.excluded()

    async def change(self, was: SiteRecord | None, record: SiteRecord) -> SiteRecord:
        """Replace this site's stored role and replication state, by compare-and-swap.

        Raises Retryable if it no longer equals `was`.
        """
        stored = self._replica.state.get(SITE_KEY)
        if self.record != was:
            raise Retryable("this site's replication state has changed meanwhile")
        await self._replica.propose(commands.SetSite(record=record, was=stored or ABSENT))
        event = _event(self._replica.cluster().name, was, record)
        if event:
            self.observed.peer = None  # it was reported for the old roles
        if event and self._announce is not None:
            with suppress(CfsError):  # the change is committed, so the caller must continue
                await self._announce(event)
        return record

    def next_term(self, term: int) -> int:
        """Return the first term after `term` that is not in the name of a failback's snapshot.

        Terms start again with a new secondary, and a failback trusts the snapshots of its term.
        """
        names = (_OF_TERM.match(each.name) for each in snapshots.ready(self._replica.state))
        used = {int(name[1]) for name in names if name}
        return next(later for later in itertools.count(term + 1) if later not in used)

    async def promote(self, was: SiteRecord, term: int, *, alone: bool) -> SiteRecord:
        """Promote this site to primary.

        `alone` means that the other site did not hand over.
        """
        diverged = was.role == SiteRole.ASIDE  # its state is no recovery point of the other site
        record = msgspec.structs.replace(
            was,
            role=SiteRole.WRITES,
            term=term,
            showing=0,
            handed=0,
            common=0,
            issued=was.issued if was.handed else 0,  # the other site may still have such a point
            moment=0 if diverged else was.moment,
            opening=PromotionPhase.ALONE if alone and not diverged else PromotionPhase.DECIDED,
        )
        await self.change(was, record)
        LOG.warning("site_took_over", term=term, from_=was.peer)
        return await self.open()

    async def open(self) -> SiteRecord:
        """Finish a promotion and make every metadata shard of the primary writable; idempotent."""
        async with self.role_lock:
            site = self.record
            if site is None or site.role != SiteRole.WRITES:
                raise Retryable("this site is no longer the primary")
            if site.opening in (PromotionPhase.DECIDED, PromotionPhase.ALONE):
                common = (
                    await self._snapshot_common(site) if site.opening == PromotionPhase.ALONE else 0
                )
                if site.moment:
                    await self._snapshots.mark_recovery_point(site.moment)
                marked = msgspec.structs.replace(site, common=common, opening=PromotionPhase.MARKED)
                site = await self.change(site, marked)
            await self._shards.repeat(shard_commands.Unstage(), timeout_s=COMMAND_S)
            await self._shards.command(shard_commands.Lead(), timeout_s=COMMAND_S)
            if site.opening:
                site = await self.change(site, msgspec.structs.replace(site, opening=0))
            return site

    async def _snapshot_common(self, site: SiteRecord) -> int:
        """At failover, snapshot the last state that both sites share; return the snapshot's id."""
        name = f"last-common-{site.term}"
        for snapshot in snapshots.ready(self._replica.state):
            if snapshot.name == name:
                return snapshot.epoch
        return (await self._snapshots.take(name, scope=ROOT_INO, path="/")).epoch


def _event(name: str, was: SiteRecord | None, now: SiteRecord) -> Event | None:
    """Describe a change of site roles for the event log; None if the roles stay the same."""
    peer = now.peer
    if was is None:
        primary, secondary = (name, peer) if now.role == SiteRole.WRITES else (peer, name)
        return texts.REPLICATION_BEGUN(primary, secondary)
    if not peer:
        return texts.SITE_FORGOTTEN(was.peer, name)
    if now.role == was.role:
        merged = was.common and not now.common
        return texts.FAILED_BACK(peer, name) if merged else None
    if now.role == SiteRole.WRITES:
        alone = now.opening == PromotionPhase.ALONE or was.role == SiteRole.ASIDE
        return (texts.PROMOTED_ALONE if alone else texts.PROMOTED)(name, now.term, peer)
    if now.role == SiteRole.ASIDE:
        return texts.DIVERGED(peer, name)
    if was.role == SiteRole.ASIDE:
        return texts.FAILED_BACK(name, peer)
    return texts.HANDED_OVER(name, peer)
