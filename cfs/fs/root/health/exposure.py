"""The state of replication, for `cfs status`, `cfs site status` and the metrics of both sites.

Most of it follows from the root group's records. The rest is `Observed`: the root leader holds it
in memory, and a new leader learns it again within seconds.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from cfs.core.api.site import Site
from cfs.core.kv import Reader
from cfs.core.root.replication import is_paused, read_replication
from cfs.core.root.sites import SiteRecord, SiteRole, read_site
from cfs.fs.root.health import kinds
from cfs.fs.root.health.kinds import Problem
from cfs.fs.root.jobs.progress import amount
from cfs.net.clocks import span

LATE_PERIODS = 5
"""A site that has nothing newer after so many is named as a problem."""


@dataclass(slots=True)
class Observed:
    """Facts about replication that are not stored."""

    peer: Site | None = None
    """The other site's last report; None while it does not answer."""
    trouble: str = ""
    """At a secondary: the error that ended the last pass."""
    full: bool = False
    """At a secondary: the next recovery point does not fit."""
    received_bytes: int = 0


class Replication(msgspec.Struct, frozen=True, kw_only=True):
    """The state of replication as one site sees it."""

    name: str
    site: SiteRecord
    lag_s: float | None
    """The age of the newest recovery point at the secondary; None before the first."""
    paused_at: tuple[str, ...]
    """The sites whose operators have paused it."""
    rate: int
    """The lower of the two sites' limits, in bytes a second; 0: none."""
    full: bool
    trouble: str
    evicted: bool
    """This site has released data of the recovery point that it shows."""

    @property
    def secondary(self) -> str:
        """The name of the site that does not write."""
        return self.site.peer if self.site.role == SiteRole.WRITES else self.name

    @property
    def failback_due(self) -> bool:
        """Tell whether a failover has left the old primary with changes that are not merged."""
        return self.site.role == SiteRole.ASIDE or bool(self.site.common)


def assess(kv: Reader, name: str, now_ms: int, observed: Observed) -> Replication | None:
    """Put the records and the observations together; None if there is no other site."""
    site = read_site(kv)
    if site is None:
        return None
    own, peer = read_replication(kv), observed.peer
    paused = ((name, is_paused(kv)), (site.peer, peer is not None and peer.paused))
    secondary = peer if site.role == SiteRole.WRITES else observed
    return Replication(
        name=name,
        site=site,
        lag_s=max(0, now_ms - site.moment_ms) / 1000 if site.moment else None,
        paused_at=tuple(where for where, is_so in paused if is_so),
        rate=rate_limit(kv, observed),
        full=secondary is not None and secondary.full,
        trouble=secondary.trouble if secondary is not None else "",
        evicted=site.role == SiteRole.FOLLOWS and 0 < site.moment == own.evicted_moment,
    )


def rate_limit(kv: Reader, observed: Observed) -> int:
    """Return the lower of the two sites' limits, in bytes a second; 0: none."""
    limits = read_replication(kv).rate, observed.peer.rate if observed.peer is not None else 0
    return min((limit for limit in limits if limit > 0), default=0)


def told(state: Replication | None) -> str:
    """Say which site writes, and how far the other one is behind; empty if there is one site."""
    if state is None:
        return ""
    name, peer = state.name, state.site.peer
    if state.site.role == SiteRole.ASIDE:
        return (
            f"{peer} has taken over; {name} keeps what it took after the last common moment, and "
            "takes no changes until cfs failback"
        )
    has = (
        "nothing whole yet" if state.lag_s is None else f"everything up to {span(state.lag_s)} ago"
    )
    writes = state.site.role == SiteRole.WRITES
    parts = [
        f"{name} writes; {peer} has {has}" if writes else f"{name} follows {peer}: it has {has}"
    ]
    if state.failback_due:
        parts.append("its later changes wait for cfs failback")
    elif state.paused_at:
        parts.append(f"replication is paused at {' and '.join(state.paused_at)}")
    elif state.full:
        parts.append(_full(state))
    elif state.trouble:
        parts.append(state.trouble)
    if state.rate:
        parts.append(f"replication is limited to {amount(state.rate)}/s")
    return "; ".join(parts)


def troubles(state: Replication | None) -> tuple[Problem, ...]:
    """Name the conditions of replication that lower the cluster's health."""
    if state is None:
        return ()
    if state.failback_due:
        old = state.secondary
        new = state.site.peer if old == state.name else state.name
        said = (
            f"{new} took over from {old} in a failover, and the last changes made at {old} are not "
            f"merged: run cfs failback when both sites are up, or cfs site forget {old} "
            f"--accept-loss at {new} if {old} is gone for good"
        )
        return (Problem(kinds.FAILBACK_DUE, said),)
    found = []
    if state.full:
        found.append(_full(state))
    if state.evicted:
        said = (
            f"{state.name} ran out of space and released the data of files that {state.site.peer} "
            "has deleted: they cannot be read here, and go with the next recovery point"
        )
        found.append(Problem(kinds.SITE_FULL, said))
    return tuple(found)


def notes(state: Replication | None, period_s: float) -> tuple[Problem, ...]:
    """Say that replication is paused or late, unless `troubles` gives the reason."""
    if state is None or state.failback_due or state.full:
        return ()
    if state.paused_at:
        where = " and at ".join(state.paused_at)
        said = f"replication to {state.secondary} is paused: run cfs site resume at {where}"
        return (Problem(kinds.SITE_PAUSED, said),)
    if state.lag_s is None:  # the first copy may take days
        said = f"this site has nothing whole of {state.site.peer} yet: {state.trouble}"
        if state.site.role == SiteRole.WRITES:
            said = f"the first copy to {state.site.peer} has stopped: {state.trouble}"
        return (Problem(kinds.SITE_LATE, said),) if state.trouble else ()
    if state.lag_s <= LATE_PERIODS * period_s:
        return ()
    reason = "see that both run and reach each other (cfs site status there)"
    if state.rate:
        reason = f"replication is limited to {amount(state.rate)}/s (cfs site throttle); {reason}"
    said = (
        f"between this site and {state.site.peer} nothing went over for {span(state.lag_s)}: "
        f"{state.trouble or reason}"
    )
    return (Problem(kinds.SITE_LATE, said),)


def _full(state: Replication) -> Problem:
    return Problem(
        kinds.SITE_FULL,
        f"{state.secondary} is full and has no room for the next recovery point: add storage "
        "there, delete its local snapshots, or delete data at the primary",
    )
