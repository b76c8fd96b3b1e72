"""The kinds of problems with the S3 tier."""

from __future__ import annotations

from cfs.core.times import MINUTE_S
from cfs.fs.root.runtime.problems import CRITICAL, WARNING, Kind

TIER_FAILING = Kind(
    name="tier_failing",
    severity=CRITICAL,
    after_s=5 * MINUTE_S,
    fact="the tier's bucket is slow or failing, so tiered data may be unreadable",
    action="see the error in cfs tier status",
    allows_upgrade=True,
)
TIER_STALLED = Kind(
    name="tier_stalled",
    severity=WARNING,
    after_s=15 * MINUTE_S,
    fact="pinned data does not fit on the disks, or the tier's removal or takeover is unfinished",
    action="follow the advice of cfs tier status",
    allows_upgrade=True,
)
