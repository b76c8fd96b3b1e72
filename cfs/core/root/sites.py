"""The cluster-control Raft group's record of this site's role, peer and last recovery point.

A cluster that has never had a peer site has no record and acts as a primary.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import Annotated, ClassVar, TypeVar

import msgspec

from cfs.core import levels
from cfs.core.errors import Refused, Retryable
from cfs.core.kv import Reader, Writer, prefix_end
from cfs.core.levels import Since
from cfs.core.root import records, volume_copies
from cfs.core.root.command import Command
from cfs.core.root.quotas import QUOTA_PREFIX

SITE_KEY = b"i"
ABSENT = b"-"
SECRET_LINK = "site-link"  # noqa: S105 - a name
"""Name of the secret that holds this site's identity at the other one."""
SECRET_FOLLOWS = "site-follows"  # noqa: S105 - a name
"""The name of the stored secret that tells a new secondary site which cluster is its primary."""
SECRET_CONFLICTS = "site-conflicts"  # noqa: S105 - a name
"""Name of the secret that lists failback conflicts, which only administrators may read."""
PLAIN = frozenset({SECRET_FOLLOWS, SECRET_CONFLICTS})
"""The secrets that are stored without encryption."""
SHARED = (
    *volume_copies.SHARED,  # first, because a restore applies them in this order
    records.SNAPSHOT_PREFIX,
    records.SCHEDULE_PREFIX,
    records.TRASH_KEY,
    QUOTA_PREFIX,
)
"""The key prefixes of the cluster-wide settings that are replicated between sites."""
_C = TypeVar("_C", bound=Command)


class SiteRole(enum.StrEnum):
    """A site's role: primary (WRITES), secondary (FOLLOWS) or diverged former primary (ASIDE)."""

    WRITES = "writes"
    FOLLOWS = "follows"
    ASIDE = "aside"
    """A former primary with unmerged changes, which has learned of a failover."""


class PromotionPhase(enum.IntEnum):
    """The progress of a site's promotion to primary."""

    DONE = 0
    DECIDED = 1
    """The failover phase in which this site's promotion is decided but it is still read-only.

    The common recovery point must still be marked.
    """
    ALONE = 2
    """The phase in which a forced failover to this site is decided but it is still read-only.

    Unlike in DECIDED, the common recovery point must be retained.
    """
    MARKED = 3
    """The failover phase after the last state that both sites share has been recorded.

    The common recovery point is marked, and some shards may already be writable.
    """


class SiteRecord(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """This site's role and replication state."""

    LEVEL: ClassVar[int] = 2

    role: str
    peer: str
    """The peer site's cluster name; empty if the peer was removed."""
    term: int = 1
    moment: int = 0
    """The number of the latest replication recovery point that both sites have."""
    moment_ms: int = 0
    """The local time at which the secondary requested the current replication recovery point.

    It is a lower bound on the time of that recovery point.
    """
    arrived_ms: int = 0
    """The local time at which this site finished applying its replication recovery point.

    A secondary at which it is 0 fetches all records.
    """
    common: int = 0
    """After a forced failover, the snapshot that preserves the last state both sites shared.

    This is the epoch of the snapshot of the last common recovery point.
    """
    showing: int = 0
    """The replication recovery point that this site has fully received but only partly applied.

    Applying it must finish first.
    """
    handed: int = 0
    """The final replication recovery point that this site handed over in a planned failover.

    It is kept until the peer continues from it.
    """
    opening: int = 0
    """The progress of this site's promotion to primary; see `PromotionPhase`."""
    issued: Annotated[int, Since(levels.ISSUED_POINTS)] = 0
    """No recovery point that this site has served since it last received one is higher.

    It is 0 if there is none, or if the feature level was too low to record it.
    """
    recorded_term: Annotated[int, Since(levels.ISSUED_POINTS)] = 0
    """The term in which the last recovery point arrived, if its primary had recorded it; else 0."""


records.add_kind(SiteRecord)


class SetSite(Command, frozen=True, kw_only=True, tag="site"):
    """Replace this site's role and replication state."""

    LEVEL: ClassVar[int] = 2

    record: SiteRecord
    was: bytes = b""
    """The site replication state that must currently be stored (compare-and-swap).

    `ABSENT` expects no site record; empty replaces it unconditionally.
    """


class Mirror(Command, frozen=True, kw_only=True, tag="mirror"):
    """Adopt the primary site's snapshots, schedules, trash retention, volumes and quotas."""

    LEVEL: ClassVar[int] = 2

    records: tuple[tuple[bytes, bytes], ...]
    next_snapshot: int
    quota_version: int
    quota_base: int


def read_site(kv: Reader) -> SiteRecord | None:
    """Return this site's record, or None if it has no peer."""
    site = records.get(kv, SiteRecord, SITE_KEY)
    return site if site is not None and site.peer else None


def is_new(kv: Reader) -> bool:
    """Return whether this cluster has never had a peer site."""
    return kv.get(SITE_KEY) is None


def follows(kv: Reader) -> str:
    """Return the primary site's name if the peer site is the primary, else an empty string."""
    site = read_site(kv)
    return site.peer if site is not None and site.role != SiteRole.WRITES else ""


def is_lost_point(point: int, *, moment: int, issued: int, recorded: bool = False) -> bool:
    """Return whether a recovery point at the other site proves that a primary has gone back.

    `moment` and `issued` are those of the primary, which records each point before it serves it.
    If the other site knows that the point was `recorded`, the lack of any record is proof too.
    """
    return (recorded or issued > 0) and issued < point != moment


def at_primary(apply: Callable[[Writer, _C], int]) -> Callable[[Writer, _C], int]:
    """Make a command fail at a secondary, in case it was proposed just before a handover."""

    def guarded(kv: Writer, command: _C) -> int:
        if primary := follows(kv):
            raise Refused(f"this site is now a secondary of {primary}: run the command there")
        return apply(kv, command)

    return guarded


def set_site(kv: Writer, command: SetSite) -> int:
    """Store this site's replication state; a change of primary advances the cluster map epoch."""
    if command.was and command.was != (kv.get(SITE_KEY) or ABSENT):
        raise Retryable("this site's replication state has changed concurrently")
    was = follows(kv)
    kv.put(SITE_KEY, records.encode(command.record))
    if follows(kv) != was:
        records.bump(kv)
    return command.record.term


def require_full_copy(kv: Writer) -> None:
    """Make a secondary whose metadata was restored fetch all records in its next pass.

    Its shards may be older than the recovery point that its root group names.
    """
    site = read_site(kv)
    if site is not None and site.role == SiteRole.FOLLOWS:
        kv.put(SITE_KEY, records.encode(msgspec.structs.replace(site, arrived_ms=0)))


def shared(kv: Reader) -> tuple[tuple[bytes, bytes], ...]:
    """Return the cluster-wide settings that are replicated between sites, as key-value pairs."""
    return tuple(pair for prefix in SHARED for pair in kv.scan(prefix, prefix_end(prefix)))


def copy_settings(kv: Writer, command: Mirror) -> int:
    """Replace a secondary site's replicated cluster-wide settings with the primary site's."""
    new = {key: value for key, value in command.records if key.startswith(SHARED)}
    old = dict(shared(kv))
    for key in old:
        if key not in new:
            kv.delete(key)
    for key, value in new.items():
        kv.put(key, value)
    if any(key.startswith(volume_copies.SHARED) for key, _ in old.items() ^ new.items()):
        volume_copies.follow(kv)
    counters = records.get_counters(kv)
    records.put_counters(
        kv,
        msgspec.structs.replace(
            counters,
            next_snapshot=max(counters.next_snapshot, command.next_snapshot),
            quota_version=command.quota_version,
            quota_base=max(counters.quota_base, command.quota_base),
        ),
    )
    return len(new)
