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
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.problems import Problem
from cfs.net.clocks import format_duration

LATE_PERIODS = 5
"""Replication periods without a new recovery point after which a problem is reported."""


@dataclass(slots=True)
class Observed:
    """The state of site replication that is known only in memory."""

    peer: Site | None = None
    """The other site's last report; None while it does not answer."""
    peer_period_s: float = 0
    """At a primary: the secondary's last reported period of replication; 0 if it is unknown."""
    trouble: str = ""
    """At a secondary: the error that ended the last replication pass."""
    full: bool = False
    """Whether this secondary site lacks the space for the next recovery point."""
    received_bytes: int = 0
    missing_bytes: int = 0
    """At a secondary: how much data it lacks because the primary could not read it."""


class Replication(msgspec.Struct, frozen=True, kw_only=True):
    """The state of replication as one site sees it."""

    name: str
    site: SiteRecord
    lag_s: float | None
    """The age of the newest recovery point at the secondary; None before the first."""
    paused_at: tuple[str, ...]
    """The sites at which an operator has paused replication."""
    rate: int
    """The lower of the two sites' replication rate limits in bytes per second; 0 is unlimited."""
    full: bool
    trouble: str
    missing_bytes: int
    evicted: bool
    """Whether this secondary site made its replica incomplete by deleting data to free space.

    The data belonged to its current recovery point.
    """
    peer_period_s: float = 0
    """At a primary: the secondary's period, which sets the pace; 0 if it is unknown."""
    peer_diverged: bool = False
    """At a primary: whether the other site reports unmerged changes."""

    @property
    def secondary(self) -> str:
        """The name of the secondary site."""
        return self.site.peer if self.site.role == SiteRole.WRITES else self.name

    @property
    def failback_due(self) -> bool:
        """Whether a failover has left the old primary with unmerged changes."""
        return self.site.role == SiteRole.ASIDE or bool(self.site.common) or self.peer_diverged


def assess(kv: Reader, name: str, now_ms: int, observed: Observed) -> Replication | None:
    """Return the status of replication between the sites; None for a single site.

    It is derived from stored records and observations.
    """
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
        paused_at=tuple(where for where, active in paused if active),
        rate=rate_limit(kv, observed),
        full=secondary is not None and secondary.full,
        trouble=secondary.trouble if secondary is not None else "",
        missing_bytes=secondary.missing_bytes if secondary is not None else 0,
        evicted=site.role == SiteRole.FOLLOWS and 0 < site.moment == own.evicted_moment,
        peer_period_s=observed.peer_period_s if site.role == SiteRole.WRITES else 0,
        peer_diverged=site.role == SiteRole.WRITES
        and peer is not None
        and peer.role == SiteRole.ASIDE,
    )


def rate_limit(kv: Reader, observed: Observed) -> int:
    """Return the lower of the two sites' replication limits in bytes per second; 0 is unlimited."""
    limits = read_replication(kv).rate, observed.peer.rate if observed.peer is not None else 0
    return min((limit for limit in limits if limit > 0), default=0)


def summarise(state: Replication | None) -> str:
    """Summarise the sites' roles and the replication lag; empty for a single site."""
    if state is None:
        return ""
    name, peer = state.name, state.site.peer
    if state.site.role == SiteRole.ASIDE:
        return (
            f"{peer} was promoted to primary; {name} is read-only and has unmerged "
            "changes: run cfs failback"
        )
    recovery_point = (
        "no recovery point yet"
        if state.lag_s is None
        else f"a recovery point from {format_duration(state.lag_s)} ago"
    )
    is_primary = state.site.role == SiteRole.WRITES
    parts = [
        f"{name} is the primary; {peer} has {recovery_point}"
        if is_primary
        else f"{name} is a secondary of {peer}: it has {recovery_point}"
    ]
    if state.failback_due:
        parts.append("its later changes wait for cfs failback")
    elif state.paused_at:
        parts.append(f"replication is paused at {' and '.join(state.paused_at)}")
    elif state.full:
        parts.append(_full(state))
    elif state.trouble:
        parts.append(state.trouble)
    if state.missing_bytes:
        parts.append(_missing(state))
    if state.rate:
        parts.append(f"replication is limited to {amount(state.rate)}/s")
    return "; ".join(parts)


def troubles(state: Replication | None) -> tuple[Problem, ...]:
    """Return the replication problems that lower the cluster's health."""
    if state is None:
        return ()
    if state.failback_due:
        old = state.secondary
        new = state.site.peer if old == state.name else state.name
        message = (
            f"{new} took over from {old} in a failover, and the last changes made at "
            f"{old} are not merged: run cfs failback when both sites are up, or cfs "
            f"site forget {old} --accept-loss at {new} if {old} is permanently lost"
        )
        return (Problem(kinds.FAILBACK_DUE, message),)
    problems = []
    if state.full:
        problems.append(_full(state))
    if state.missing_bytes:
        problems.append(_missing(state))
    if state.evicted:
        message = (
            f"{state.name} ran out of space and released the data of files that "
            f"{state.site.peer} has deleted: they cannot be read here, and the next "
            "recovery point removes them"
        )
        problems.append(Problem(kinds.SITE_FULL, message))
    return tuple(problems)


def notes(state: Replication | None, period_s: float) -> tuple[Problem, ...]:
    """Report paused or stalled replication, unless its cause is already reported as a problem."""
    if state is None or state.failback_due or state.full:
        return ()
    if state.paused_at:
        where = " and at ".join(state.paused_at)
        message = f"replication to {state.secondary} is paused: run cfs site resume at {where}"
        return (Problem(kinds.SITE_PAUSED, message),)
    if state.lag_s is None:  # the initial sync may take days
        message = f"the initial sync from {state.site.peer} is incomplete: {state.trouble}"
        if state.site.role == SiteRole.WRITES:
            message = f"the initial sync to {state.site.peer} has stopped: {state.trouble}"
        return (Problem(kinds.SITE_LATE, message),) if state.trouble else ()
    if state.lag_s <= LATE_PERIODS * (state.peer_period_s or period_s):
        return ()
    reason = "check that both sites are up and connected (cfs site status at the other site)"
    if state.rate:
        reason = f"replication is limited to {amount(state.rate)}/s (cfs site throttle); {reason}"
    message = (
        f"replication to {state.secondary} stalled {format_duration(state.lag_s)} ago: "
        f"{state.trouble or reason}"
    )
    return (Problem(kinds.SITE_LATE, message),)


def _missing(state: Replication) -> Problem:
    primary = state.site.peer if state.secondary == state.name else state.name
    return Problem(
        kinds.SITE_INCOMPLETE,
        (
            f"{state.secondary} lacks {amount(state.missing_bytes)} or more of data that {primary} "
            f"could not read, and keeps asking for it: run cfs admin repair at {primary}"
        ),
    )


def _full(state: Replication) -> Problem:
    return Problem(
        kinds.SITE_FULL,
        (
            f"{state.secondary} is full and has no space for the next recovery point: add "
            "storage there, delete its local snapshots, or delete data at the primary"
        ),
    )
