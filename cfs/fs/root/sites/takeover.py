"""Makes the site that follows the one that writes: `cfs failover`.

With the other site at hand nothing is lost: it stops writing, its last moment comes over, then this
site writes, and the other one follows. Without it, what it took after the last moment that is here
is set aside, and only an operator can say that this is right.

Every step is safe to be taken again: until the root group here says that this site writes, it
follows, and the other one's last moment is still there to be brought.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, Protocol

from cfs.core.api import admin
from cfs.core.api.cluster import Role
from cfs.core.api.meta import Empty
from cfs.core.api.site import GetSite, Moment, Site, TakeBack, TakeMoment, Yield
from cfs.core.errors import CfsError, NotFound, Refused
from cfs.core.root.sites import SiteRecord, SiteRole, read_site
from cfs.fs.root.commands.admin import Table
from cfs.fs.root.health import exposure
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.sites.conflicts import Conflict, Conflicts
from cfs.fs.root.sites.follower import Follower
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.standing import Standing
from cfs.net.clocks import span
from cfs.net.handlers import Context, Handler


class Administer(Protocol):
    """Runs an operator's command."""

    async def __call__(self, request: admin.Request[admin.A]) -> admin.A:
        """Give its answer. Raises the error tree."""
        ...


YIELD_S = 60.0
TAKE_S = 3600.0
"""All that is missing comes over in that time."""
REACH_S = 6.0
"""How long the other site may take to say how it is: longer than it needs for a new leader."""


class Impossible(Refused):
    """A takeover that would lose something although both sites are there."""


class Takeover:
    """The root leader's part; also what administrators ask of sites."""

    def __init__(
        self, *, replica: RootReplica, follower: Follower, connect: Connect, standing: Standing,
        forget: Callable[[], Awaitable[None]], administer: Administer, conflicts: Conflicts,
        remember_settings: Callable[[int], Awaitable[None]],
    ) -> None:  # fmt: skip
        """`forget` drops the way to the other site; `administer` runs an operator's command.

        For `remember_settings`, see `Settings.remember`.
        """
        self._remember_settings = remember_settings
        self._links_forget = forget
        self._administer = administer
        self._conflicts = conflicts
        self._replica = replica
        self._follower = follower
        self._connect = connect
        self._standing = standing
        self.handlers: Mapping[str, Handler] = {"site.take": self._take}
        self.table: Table = {
            admin.SiteStatus: self._status,
            admin.SiteInvite: self._invite,
            admin.SiteFailover: self._failover,
            admin.SiteForget: self._forget,
        }

    async def _status(self, _request: admin.SiteStatus, _by: str) -> admin.SiteStanding:
        name, known = self._replica.cluster().name, read_site(self._replica.state)
        state = self._standing.replication()
        said = exposure.told(state)
        if known is None or state is None:
            return admin.SiteStanding(name=name, role=SiteRole.WRITES.value, peer="", said=said)
        return admin.SiteStanding(
            name=name, role=known.role, peer=known.peer, term=known.term,
            moment_ms=known.moment_ms, arrived_ms=known.arrived_ms,
            behind_ms=self._replica.now_ms() - known.moment_ms if known.moment else None,
            paused=bool(state.paused_at), rate=state.rate, full=state.full, said=said,
        )  # fmt: skip

    async def _invite(self, request: admin.SiteInvite, _by: str) -> admin.Token:
        """Make an invitation for the other site, if there is room for one."""
        name, site = self._replica.cluster().name, request.site
        known = read_site(self._replica.state)
        if site == name:
            raise Refused(f"{name} is this site: give the new one another name")
        if known is not None and known.role != SiteRole.WRITES:
            raise Refused(f"{name} does not write: {known.peer} does, and invites")
        if known is not None and site != known.peer:
            raise Refused(
                f"{known.peer} is the other site already: cfs site forget {known.peer} makes room"
            )
        return await self._administer(
            admin.TokenCreate(role=Role.SITE.value, valid_s=request.valid_s)
        )

    async def _failover(self, request: admin.SiteFailover, _by: str) -> admin.Writer:
        name, wanted = self._replica.cluster().name, request.site
        known = read_site(self._replica.state)
        if known is not None and wanted == known.peer:
            return await self._have_other(name, known)
        async with self._follower.undisturbed():
            return await self._take_over(name, wanted, accept_loss=request.accept_loss)

    async def _have_other(self, name: str, known: SiteRecord) -> admin.Writer:
        """Have the other site take over, if it does not write already."""
        try:
            async with self._connect() as link:
                there: Site = await link.ask("site.state", GetSite(), timeout_s=REACH_S)
                if there.role != SiteRole.WRITES:
                    await link.ask("site.take", TakeBack(), timeout_s=TAKE_S)
        except Refused:
            raise
        except CfsError as error:
            raise Refused(
                f"{known.peer} cannot be asked from here ({error}): run cfs failover {known.peer} "
                "there"
            ) from error
        return admin.Writer(name=known.peer, lost_ms=0, peer=name)

    async def _forget(self, request: admin.SiteForget, _by: str) -> admin.Forgotten:
        """Be the only site again, and let the other one in no more."""
        name, wanted = self._replica.cluster().name, request.site
        async with self._follower.undisturbed():
            known = read_site(self._replica.state)
            if known is None or wanted != known.peer:
                others = f"it knows {known.peer}" if known is not None else "it is the only one"
                raise Refused(f"{name} knows no other site {wanted!r}: {others} (cfs site list)")
            if known.role != SiteRole.WRITES:
                raise Refused(
                    f"{known.peer} writes, not {name}: forget {name} there, or have {name} write "
                    f"first with cfs failover {name}"
                )
            if known.opening:  # else no shard would ever take changes
                known = await self._standing.open()
            if known.common and not request.accept_loss:
                raise Refused(
                    f"{known.peer} has what it took before {name} took over: cfs failback merges "
                    "that; --accept-loss gives it up"
                )
            record = SiteRecord(role=SiteRole.WRITES, peer="", term=known.term)
            await self._standing.change(known, record)
            await self._links_forget()
        with suppress(NotFound):  # it never had a certificate in force, or has none any more
            await self._administer(admin.Revoke(name=known.peer, role=Role.SITE.value))
        return admin.Forgotten(name=name, peer=known.peer)

    async def _take(self, _context: Context, request: TakeBack, _payload: Any) -> Empty:
        """Take over because the other site asks for it."""
        await self._replica.read()
        await self._conflicts.keep([Conflict(*pair) for pair in request.conflicts])
        name = self._replica.cluster().name
        async with self._follower.undisturbed():
            await self._take_over(name, name, accept_loss=False)
        return Empty()

    async def _take_over(self, name: str, wanted: str, *, accept_loss: bool) -> admin.Writer:
        known = read_site(self._replica.state)
        if known is None:
            raise Refused(f"{name} has no other site: cfs site invite makes one possible")
        if wanted != name:
            raise Refused(f"there is no site {wanted!r}: {name} and {known.peer} are the two")
        if known.role == SiteRole.WRITES:
            await self._standing.open()  # which an earlier command may have left half-way
            return admin.Writer(name=name, lost_ms=0, peer=known.peer)
        lost_ms = 0
        try:
            async with self._connect() as link:
                await self._in_order(link, known)
        except Impossible:
            raise
        except CfsError as error:
            known = read_site(self._replica.state) or known
            if known.role != SiteRole.WRITES:
                if known.role == SiteRole.FOLLOWS:
                    known = await self._follower.finish()
                if not accept_loss or not known.moment:
                    raise self._warning(known, error) from error
                lost_ms = self._replica.now_ms() - known.moment_ms
                await self._remember_settings(known.term + 1)
                await self._standing.lead(known, known.term + 1, alone=True)
            else:
                await self._standing.open()
        return admin.Writer(name=name, lost_ms=lost_ms, peer=known.peer)

    def _warning(self, known: SiteRecord, error: CfsError) -> Refused:
        if not known.moment:
            return Refused(f"nothing of {known.peer} is whole here yet, and it gave none: {error}")
        behind = span((self._replica.now_ms() - known.moment_ms) / 1000)
        return Refused(
            f"{known.peer} did not hand over ({error}). What it took in the last {behind} is not "
            "here: run it again with --accept-loss to go on without",
            behind_ms=self._replica.now_ms() - known.moment_ms,
        )

    async def _in_order(self, link: Link, known: SiteRecord) -> None:
        """Have the other site stop, bring its last moment here, write."""
        there: Site = await link.ask("site.state", GetSite(), timeout_s=REACH_S)
        if SiteRole.ASIDE in (known.role, there.role):
            raise Impossible(
                "one site keeps what the other one never had: cfs failback, at the site that "
                "writes, merges that and changes the roles"
            )
        if there.role == SiteRole.WRITES:
            if not known.moment:
                raise Impossible(
                    f"nothing of {there.name} is whole here yet: wait until cfs site status names "
                    "a moment"
                )
            await self._follower.bring(link, None)  # while it writes: the rest is little
            term = max(known.term, there.term) + 1
            last: Moment = await link.ask("site.yield", Yield(term=term), timeout_s=YIELD_S)
        elif there.term > known.term:  # it stopped for a takeover that was interrupted
            term = there.term
            last = await link.ask("site.moment", TakeMoment(shown=known.moment))
        else:  # this site stopped, for a takeover that did not come to its end
            await self._standing.lead(known, known.term + 1, alone=False)
            return
        shown = await self._follower.bring(link, last)
        there = await link.ask("site.state", GetSite(), timeout_s=REACH_S)
        if (there.role, there.term) != (SiteRole.FOLLOWS, term):
            raise Impossible(f"{there.name} writes again: somebody has undone this takeover")
        await self._standing.lead(shown, term, alone=False)
