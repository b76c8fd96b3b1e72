"""Administrative commands for the S3 tier."""

from __future__ import annotations

import msgspec

from cfs.core import levels
from cfs.core.api.admin.jobs import JobId
from cfs.core.api.admin.request import Done, Request, Rules
from cfs.core.api.tier import BucketCredentials, Target, TierPolicy, TierSummary


class TierReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the tier; `tier` and `policy` are None if there is none."""

    tier: TierSummary | None
    endpoint: str
    policy: TierPolicy | None
    pins: tuple[str, ...]
    problems: tuple[str, ...]


class TierStatus(Request[TierReport], frozen=True, kw_only=True):
    """Describe the tier."""

    RULES = Rules("tier_status", audited=False)


class TierAdd(Request[Done], frozen=True, kw_only=True):
    """Claim a prefix and make it the cluster's tier. Repeating it changes nothing."""

    RULES = Rules("tier_add", level=levels.TIERING, feature="tiering")

    target: Target
    policy: TierPolicy = TierPolicy()


class TierSet(Request[Done], frozen=True, kw_only=True):
    """Change the given fields of the tier's `TierPolicy` and `Target`."""

    RULES = Rules("tier_set")

    after_s: int | None = None
    high_percent: int | None = None
    low_percent: int | None = None
    recall_reads: int | None = None
    endpoint: str | None = None
    region: str | None = None
    ca_certificate: str | None = None
    credentials: BucketCredentials | None = None
    take_over: bool = False
    """Whether to clear `TierConfig.restored`."""


class TierPin(Request[JobId], frozen=True, kw_only=True):
    """Keep a directory tree on the disks, and start a job that recalls it."""

    RULES = Rules("tier_pin")

    path: str


class TierUnpin(Request[Done], frozen=True, kw_only=True):
    """Remove a directory's pin."""

    RULES = Rules("tier_unpin")

    path: str


class TierEvict(Request[JobId], frozen=True, kw_only=True):
    """Start a job that moves a file or tree to the bucket."""

    RULES = Rules("tier_evict")

    path: str
    rate: int | None = None


class TierRecall(Request[JobId], frozen=True, kw_only=True):
    """Start a job that brings a file or tree back to the disks."""

    RULES = Rules("tier_recall")

    path: str
    rate: int | None = None
