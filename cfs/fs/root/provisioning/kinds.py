"""The kinds of problems with Kubernetes drivers."""

from __future__ import annotations

from cfs.core.times import HOUR_S
from cfs.fs.root.runtime.problems import WARNING, Kind

PROVISIONER_ENDING = Kind(
    name="provisioner_ending",
    severity=WARNING,
    after_s=HOUR_S,
    fact="the token of a Kubernetes driver expires within 30 days, or predates a CA rotation",
    action="create another with cfs node token --role provisioner, and update the Secret",
)
