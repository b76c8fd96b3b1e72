"""Reports which processes of a cluster use the native engine, and which use Python alone.

Nodes say so in their heartbeats. Mounts and gateways tell the metadata nodes when they connect.
Releases without an engine say nothing, which counts as Python.
"""

from __future__ import annotations

from collections.abc import Iterator

from cfs.core.api.root import Status
from cfs.fs.display.escaping import one_line
from cfs.net import native

NAMES_MAX = 12
"""Names per line of text; JSON has all that were reported."""


def by_path(status: Status) -> dict[str, list[str]]:
    """Return the names of the processes that use each data path: clients first, then nodes."""
    live = [(n.name, n.heartbeat) for n in status.nodes if n.heartbeat and n.state != "down"]
    paths = {
        "native": sorted({name for _, heartbeat in live for name in heartbeat.native_clients}),
        "python": sorted({name for _, heartbeat in live for name in heartbeat.python_clients}),
    }
    for name, heartbeat in live:
        paths["native" if heartbeat.native else "python"].append(name)
    return paths


def lines(status: Status) -> Iterator[str]:
    """Yield a line of `cfs status` for each data path in use; only a mixture needs names."""
    used = {path: names for path, names in by_path(status).items() if names}
    for path, names in used.items():
        where = " on " + ", ".join(names[:NAMES_MAX]) + " and others" * (len(names) > NAMES_MAX)
        yield one_line(f"data path: {path}{where if len(used) > 1 else ' in all processes'}")
    if "python" in used and (why := native.why_missing()):
        yield one_line(f"! data moves more slowly, because {why}: {native.REMEDY}")
