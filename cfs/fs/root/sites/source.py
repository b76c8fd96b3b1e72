"""What a site gives to the one that follows it: moments, and at the end its role."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import msgspec
import structlog
import trio

from cfs.core.api import meta, site
from cfs.core.errors import CfsError, DeadlineExceeded, Refused, Retryable, Unavailable
from cfs.core.kv import Reader
from cfs.core.meta import commands as shard_commands
from cfs.core.root import sites
from cfs.core.root.records import get_counters
from cfs.core.root.replication import is_paused, read_replication
from cfs.core.root.sites import SiteRecord, SiteRole, read_site
from cfs.fs.root.all_shards import AllShards
from cfs.fs.root.replica import RootReplica
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.standing import Standing
from cfs.fs.root.snapshots import Snapshots
from cfs.net.handlers import Context, Handler

_LOG = structlog.get_logger()

COMMAND_S = 15.0
WATCH_S = 2.0
"""How often a site that writes asks whether the other one has taken over."""


class Source:
    """Answers `site.*` on the root leader."""

    def __init__(
        self, *, replica: RootReplica, shards: AllShards, snapshots: Snapshots,
        enrol: Callable[[str], Awaitable[None]], can_call: Callable[[Reader], bool],
        connect: Connect, standing: Standing,
    ) -> None:  # fmt: skip
        """`enrol` makes this site known to the other one, by its invitation.

        `can_call` tells whether that was done.
        """
        self._replica = replica
        self._shards = shards
        self._snapshots = snapshots
        self._enrol = enrol
        self._can_call = can_call
        self._connect = connect
        self._standing = standing
        self._last = 0
        self._sure = False
        """Every shard takes changes, if this site writes."""
        self.asked_at = 0.0
        """When the other site last asked, in trio time; 0: not since this leader took over."""
        self.handlers: Mapping[str, Handler] = {
            "site.moment": self._moment,
            "site.state": self._state,
            "site.yield": self._yield,
            "site.introduce": self._introduce,
            "site.follow": self._follow_again,
        }

    async def _moment(
        self, context: Context, request: site.TakeMoment, _payload: Any
    ) -> site.Moment:
        await self._replica.read()
        known = self._standing.known
        peer = context.peer.name
        if known is not None and known.peer != peer:
            raise Refused(f"{known.peer} is the other site already: it is to be forgotten first")
        if known is None or known.role == SiteRole.WRITES:
            if is_paused(self._replica.state):
                raise Refused(f"replication is paused at {self._replica.cluster().name}")
            if known is not None and known.opening:
                raise Unavailable("this site is about to write: ask again")
            if known is None or (known.peer, known.moment) != (peer, request.shown):
                await self._standing.change(known, self._told(known, peer, request.shown))
        elif not known.handed:  # who takes over from here may ask again
            raise Refused(f"this site does not write: {known.peer} does")
        self.asked_at = trio.current_time()
        number, now_ms = self._next(), self._replica.now_ms()
        await self._snapshots.remember(number)
        if known is not None and known.handed:  # what is handed over has this number from now on
            await self._standing.change(
                known, msgspec.structs.replace(known, moment=number, handed=number)
            )
        return self._described(number, now_ms)

    def _told(self, known: SiteRecord | None, peer: str, shown: int) -> SiteRecord:
        """Note how far the other site is."""
        known = known or SiteRecord(role=SiteRole.WRITES, peer=peer)
        since_ms = known.moment_ms if shown == known.moment else shown
        return msgspec.structs.replace(
            known, peer=peer, moment=shown, moment_ms=since_ms, arrived_ms=self._replica.now_ms()
        )

    def _described(self, number: int, at_ms: int) -> site.Moment:
        state = self._replica.state
        counters = get_counters(state)
        return site.Moment(
            number=number,
            at_ms=at_ms,
            shard_count=self._replica.cluster().shard_count,
            records=sites.shared(state),
            next_snapshot=counters.next_snapshot,
            quota_version=counters.quota_version,
            quota_base=counters.quota_base,
        )

    async def _state(self, _context: Context, _request: site.GetSite, _payload: Any) -> site.Site:
        state = await self._replica.read()
        known, can_call = read_site(state), self._can_call(state)
        name = self._replica.cluster().name
        rate, observed = read_replication(state).rate, self._standing.observed
        if known is None:
            return site.Site(name=name, role=SiteRole.WRITES, term=1, can_call=can_call, rate=rate)
        return site.Site(
            name=name, role=known.role, term=known.term, moment=known.moment,
            moment_ms=known.moment_ms, can_call=can_call, safe_failback=True,
            paused=is_paused(state), rate=rate, full=observed.full, trouble=observed.trouble,
        )  # fmt: skip

    async def _yield(self, context: Context, request: site.Yield, _payload: Any) -> site.Moment:
        await self._replica.read()
        peer = context.peer.name
        number, now_ms = self._next(), self._replica.now_ms()
        async with self._standing.turn:
            known = self._standing.known
            term = known.term if known is not None else 1
            if request.term <= term:
                raise Refused(
                    f"this site is at term {term}: it does not yield to term {request.term}"
                )
            if known is not None and (known.role != SiteRole.WRITES or known.opening):
                raise Refused("this site does not write, so it has nothing to hand over")
            record = SiteRecord(
                role=SiteRole.FOLLOWS, peer=peer, term=request.term, moment=number,
                moment_ms=now_ms, arrived_ms=now_ms, handed=number,
            )  # fmt: skip

            async def act() -> None:
                await self._shards.command(shard_commands.Follow(), timeout_s=COMMAND_S)
                await self._snapshots.remember_held(number)  # nothing changes any more by itself
                await self._standing.change(known, record)

            self._sure = False
            await self._snapshots.hold_still(number, act)
        return self._described(number, now_ms)

    async def watch(self) -> None:
        """Stop writing when the other site has taken over meanwhile; until cancelled.

        It is asked, for it may not know that this one is back.
        """
        self._sure = False
        while True:
            known = self._standing.known
            if known is not None and known.role == SiteRole.WRITES:
                with suppress(CfsError):  # out of reach: this site goes on
                    if not self._sure:  # a leader before, or a stop that failed, left it half-way
                        await self._standing.open()
                        self._sure = True
                    async with self._connect() as link:
                        await self._compare(link, known)
                self._standing.observed.peer = None
            await trio.sleep(WATCH_S)

    async def _compare(self, link: Link, known: SiteRecord) -> None:
        while self._sure and self._writes(known.term):
            there: site.Site = await link.ask("site.state", site.GetSite(), timeout_s=WATCH_S)
            self._standing.observed.peer = there
            if there.role == SiteRole.WRITES and there.term > known.term:
                await self._stop(known.term, there)
                return
            await trio.sleep(WATCH_S)

    def _writes(self, term: int) -> bool:
        """Tell whether this site writes still, since the same takeover."""
        known = self._standing.known
        return known is not None and (known.role, known.term) == (SiteRole.WRITES, term)

    async def _stop(self, term: int, there: site.Site) -> None:
        """Set aside what was taken since the last common moment: nothing is added to it."""

        async def act() -> None:
            await self._shards.command(shard_commands.Follow(), timeout_s=COMMAND_S)
            known = self._standing.known
            assert known is not None
            record = msgspec.structs.replace(known, role=SiteRole.ASIDE, term=there.term, opening=0)
            await self._standing.change(known, record)

        async with self._standing.turn:
            if not self._writes(term):  # it has handed over meanwhile, in order
                return
            _LOG.error("site_taken_over", by=there.name, term=there.term)
            self._sure = False
            try:
                await self._snapshots.hold_still(self._next(), act)
            except (Refused, Retryable, DeadlineExceeded):
                await act()  # a client that cannot store keeps nobody else writing

    async def _introduce(
        self, _context: Context, request: site.Introduce, _payload: Any
    ) -> meta.Empty:
        self._replica.require()
        await self._enrol(request.invitation)
        return meta.Empty()

    async def _follow_again(
        self, context: Context, request: site.FollowAgain, _payload: Any
    ) -> meta.Empty:
        """Follow the site that has merged what was set aside here."""
        await self._replica.read()
        known = self._standing.known
        if known is None or known.peer != context.peer.name or known.role == SiteRole.WRITES:
            raise Refused(f"this site does not follow {context.peer.name}")
        if known.role == SiteRole.ASIDE:
            record = SiteRecord(role=SiteRole.FOLLOWS, peer=known.peer, term=request.term)
            await self._standing.change(known, record)
        return meta.Empty()

    def _next(self) -> int:
        """Give a number no moment had: the clock's, as long as that goes forward."""
        self._last = max(self._last + 1, self._replica.now_ms())
        return self._last
