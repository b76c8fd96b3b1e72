"""Administrative commands for quotas."""

from __future__ import annotations

import msgspec

from cfs.core.api.admin.request import Request, Rules
from cfs.core.api.admin.sessions import SilentUsage


class QuotaJob(msgspec.Struct, frozen=True, kw_only=True):
    """The background job that applies a quota change, or 0 if there is nothing to wait for."""

    job: int


class QuotaSet(Request[QuotaJob], frozen=True, kw_only=True):
    """Set the quota of a directory tree, a user or a group.

    Omitted limits are unchanged, and `quota.UNLIMITED` removes a limit. Raises Refused for a tree
    nested in another quota tree, and while the quota is being removed.
    """

    RULES = Rules("quota_set", primary_only=True)

    kind: int
    """The quota type: TREE, USER or GROUP from `cfs.core.api.quota`."""
    id: int
    """The quota's subject: a directory's inode number, a uid or a gid."""
    name: str = ""
    """The quota's display name; only the call that creates the quota sets it."""
    bytes: int | None = None
    bytes_soft: int | None = None
    inodes: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None


class QuotaRemove(Request[QuotaJob], frozen=True, kw_only=True):
    """Remove a quota. Raises NotFound."""

    RULES = Rules("quota_remove", primary_only=True)

    kind: int
    id: int


class QuotaRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The usage of a directory tree, user or group, with its limits if it has a quota."""

    kind: str
    id: int
    bytes: int
    inodes: int
    promised: int
    """The bytes of quota that clients have reserved for future writes.

    They count as used, and stay writable even if the limit drops.
    """
    name: str | None = None
    gone: bool | None = None
    """Whether the directory to which this quota applies has been removed."""
    state: str | None = None
    bytes_hard: int | None = None
    bytes_soft: int | None = None
    inodes_hard: int | None = None
    inodes_soft: int | None = None
    grace_s: int | None = None
    bytes_over_ms: int | None = None
    """The time at which usage exceeded the soft limit, or 0 if it is within the limit."""
    inodes_over_ms: int | None = None
    silent_sessions: tuple[SilentUsage, ...] = ()
    """The part of the usage that silent clients keep."""


class Quotas(msgspec.Struct, frozen=True, kw_only=True):
    """A listing of quota limits and usage, sorted by quota type and id."""

    quotas: tuple[QuotaRow, ...]


class QuotaList(Request[Quotas], frozen=True, kw_only=True):
    """List the quotas; with `everybody`, also the usage of every user and group."""

    RULES = Rules("quota_list", audited=False)

    everybody: bool = False


class Miscount(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A mismatch between a metadata shard's quota counters and a recount, as (bytes, inodes)."""

    shard: int
    kind: str | None = None
    id: int | None = None
    counted: tuple[int, int] | None = None
    found: tuple[int, int] | None = None
    busy: bool = False
    """Whether the quota recount has no result because the metadata shard kept changing."""


class QuotaCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a quota check: all mismatches and the number of inodes counted."""

    wrong: tuple[Miscount, ...]
    inodes: int
    silent_sessions: tuple[SilentUsage, ...] = ()


class QuotaCheck(Request[QuotaCounts], frozen=True, kw_only=True):
    """Recount quota usage and compare it with the stored counters."""

    RULES = Rules("quota_check", audited=False)
