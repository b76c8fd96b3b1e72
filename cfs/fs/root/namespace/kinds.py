"""The kinds of problems with volumes."""

from __future__ import annotations

from cfs.core.times import MINUTE_S
from cfs.fs.root.runtime.problems import WARNING, Kind

VOLUME_NEARLY_FULL = Kind(
    name="volume_nearly_full",
    severity=WARNING,
    after_s=5 * MINUTE_S,
    fact="a volume has used 90% of its quota, inodes or raw space",
    action="free space in it, or raise its limit with cfs volume set",
)
