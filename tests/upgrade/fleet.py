"""Switches nodes and mounts between software versions one by one, as in `docs/upgrade.md`."""

from __future__ import annotations

import json

from tests.system.cluster import LENIENT, until
from tests.system.nodes import runs, stop


class Fleet:
    """A cluster's nodes and mounts by name; a mount is named after its mount point."""

    def __init__(self, cluster, mounts, nameless):
        self.cluster = cluster
        self.mounts = {mount.name: mount for mount in mounts}
        self.nameless = nameless

    def replace(self, software, *names):
        """Restart the named nodes and mounts with `software`, and wait for health."""
        nodes = [name for name in names if name not in self.mounts]
        stop(self.cluster, *nodes)
        for name in nodes:
            software.start(self.cluster.state / name)
        for name in names:
            if name in self.mounts:
                software.cfs("remount", self.mounts[name])
            else:
                until(lambda name=name: runs(self.cluster, name), seconds=60, what=f"{name} runs")
        seen = {}

        def healthy():
            admin = self.cluster.state / "admin"
            done = software.cfs("status", "--json", "--dir", admin, check=False)
            seen["why"] = done.stderr or _missing(json.loads(done.stdout), nodes, software.version)
            return not seen["why"]

        until(healthy, seconds=30 * LENIENT, what=lambda: seen["why"])


def _missing(status, nodes, version):
    """Describe why a rolling upgrade cannot restart the next node yet; empty if it can."""
    runs = {n["name"]: (n["heartbeat"] or {}).get("version") for n in status["nodes"]}
    reasons = [f"{name} runs {runs[name]}" for name in nodes if runs[name] != version]
    if status["health"] != "ok":
        reasons.append(f"{status['health']}: {status['problems']}")
    return "; ".join(reasons)
