"""Describes the tier, for `cfs status` and `cfs tier status`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cfs.cli.output.totals import size
from cfs.core.api.tier import TierState, TierSummary
from cfs.fs.display.escaping import one_line

if TYPE_CHECKING:
    from cfs.core.api.admin import TierReport

_UNITS = (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1))


def summary(tier: TierSummary) -> str:
    """Return one line with the tier's location and size."""
    removing = "" if tier.state == TierState.ACTIVE else " (being removed)"
    return (
        f"tier {one_line(tier.url)}{removing}: {size(tier.tiered_bytes)} evicted, "
        f"{size(tier.bucket_bytes)} in {tier.bucket_objects} objects"
    )


def describe(report: TierReport) -> str:
    """Return the lines of `cfs tier status`."""
    lines = ["no tier; add one with cfs tier add s3://BUCKET/PREFIX"]
    if report.tier is not None and (policy := report.policy) is not None:
        after = next(f"{policy.after_s // s}{unit}" for unit, s in _UNITS if not policy.after_s % s)
        idle = f"after {after} without reads, and " if policy.after_s else ""
        reads = (
            f"after {policy.recall_reads} reads in a day" if policy.recall_reads else "on request"
        )
        lines = [
            summary(report.tier),
            f"service  {report.endpoint or 'AWS'}",
            f"evict    {idle}from {policy.high_percent}% disk usage down to {policy.low_percent}%",
            f"recall   {reads}",
            *(f"pinned   {one_line(path)}" for path in report.pins),
        ]
    return "\n".join([*lines, *(f"! {one_line(problem)}" for problem in report.problems)])
