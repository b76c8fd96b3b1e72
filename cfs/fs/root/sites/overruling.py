"""Exchanges withdrawn rights between the primary and a site that it has overruled.

Such a site was promoted by force in an earlier term, usually after a revert. Its failback merges
nothing, so each site narrows its own stored tables (`withdrawals`), and notes that as events:

* The primary applies each change that the other site has made since the baseline of its promotion.
  It does so once, so that a right can be granted again, and only for a promotion that it has
  provably never merged (`Incident.settled_ms`). Otherwise a review lists the differences.
* The overruled site narrows everything but its own additions. It first records its changes and its
  tables, so that the primary does not take the narrowing for a withdrawal.

The primary cannot tell whether sessions were revoked there, so each applied promotion ends them.
Bucket policies and ACLs are attributes of directories, and are left to a review at the primary.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager

import msgspec
import trio
from msgspec.structs import replace

from cfs.core import levels
from cfs.core.api.methods import SITE_SETTINGS, SITE_STATE
from cfs.core.api.s3 import Entries
from cfs.core.api.site import GetSettings, GetSite, Site, SiteSettings
from cfs.core.formats import Format
from cfs.core.kv import Reader
from cfs.core.root import sites, snapshots
from cfs.core.root.restore_review import Review
from cfs.core.root.sites import SiteRecord, SiteRole
from cfs.fs.root.access import rights
from cfs.fs.root.access.oidc import OIDC
from cfs.fs.root.access.review import Reviews
from cfs.fs.root.access.s3 import ACCESS
from cfs.fs.root.access.seals import SEAL, Seals, read_seal
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.runtime.tables import Stored, StoredTable
from cfs.fs.root.runtime.vault import Vault
from cfs.fs.root.sites import event_texts as texts
from cfs.fs.root.sites import withdrawals
from cfs.fs.root.sites.link import Connect, Link
from cfs.fs.root.sites.rights_merge import digest
from cfs.fs.root.sites.settings import SettingsMerge, fetch_tables
from cfs.fs.root.sites.source import WATCH_S
from cfs.fs.root.sites.withdrawals import Tables
from cfs.net.handlers import Context, handles
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.workers import Worker

EVENTS_MAX = 100
"""The events of one narrowing, which must not displace all others. The log names every entry."""
_SESSIONS = "S3 temporary keys and sign-on sessions"
"""The name of the seal among the changes and in the review."""


class Incident(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The overruled site's changes: at the primary those that are applied, at that site all."""

    term: int = 0
    """The term of the site that stores this."""
    promoted_ms: int | None = None
    """See `SiteSettings.promoted_ms`; None if there is no incident."""
    changes: dict[str, bytes] = {}
    has_stopped: bool = False
    """Whether the overruled site was read-only when the primary started the last review."""
    closes_policies: bool = False
    """Whether bucket policies allow nothing here, until a reviewed recovery point arrives."""
    settled_ms: int = 0
    """At the primary, a time of the other site's clock; 0 if none is known.

    No later promotion of that site has been merged, or applied before this incident.
    """
    tables: dict[str, bytes] = {}
    """At the overruled site, `SiteSettings.tables`."""


_FORMAT = Format(
    "the record of an overruled site",
    "the sites exchange no withdrawals",
    levels=(levels.OVERRULED_SITES,),
)
INCIDENT = StoredTable("site-overruled", Incident, _FORMAT)


def closes_policies(vault: Vault, state: Reader) -> bool:
    """Return whether this read-only site may have bucket policies that were withdrawn."""
    return bool(sites.follows(state)) and INCIDENT.read(vault, state).closes_policies


class Overruling:
    """Both sites' parts, on the root Raft leader."""

    def __init__(
        self, runtime: Runtime, *, connect: Connect, settings: SettingsMerge, reviews: Reviews
    ) -> None:
        self._replica, self._vault = runtime.replica, runtime.vault
        self._connect = connect
        self._settings = settings
        self._reviews = reviews
        self._stored = Stored(INCIDENT, self._replica, self._vault)
        self._entropy = runtime.entropy
        self._seals = Seals(self._replica, self._vault, self._entropy)
        self._unstored = Incident()
        """The record below its feature level. A new leader then only starts a review."""
        self._lock = trio.Lock()
        self.worker = Worker("overruled")
        self.handlers = handles(SITE_SETTINGS, self._export)

    # --- at the primary

    async def meet(self, link: Link, remote: Site) -> None:
        """Apply the new withdrawals of a writable or diverged site, and start their review."""
        async with self._lock:
            if remote.role == SiteRole.FOLLOWS:
                await self._settle(remote)
                return
            told = SiteSettings(records=())
            if remote.safe_failback:
                told = await link.call(SITE_SETTINGS, GetSettings())
            site = sites.read_site(await self._replica.read())
            if site is None or site.role != SiteRole.WRITES:
                return
            if told.changes is None and (site.common or self._settings.common(site.term)):
                return  # the old primary of this site's forced failover, which has its own review
            known = self._known(site)
            is_new = known.promoted_ms != told.promoted_ms
            settled_ms = known.settled_ms
            if is_new and settled_ms:
                settled_ms = max(settled_ms, known.promoted_ms or 0)
            now = Incident(
                term=site.term,
                promoted_ms=told.promoted_ms,
                changes=told.changes or {},
                has_stopped=remote.role == SiteRole.ASIDE,
                settled_ms=settled_ms,
            )
            if known == now:
                return
            theirs = await _unnarrowed_tables(link, remote)  # after `told`, so they are no older
            # Until it stops, the other site may change more buckets, or revoke more sessions.
            is_due = is_new or known.has_stopped != now.has_stopped
            if is_unmerged := self._is_unmerged(now):
                applied = {} if is_new else known.changes
                names = {name for name, _ in now.changes.items() - applied.items()}
                if is_due:  # that site deletes its seal, the only evidence, on noting its revert
                    names.add(_SESSIONS)
                await self._apply(remote.name, theirs, names)
            if is_due or not is_unmerged:
                await self._review(remote.name, theirs, is_applied=is_unmerged)
            await self._record(now)  # last, so that the next leader repeats an interrupted step

    async def _settle(self, remote: Site) -> None:
        """Record that the other site is the secondary, so its promotions so far are history."""
        site = sites.read_site(self._replica.state)
        if site is None or site.role != SiteRole.WRITES:
            return
        known = self._recorded()
        if known.term == site.term and known.promoted_ms is None and known.settled_ms:
            return
        known = self._known(site)
        latest_ms = max(remote.now_ms, known.settled_ms, known.promoted_ms or 0)
        await self._record(Incident(term=site.term, settled_ms=latest_ms if remote.now_ms else 0))

    def _known(self, site: SiteRecord) -> Incident:
        """Return the primary's record for its present term."""
        if (known := self._recorded()).term == site.term:
            return known
        # A recovery point's number is a time of the site that has served it.
        received_ms = site.moment if site.common and not site.issued else 0
        # An earlier term's bound holds until this site copies from the other (`receiving`).
        # An unstored record may have missed a copy under another leader.
        earlier_ms = 0
        if known.settled_ms and self._has_level():
            earlier_ms = max(known.settled_ms, known.promoted_ms or 0)
        return Incident(term=site.term, settled_ms=max(received_ms, earlier_ms))

    def _is_unmerged(self, incident: Incident) -> bool:
        """Return whether this site provably has none of the changes since a promotion."""
        # The promotion's snapshot shows a merge even if the other site's clock has been set back.
        kept = {one.created_ms for one in snapshots.ready(self._replica.state)}
        promoted_ms = incident.promoted_ms or 0
        return 0 < incident.settled_ms < promoted_ms and promoted_ms not in kept

    async def _apply(self, peer: str, theirs: Tables, names: Collection[str]) -> None:
        await self._narrow(peer, theirs, names, lambda site: site.role == SiteRole.WRITES)
        is_due = _SESSIONS in names or withdrawals.ends_sessions(self._tables(), theirs, names)
        if is_due and read_seal(self._vault, self._replica.state).key:
            await self._replica.note(texts.SESSIONS_WITHDRAWN(peer))
            await self._seals.renew()

    async def _review(self, peer: str, theirs: Tables, *, is_applied: bool) -> None:
        reason = f"{peer} accepted changes that were not replicated"
        names = withdrawals.differing(self._tables(), theirs)
        if not is_applied and read_seal(self._vault, self._replica.state).key:
            names.append(f"{_SESSIONS} (cfs s3 key revoke-temporary)")
        buckets = f"bucket policies, ACLs and public access blocks set at {peer} (repeat them here)"
        await self._reviews.suspend_policies(f"bucket policies may have been changed at {peer}")
        await self._reviews.extend(Review.of(reason, [buckets, *names]))

    # --- at the other site

    async def watch(self) -> None:
        """While this site is overruled, apply the primary's withdrawals. Runs until cancelled."""

        def is_idle() -> bool:
            site = sites.read_site(self._replica.state)
            return site is None or not _is_overruled(site) or not self._has_level()

        async def step() -> None:
            if is_idle():
                return
            async with self._connect() as link:
                while not is_idle():
                    await self._obey(link)
                    await trio.sleep(WATCH_S)

        await run_periodically(
            step, WATCH_S, rests=is_idle, worker=self.worker, failure_event="primary_rights_unread"
        )

    async def _obey(self, link: Link) -> None:
        remote: Site = await link.call(SITE_STATE, GetSite())
        theirs = await _tables_of(link)
        async with self._lock:
            site = sites.read_site(self._replica.state)
            if site is None or not _is_overruled(site) or remote.role != SiteRole.WRITES:
                return
            if (own := self._own_changes(site)) is None:
                return
            # This site's sessions need nothing: they have ended with its term.
            tables = own.tables or {t.name: t.encode(v) for t, v in self._tables().items()}
            await self._record(replace(own, closes_policies=True, tables=tables))
            added = own.changes.keys() - (self._settings.last_digests() or {}).keys()
            names = withdrawals.entries(self._tables()).keys() - added
            await self._narrow(
                remote.name, theirs, names | withdrawals.entries(theirs).keys(), _is_overruled
            )

    @asynccontextmanager
    async def receiving(self, primary: Site | None) -> AsyncIterator[None]:
        """Enclose the copy of a recovery point, whose bucket policies may await their review.

        `primary` is that site's last report, if it is known.
        """
        known = self._stored.get()
        was_overruled = bool(known.term) and known.closes_policies
        is_closed = primary.closes_policies if primary else known.closes_policies
        # The copy may merge a promotion, so `settled_ms` must go first.
        if (is_closed or known.settled_ms) and not was_overruled:
            await self._record(Incident(closes_policies=is_closed))
        yield
        if was_overruled:
            await self._reviews.drop_replicated()
        await self._record(Incident(closes_policies=is_closed))

    async def _export(
        self, _context: Context, _request: GetSettings, _payload: object
    ) -> SiteSettings:
        state = await self._replica.read()
        site, told = sites.read_site(state), SiteSettings(records=sites.shared(state))
        own = self._own_changes(site) if site is not None and site.common else None
        if own is None:
            return told
        promoted_ms = own.promoted_ms or 0
        return replace(told, promoted_ms=promoted_ms, changes=own.changes, tables=own.tables)

    def _own_changes(self, site: SiteRecord) -> Incident | None:
        """Return this site's changes since its forced promotion; None if they are unknown."""
        kept = snapshots.ready(self._replica.state)
        promoted_ms = next((one.created_ms for one in kept if one.epoch == site.common), 0)
        known = self._stored.get()
        if _is_overruled(site) and (known.term, known.promoted_ms) == (site.term, promoted_ms):
            return known
        if (before := self._settings.last_digests()) is None:
            return None
        now = {name: digest(entry) for name, entry in withdrawals.entries(self._tables()).items()}
        changes = {name: now.get(name, b"") for name, _ in sorted(before.items() ^ now.items())}
        seal = SEAL.read(self._vault, self._replica.state)
        if seal.key and self._settings.common(seal.term) is not None:  # made since the promotion
            changes[_SESSIONS] = digest(seal)
        return Incident(term=site.term, promoted_ms=promoted_ms, changes=changes)

    # --- at both

    async def _narrow(
        self, peer: str, theirs: Tables, names: Collection[str], may: Callable[[SiteRecord], bool]
    ) -> None:
        """Store the narrowed tables, if `may` still holds for this site's record."""
        ours, nonce = self._tables(), self._entropy.random_bytes(16)
        if withdrawals.narrow(ours, theirs, names, nonce) == ours:
            return
        async with self._stored.locked():
            site, ours = sites.read_site(self._replica.state), self._tables()
            if site is None or not may(site):
                return
            narrowed = withdrawals.narrow(ours, theirs, names, nonce)
            before, after, there = map(withdrawals.entries, (ours, narrowed, theirs))
            changed = sorted(n for n in before | after if before.get(n) != after.get(n))
            for number, name in enumerate(changed):  # first, so that no withdrawal is silent
                outcome = withdrawals.outcome(before.get(name), after.get(name), there.get(name))
                LOG.warning("right_withdrawn", entry=name, outcome=outcome, site=peer)
                if number < EVENTS_MAX:
                    await self._replica.note(texts.RIGHT_WITHDRAWN(name, outcome, peer))
            if len(changed) > EVENTS_MAX:
                await self._replica.note(texts.MORE_WITHDRAWN(len(changed) - EVENTS_MAX, peer))
            for table, value in narrowed.items():
                await Stored(table, self._replica, self._vault).put(value)

    def _tables(self) -> Tables:
        state = self._replica.state
        return {table: table.read(self._vault, state) for table in _TABLES}

    def _has_level(self) -> bool:
        return self._replica.require().level >= levels.OVERRULED_SITES

    def _recorded(self) -> Incident:
        return self._stored.get() if self._has_level() else self._unstored

    async def _record(self, incident: Incident) -> None:
        self._unstored = incident
        if self._has_level():
            await self._stored.follow(incident)


_TABLES = tuple(dict.fromkeys(kind.table for kind in rights.ALL))


async def _tables_of(link: Link) -> Tables:
    access, tables = await fetch_tables(link)
    return {ACCESS: Entries.of(access), OIDC: access.oidc, **tables}


async def _unnarrowed_tables(link: Link, remote: Site) -> Tables:
    """Return the other site's tables without the withdrawals that it has taken from this one."""
    tables = await _tables_of(link)
    if not remote.safe_failback:
        return tables
    # Second, because that site records its tables before it narrows them.
    told: SiteSettings = await link.call(SITE_SETTINGS, GetSettings())
    return tables | {t: t.decode(told.tables[t.name]) for t in _TABLES if t.name in told.tables}


def _is_overruled(site: SiteRecord) -> bool:
    return site.role == SiteRole.ASIDE and bool(site.common)
