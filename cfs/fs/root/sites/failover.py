"""Promotes the secondary site to primary: `cfs failover`.

If the primary is reachable, nothing is lost: it becomes read-only, its last recovery point is
replicated, and then the sites swap roles. If it is unreachable, its changes after the last
replicated recovery point are left behind, which only an operator can approve.

Every step can be repeated. Until the local root group records the promotion, this site remains the
secondary, and the primary's last recovery point can still be fetched.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Empty
from cfs.core.api.methods import SITE_MOMENT, SITE_STATE, SITE_TAKE, SITE_YIELD
from cfs.core.api.site import (
    CreateRecoveryPoint,
    Demote,
    GetSite,
    RecoveryPoint,
    ResumePrimary,
    Site,
)
from cfs.core.errors import CfsError, NoSpace, NotFound, Refused
from cfs.core.root.sites import SiteRecord, SiteRole, read_site
from cfs.fs.root.cluster.health import replication_lag
from cfs.fs.root.runtime.dispatcher import Table
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.sites.conflicts import Conflict, Conflicts
from cfs.fs.root.sites.follower import (
    Follower,
    TooFewDisks,
    lost_promotion,
    require_history,
    stalemate,
)
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.source import NOT_PRIMARY
from cfs.fs.root.sites.state import SiteState
from cfs.net.clocks import format_duration
from cfs.net.handlers import Context, Handler, handles


class Administer(Protocol):
    """Runs an administrative command."""

    async def __call__(self, request: admin.Request[admin.A]) -> admin.A:
        """Run an administrative command and return its reply.

        Raises CfsError.
        """
        ...


YIELD_S = 60.0
TAKE_S = 3600.0
"""Timeout of a failover run by the other site, including the final replication."""
PEER_TIMEOUT_S = 6.0
"""Timeout for reaching the other site; longer than a leader election there."""


class UnsafeFailover(Refused):
    """Raised when a failover would lose data or cannot finish, although both sites answer."""


class Failover:
    """Handles failover and the site status, invite and forget commands on the root Raft leader."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        follower: Follower,
        connect: Connect,
        site_state: SiteState,
        forget: Callable[[], Awaitable[None]],
        administer: Administer,
        conflicts: Conflicts,
        remember_settings: Callable[[int], Awaitable[None]],
        repeat_review: Callable[[Site], Awaitable[None]],
    ) -> None:
        """Set up the handlers of failover and the other site administration commands.

        `forget` deletes the link to the other site; `administer` runs an admin command.

        For `remember_settings`, see `SettingsMerge.remember`. `repeat_review` is `Reviews.repeat`.
        """
        self._remember_settings = remember_settings
        self._repeat_review = repeat_review
        self._links_forget = forget
        self._administer = administer
        self._conflicts = conflicts
        self._replica = replica
        self._follower = follower
        self._connect = connect
        self._site_state = site_state
        self.handlers: Mapping[str, Handler] = handles(SITE_TAKE, self._take)
        self.table: Table = {
            admin.SiteStatus: self._status,
            admin.SiteInvite: self._invite,
            admin.SiteFailover: self._failover,
            admin.SiteForget: self._forget,
        }

    async def _status(self, _request: admin.SiteStatus, _by: str) -> admin.SiteStatusReply:
        name, current = self._replica.cluster().name, read_site(self._replica.state)
        state = self._site_state.replication()
        summary = replication_lag.summarise(state)
        if current is None or state is None:
            return admin.SiteStatusReply(
                name=name, role=SiteRole.WRITES.value, peer="", summary=summary
            )
        return admin.SiteStatusReply(
            name=name,
            role=current.role,
            peer=current.peer,
            term=current.term,
            moment_ms=current.moment_ms,
            arrived_ms=current.arrived_ms,
            behind_ms=self._replica.now_ms() - current.moment_ms if current.moment else None,
            paused=bool(state.paused_at),
            rate=state.rate,
            full=state.full,
            missing_bytes=state.missing_bytes,
            summary=summary,
        )

    async def _invite(self, request: admin.SiteInvite, _by: str) -> admin.Token:
        """Create an invitation for a secondary site, unless a different one exists."""
        name, site = self._replica.cluster().name, request.site
        current = read_site(self._replica.state)
        if site == name:
            raise Refused(f"{name} is this site: give the new one another name")
        if current is not None and current.role != SiteRole.WRITES:
            raise Refused(f"{name} is not the primary: create the invitation at {current.peer}")
        if current is not None and site != current.peer:
            raise Refused(
                f"{current.peer} is the other site already: to replace it, run cfs site "
                f"forget {current.peer}"
            )
        return await self._administer(
            admin.TokenCreate(role=Role.SITE.value, valid_s=request.valid_s)
        )

    async def _failover(self, request: admin.SiteFailover, _by: str) -> admin.FailoverResult:
        name, wanted = self._replica.cluster().name, request.site
        current = read_site(self._replica.state)
        if current is not None and wanted == current.peer:
            return await self._promote_peer(name, current)
        async with self._follower.suspended():
            return await self._promote(name, wanted, accept_loss=request.accept_loss)

    async def _promote_peer(self, name: str, current: SiteRecord) -> admin.FailoverResult:
        """Promote the other site, unless it is already the primary."""
        try:
            async with self._connect() as link:
                remote: Site = await link.call(SITE_STATE, GetSite(), timeout_s=PEER_TIMEOUT_S)
                if remote.role != SiteRole.WRITES:
                    await link.call(SITE_TAKE, ResumePrimary(), timeout_s=TAKE_S)
        except Refused:
            raise
        except CfsError as error:
            raise Refused(
                f"{current.peer} is unreachable ({error}): run cfs failover {current.peer} there"
            ) from error
        return admin.FailoverResult(name=current.peer, lost_ms=0, peer=name)

    async def _forget(self, request: admin.SiteForget, _by: str) -> admin.SiteRemoved:
        """Remove the other site and revoke its certificates."""
        name, wanted = self._replica.cluster().name, request.site
        async with self._follower.suspended():
            current = read_site(self._replica.state)
            if current is None or wanted != current.peer:
                others = f"it knows {current.peer}" if current is not None else "it is the only one"
                raise Refused(f"{name} knows no other site {wanted!r}: {others} (cfs site list)")
            if current.role != SiteRole.WRITES:
                raise Refused(
                    f"{current.peer} is the primary, not {name}: forget {name} there, or "
                    f"first promote {name} with cfs failover {name}"
                )
            if current.opening:  # otherwise the shards would never become writable
                current = await self._site_state.open()
            if current.common and not request.accept_loss:
                raise Refused(
                    f"{current.peer} has unmerged changes from before the failover to "
                    f"{name}: merge them with cfs failback, or discard them with "
                    "--accept-loss"
                )
            # First, because the next request of a site with a valid certificate registers it again.
            with suppress(NotFound):  # the site has no current certificate
                await self._administer(admin.Revoke(name=wanted, role=Role.SITE.value))
            async with self._site_state.role_lock:
                current = self._site_state.record  # replication may have advanced meanwhile
                if current is None or current.role != SiteRole.WRITES:
                    raise Refused(f"the role of {name} has just changed: see cfs site list")
                record = SiteRecord(role=SiteRole.WRITES, peer="", term=current.term)
                await self._site_state.change(current, record)
            await self._links_forget()
        return admin.SiteRemoved(name=name, peer=wanted)

    async def _take(self, _context: Context, request: ResumePrimary, _payload: Any) -> Empty:
        """Promote this site at the other site's request."""
        await self._replica.read()
        await self._conflicts.keep([Conflict(*pair) for pair in request.conflicts])
        name = self._replica.cluster().name
        async with self._follower.suspended():
            await self._promote(name, name, accept_loss=False)
        return Empty()

    async def _promote(self, name: str, wanted: str, *, accept_loss: bool) -> admin.FailoverResult:
        current = read_site(self._replica.state)
        if current is None:
            raise Refused(f"{name} has no other site: add one with cfs site invite")
        if wanted != name:
            raise Refused(f"there is no site {wanted!r}: the sites are {name} and {current.peer}")
        if current.role == SiteRole.WRITES:
            await self._site_state.open()  # an earlier command may have been interrupted
            return admin.FailoverResult(name=name, lost_ms=0, peer=current.peer)
        lost_ms = 0
        try:
            async with self._connect() as link:
                await self._planned_failover(link, current, accept_loss=accept_loss)
        except UnsafeFailover:
            raise
        except CfsError as error:
            current = read_site(self._replica.state) or current
            if current.role != SiteRole.WRITES:
                if current.role == SiteRole.FOLLOWS:
                    current = await self._follower.finish()
                if not accept_loss or not current.moment:
                    raise self._warning(current, error) from error
                lost_ms = self._replica.now_ms() - current.moment_ms
                term = self._site_state.next_term(current.term)
                await self._remember_settings(term)
                await self._site_state.promote(current, term, alone=True)
            else:
                await self._site_state.open()
        return admin.FailoverResult(name=name, lost_ms=lost_ms, peer=current.peer)

    def _warning(self, current: SiteRecord, error: CfsError) -> Refused:
        if not current.moment:
            return Refused(
                f"cannot fail over: the initial sync from {current.peer} is incomplete, and "
                f"that site did not hand over: {error}"
            )
        behind = format_duration((self._replica.now_ms() - current.moment_ms) / 1000)
        return Refused(
            (
                f"{current.peer} did not hand over ({error}). Changes from the last {behind} "
                "were not replicated: use --accept-loss to fail over anyway"
            ),
            behind_ms=self._replica.now_ms() - current.moment_ms,
        )

    async def _planned_failover(
        self, link: Link, current: SiteRecord, *, accept_loss: bool
    ) -> None:
        """Run a planned failover: stop the primary, replicate the rest, promote this site."""
        remote: Site = await link.call(SITE_STATE, GetSite(), timeout_s=PEER_TIMEOUT_S)
        name = self._replica.cluster().name
        if SiteRole.ASIDE in (current.role, remote.role):
            raise UnsafeFailover(
                stalemate(remote, current, name)
                or "the sites have diverged: run cfs failback at the primary to merge the "
                "changes and swap the roles"
            )
        require_history(remote, current, name)
        if remote.role == SiteRole.WRITES:
            if not current.moment:
                raise UnsafeFailover(
                    f"cannot fail over: the initial sync from {remote.name} is "
                    "incomplete; check cfs site status"
                )
            await self._fetch(link, None, accept_loss=accept_loss)  # keeps the write pause short
            if (missing := await self._follower.fetch_missing(link)) and not accept_loss:
                raise UnsafeFailover(
                    f"cannot fail over: {name} lacks {amount(missing)} of data that {remote.name} "
                    f"cannot read; run cfs admin repair at {remote.name}, or cfs failover {name} "
                    f"--accept-loss at {name}"
                )
            term = self._site_state.next_term(max(current.term, remote.term))
            last: RecoveryPoint = await link.call(SITE_YIELD, Demote(term=term), timeout_s=YIELD_S)
        elif remote.term > current.term:  # the other site stopped for an interrupted failover
            term = remote.term
            try:
                last = await link.call(SITE_MOMENT, CreateRecoveryPoint(shown=current.moment))
            except Refused as error:
                if NOT_PRIMARY not in str(error):
                    raise
                cause = lost_promotion(name, remote.name)  # it has followed this site since
                raise UnsafeFailover(f"cannot fail over: {cause}") from error
        else:  # this site stopped for a failover that never finished
            term = self._site_state.next_term(current.term)
            await self._site_state.promote(current, term, alone=False)
            return
        published = await self._fetch(link, last, accept_loss=accept_loss)
        remote = await link.call(SITE_STATE, GetSite(), timeout_s=PEER_TIMEOUT_S)
        if (remote.role, remote.term) != (SiteRole.FOLLOWS, term):
            raise UnsafeFailover(
                f"{remote.name} is the primary again: another command has undone this failover"
            )
        if remote.unreviewed:  # a review is not replicated
            await self._repeat_review(remote)
        await self._site_state.promote(published, term, alone=False)

    async def _fetch(
        self, link: Link, point: RecoveryPoint | None, *, accept_loss: bool
    ) -> SiteRecord:
        """Replicate a recovery point. A fault of this site is no reason to advise a loss."""
        peer = self._site_state.record.peer if self._site_state.record else ""
        try:
            return await self._follower.fetch_point(link, point, waits=False)
        except (NoSpace, TooFewDisks) as error:
            if accept_loss:
                raise
            cause = str(error)
            if isinstance(error, NoSpace):
                cause = (
                    f"{self._replica.cluster().name} has no space for the last changes ({error}): "
                    "add storage there, or delete its local snapshots"
                )
            outcome = f"{peer} is still the primary"
            if point is not None:
                outcome = f"{peer} is read-only until you repeat this, or run cfs failover {peer}"
            raise UnsafeFailover(f"cannot fail over: {cause}; {outcome}") from error
