"""The kinds of problems with the scrub."""

from __future__ import annotations

from cfs.core.times import HOUR_S
from cfs.fs.root.runtime.problems import WARNING, Kind

SCRUB_LATE = Kind(
    name="scrub_late",
    severity=WARNING,
    after_s=6 * HOUR_S,
    fact="a storage node cannot verify all its data within scrub_days",
    action="raise scrub_bytes_per_s or scrub_days in its cfs.toml, as cfs status says",
    shown_to_viewers=True,
)
