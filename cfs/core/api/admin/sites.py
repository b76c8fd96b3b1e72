"""Administrative commands for site replication, failover and failback."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.members import Token
from cfs.core.api.admin.request import Request, Rules


class SiteStatusReply(msgspec.Struct, frozen=True, kw_only=True):
    """This site's role and the state of replication with its peer.

    `role` is `writes` (primary), `follows` (secondary) or `aside` (diverged). `peer` is empty if
    there is no other site. The newest recovery point that is complete at the secondary was taken at
    `moment_ms` and arrived at `arrived_ms`. `behind_ms` is None before the first one.
    """

    name: str
    role: str
    peer: str
    term: int = 0
    moment_ms: int = 0
    arrived_ms: int = 0
    behind_ms: int | None = None
    summary: str = msgspec.field(name="said")
    """A human-readable summary of the replication state; may be empty."""
    paused: bool = False
    """Whether site replication has been paused at either site."""
    rate: int = 0
    """The effective replication rate limit in bytes per second; 0 means unlimited."""
    full: bool = False
    """The secondary has no space for the next replication recovery point."""
    missing_bytes: int = 0
    """A lower bound on the data that the secondary lacks because the primary cannot read it."""


class SiteStatus(Request[SiteStatusReply], frozen=True, kw_only=True):
    """Return this site's role and the replication lag."""

    RULES = Rules("site_status", role="viewer", audited=False)


class SiteReplication(Request[SiteStatusReply], frozen=True, kw_only=True):
    """Pause, resume or throttle replication; None leaves a control as it is. Raises Refused."""

    RULES = Rules(
        "site_replication",
        role="operator",
        level=levels.SITE_CONTROLS,
        feature="controlling replication",
    )

    paused: bool | None = None
    rate: int | None = None
    """The replication rate limit in bytes per second; 0 means unlimited."""


class SiteInvite(Request[Token], frozen=True, kw_only=True):
    """Create an invitation for a secondary site. Raises Refused."""

    RULES = Rules("site_invite", level=levels.SITES, feature="a second site")

    site: str
    valid_s: int | None = None
    """Seconds for which the token that enrols a secondary site is valid; None means one hour."""


class FailoverResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a failover: the new primary, its peer, and the span of lost writes."""

    name: str
    lost_ms: int
    peer: str


class SiteFailover(Request[FailoverResult], frozen=True, kw_only=True):
    """Promote a site to primary.

    Raises Refused if that loses writes, unless `accept_loss` is set.
    """

    RULES = Rules("site_failover")

    site: str
    accept_loss: bool = False


class SiteFailback(Request[JobId], frozen=True, kw_only=True):
    """Start a failback job for the old primary, or resume an unfinished one."""

    RULES = Rules("site_failback")

    rate: int | None = None
    """The failback's rate limit in bytes per second; 0 means unlimited."""
    dry_run: bool = False
    """Whether the failback only reports its plan, as the job's result, and changes nothing."""
    no_merge: bool = False
    """Whether failback keeps all the old primary's changes for review instead of merging them."""
    independent: tuple[str, ...] = ()
    """Directories whose subdirectories a failback merges independently of each other."""


class SiteRemoved(msgspec.Struct, frozen=True, kw_only=True):
    """The reply to removing a replication peer: the names of this site and the removed one."""

    name: str
    peer: str


class SiteForget(Request[SiteRemoved], frozen=True, kw_only=True):
    """Remove the peer site. Raises Refused if that loses writes, unless `accept_loss` is set."""

    RULES = Rules("site_forget")

    site: str
    accept_loss: bool = False


class ConflictDetail(msgspec.Struct, frozen=True, kw_only=True):
    """The old primary's change to a path, and the reason why it was not merged."""

    change: str
    reason: str
    application: str = ""
    """The data directory of a known application in which a failback conflict lies, if any."""


class Conflicts(msgspec.Struct, frozen=True, kw_only=True):
    """Paths whose changes failback did not merge, each with the file holding the other version."""

    conflicts: tuple[tuple[str, str], ...]
    details: tuple[ConflictDetail, ...] = ()
    """The details of each failback conflict; leaders of older releases send none."""
    cursor: str = ""
    """The cursor for the next page of failback conflicts; empty after the last page."""


class SiteConflicts(Request[Conflicts], frozen=True, kw_only=True):
    """List one page of the old primary's changes that failback did not merge."""

    RULES = Rules("site_conflicts", audited=False)

    cursor: str = ""


class SiteResolve(Request[JobId], frozen=True, kw_only=True):
    """Start a job that applies or discards unmerged failback changes at or below some paths."""

    RULES = Rules("site_resolve")

    paths: tuple[str, ...]
    apply: bool
    whole: bool = False
    """Whether resolving a failback conflict restores the old primary's whole subtree.

    Each path becomes exactly what the old primary had, including files that it did not change.
    """
