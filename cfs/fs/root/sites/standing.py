"""What this site is to the other one, and its shards with it: the record is changed here alone.

A change says what it replaces: whoever decided by something older is refused, and decides again.

To begin to write takes steps, which any leader finishes (`open`): it is *decided*, from when on no
other moment is brought here; the moment that both sites have is marked, for who follows, and kept
as a snapshot if the other site did not hand over; then the shards are *opened*, one after another.
To write no more goes the other way round: the shards first, then the record. A leader that finds
the record of a site that writes opens them again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress

import msgspec
import structlog
import trio

from cfs.core.errors import CfsError, Retryable
from cfs.core.ids import ROOT_INO
from cfs.core.meta import commands as shard_commands
from cfs.core.root import commands, snapshots
from cfs.core.root.sites import ABSENT, SITE_KEY, Opening, SiteRecord, SiteRole, read_site
from cfs.fs.root.all_shards import AllShards
from cfs.fs.root.health import exposure
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.snapshots import Snapshots

_LOG = structlog.get_logger()

COMMAND_S = 15.0


class Standing:
    """The root leader's hand on its site's record."""

    def __init__(
        self, *, replica: RootReplica, shards: AllShards, snapshots: Snapshots,
        observed: exposure.Observed | None = None,
        announce: Callable[[str], Awaitable[object]] | None = None,
    ) -> None:  # fmt: skip
        """`announce` records a change of roles as an event."""
        self.observed = observed or exposure.Observed()
        self._announce = announce
        self._replica = replica
        self._shards = shards
        self._snapshots = snapshots
        self.turn = trio.Lock()
        """Held while shards are told to write, or to write no more."""

    @property
    def known(self) -> SiteRecord | None:
        """The record as applied; None: there is no other site."""
        return read_site(self._replica.state)

    def replication(self) -> exposure.Replication | None:
        """Give the state of replication; None if there is no other site."""
        replica = self._replica
        name = replica.cluster().name
        return exposure.assess(replica.state, name, replica.now_ms(), self.observed)

    def switching(self) -> AbstractAsyncContextManager[None]:
        """Keep snapshots from being taken while the shards switch to a new recovery point."""
        return self._snapshots.excluded()

    async def change(self, was: SiteRecord | None, record: SiteRecord) -> SiteRecord:
        """Replace the record. Raises Retryable when it is not `was` any more."""
        stored = self._replica.state.get(SITE_KEY)
        if self.known != was:
            raise Retryable("what this site is to the other one has changed meanwhile")
        await self._replica.propose(commands.SetSite(record=record, was=stored or ABSENT))
        event = _event(self._replica.cluster().name, was, record)
        if event:
            self.observed.peer = None  # it was reported for the old roles
        if event and self._announce is not None:
            with suppress(CfsError):  # the change itself is made, and its caller has to go on
                await self._announce(event)
        return record

    async def lead(self, was: SiteRecord, term: int, *, alone: bool) -> SiteRecord:
        """Write from now on. `alone`: the other site did not hand over."""
        aside = was.role == SiteRole.ASIDE  # what it shows is no moment that the other one has
        record = msgspec.structs.replace(
            was, role=SiteRole.WRITES, term=term, showing=0, handed=0, common=0,
            moment=0 if aside else was.moment,
            opening=Opening.ALONE if alone and not aside else Opening.DECIDED,
        )  # fmt: skip
        await self.change(was, record)
        _LOG.warning("site_took_over", term=term, from_=was.peer)
        return await self.open()

    async def open(self) -> SiteRecord:
        """Have every shard take changes, where this site writes; safe to be done again."""
        async with self.turn:
            known = self.known
            if known is None or known.role != SiteRole.WRITES:
                raise Retryable("this site writes no more")
            if known.opening in (Opening.DECIDED, Opening.ALONE):
                common = await self._keep(known) if known.opening == Opening.ALONE else 0
                if known.moment:
                    await self._snapshots.remember(known.moment)
                marked = msgspec.structs.replace(known, common=common, opening=Opening.MARKED)
                known = await self.change(known, marked)
            await self._shards.repeat(shard_commands.Unstage(), timeout_s=COMMAND_S)
            await self._shards.command(shard_commands.Lead(), timeout_s=COMMAND_S)
            if known.opening:
                known = await self.change(known, msgspec.structs.replace(known, opening=0))
            return known

    async def _keep(self, known: SiteRecord) -> int:
        """Keep the last common moment as a snapshot; give its epoch."""
        name = f"last-common-{known.term}"
        for kept in snapshots.ready(self._replica.state):
            if kept.name == name:
                return kept.epoch
        return (await self._snapshots.take(name, scope=ROOT_INO, path="/")).epoch


def _event(name: str, was: SiteRecord | None, now: SiteRecord) -> str:
    """Describe a change of the record for the event log; empty if the roles stay the same."""
    peer = now.peer
    if was is None:
        primary, secondary = (name, peer) if now.role == SiteRole.WRITES else (peer, name)
        return f"replication from {primary} to {secondary} begins"
    if not peer:
        return f"{was.peer} was forgotten: {name} is the only site"
    if now.role == was.role:
        merged = was.common and not now.common
        return f"failback: {peer} replicates from {name} again" if merged else ""
    if now.role == SiteRole.WRITES:
        how = f"with all changes of {peer}"
        if now.opening == Opening.ALONE or was.role == SiteRole.ASIDE:
            how = f"without the last changes of {peer}, which wait for cfs failback"
        return f"failover: {name} is the primary (term {now.term}), {how}"
    if now.role == SiteRole.ASIDE:
        return f"failover: {peer} has taken over; the last changes of {name} wait for cfs failback"
    if was.role == SiteRole.ASIDE:
        return f"failback: {name} replicates from {peer} again"
    return f"failover: {name} has handed over to {peer} and is the secondary"
