"""Messages between sites: recovery points, failover and failback.

A shard's state at a recovery point is read with `site.export`; see `insight.ExportState`.
"""

from __future__ import annotations

from typing import Any

import msgspec

FAILOVER_TIMEOUT_S = 3600.0
"""Timeout of a failover; long, since aborting the final sync would leave no writable site."""


class CreateRecoveryPoint(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the primary site for a consistent point in time that the secondary can replicate.

    The primary's root leader creates this recovery point across all shards.

    `shown` is the caller's current recovery point, or 0. Raises Refused if the callee is not the
    primary or a shard cannot be quiesced.
    """

    shown: int = 0
    received: int = 0
    """The last point that the caller has begun to copy, with its keys and rights; 0 if unknown."""
    recorded_term: int = 0
    """See `SiteRecord.recorded_term`."""


class RecoveryPoint(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A consistent point in time of the primary site, for the secondary site to replicate.

    It includes the root group's snapshot, trash and quota records.
    """

    number: int
    """Identifies the replication recovery point in every metadata shard."""
    at_ms: int
    """The time of the replication recovery point by the primary's wall clock."""
    shard_count: int
    records: tuple[tuple[bytes, bytes], ...]
    next_snapshot: int
    quota_version: int
    quota_base: int
    recorded: bool = False
    """Whether the primary has recorded the number, so that only a revert can make it forget it."""


class GetSite(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the peer site for its role and replication state."""


class Site(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A site's own view of its role and replication state."""

    name: str
    role: str
    """The site's role; see `core.root.sites.SiteRole`."""
    term: int
    """A failover counter; a primary that sees a higher term stops accepting writes."""
    moment: int = 0
    moment_ms: int = 0
    can_call: bool = False
    """Whether this site has credentials for calling its peer."""
    safe_failback: bool = False
    """Whether the site's software accepts failback options and requests for its settings.

    Older releases support neither the options nor `GetSettings`.
    """
    paused: bool = False
    """An operator of this site has paused replication."""
    rate: int = 0
    """This site's limit for replication, in bytes a second; 0: none."""
    full: bool = False
    """Whether the site is a secondary without space for the next recovery point."""
    trouble: str = ""
    """The error that ended a secondary's last replication pass."""
    rolled_back: bool = False
    """Whether the site's metadata was restored, so that it may lack files that nobody deleted."""
    finds_chunks: bool = False
    """Whether the site's software serves `site.users` and `site.copies`."""
    missing_bytes: int = 0
    """How much data a secondary lacks because the primary could not read it."""
    issued: int = 0
    """See `SiteRecord.issued`."""
    may_be_behind: bool = False
    """Whether the site's metadata mirror may have later changes than the site."""
    period_s: float = 0
    """The site's `site_period_s`, which counts at a secondary; 0 from an earlier release."""
    recorded_term: int = 0
    """See `SiteRecord.recorded_term`."""
    handed: int | None = None
    """See `SiteRecord.handed`; None from an earlier release."""
    notices_reverts: bool = False
    """Whether the site's software goes on hold if its secondary has a point that it has lost."""
    unreviewed: bool = False
    """Whether the site has an unfinished review, which the next primary must repeat."""
    closes_policies: bool = False
    """Whether that includes the review of bucket policies, which allow nothing until then."""
    now_ms: int = 0
    """The site's time; 0 from an earlier release."""


class Demote(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the primary to stop accepting writes and become the caller's secondary.

    The reply is its final recovery point, which contains every acknowledged write.
    """

    term: int
    """The failover generation number (term) that the calling site will have as primary."""


class BecomeSecondary(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Notify a diverged site that its changes are merged, so that it becomes a secondary."""

    term: int


class ResumePrimary(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the secondary site to become primary again at the end of a failback."""

    conflicts: tuple[tuple[bytes, bytes], ...] = ()
    """Failback conflicts: each file that both sites changed, and the path of its second copy."""


class RequestFailback(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask the primary to merge the caller's diverged changes and hand back the primary role."""

    job: int = 0
    """The failback job to report on, or 0 to start one."""
    dry_run: bool = False
    no_merge: bool = False
    independent: tuple[str, ...] = ()
    """Directories whose subdirectories a failback merges independently of each other.

    See `admin.SiteFailback`.
    """
    rate: int = 0
    """The failback's rate limit in bytes per second; 0 means unlimited."""


class FailbackProgress(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The progress of a failback job."""

    job: int
    state: str
    message: str = ""
    error: str = ""
    plan: dict[str, Any] = {}
    """The plan that a finished dry run of a failback produced."""


class GetSettings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask for the other site's snapshots, schedules, trash and quotas, whatever its role."""


class SiteSettings(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A site's replicated settings: its snapshots, schedules, trash retention and quotas.

    These are records of the root group. See `core.root.sites.SHARED`.
    """

    records: tuple[tuple[bytes, bytes], ...]
    changes: dict[str, bytes] | None = None
    """The entries of the access tables that the site has changed since its forced promotion.

    Each has its new digest, which is empty for a removal. This is None if no such promotion waits
    for a failback, and from an earlier release.
    """
    promoted_ms: int = 0
    """The time of that promotion's snapshot, which tells it from another in the same term."""
    tables: dict[str, bytes] = {}
    """The encoded access tables, by name, from before the site applied the primary's withdrawals.

    It is empty until the site begins to apply them.
    """


class Introduce(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Send the peer site an invitation to this site, so that it can call back."""

    invitation: str
    shown: int = 0
    """The caller's current recovery point, or 0."""
