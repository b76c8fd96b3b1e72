"""Reports the storage nodes whose background scrub cannot keep its period."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from cfs.core.api.cluster import Node, NodeState
from cfs.core.times import DAY_S
from cfs.fs.root.cluster.health.conditions import NAMES_MAX, join_names
from cfs.fs.root.cluster.health.detector import Beat
from cfs.fs.root.runtime.problems import Problem
from cfs.fs.root.storage.checks import kinds
from cfs.net.clocks import format_duration

MARGIN = 1.25
"""The factor by which the advised period exceeds a pass, so that growth does not undo it soon."""
_SERVING = (NodeState.IN, NodeState.DRAINING)


def late_scrubs(nodes: Iterable[Node], beats: Mapping[int, Beat]) -> list[Problem]:
    """Return a problem for each of the first few late nodes, with the keys that end it."""
    late = [
        (node.name, store.scrub)
        for node in nodes
        if node.state in _SERVING
        and (beat := beats.get(node.node_id))
        and (store := beat.heartbeat.store)
        and store.scrub
        and store.scrub.late_pass_s
    ]
    messages = []
    for name, stat in late[:NAMES_MAX]:
        longer = f"set scrub_days = {math.ceil(MARGIN * stat.late_pass_s / DAY_S)}"
        cause, advice = "at its rate limit", f"delete scrub_bytes_per_s or {longer}"
        if stat.slow_disks:
            cause = f"on {join_names(stat.slow_disks)}"
            advice = f"check for a failing or overloaded disk, or {longer}"
        messages.append(
            f"storage node {name} cannot scrub its data in {format_duration(stat.period_s)}, as a "
            f"pass takes {format_duration(stat.late_pass_s)} {cause}: {advice} under [storage] in "
            "its cfs.toml, and restart it"
        )
    if others := [name for name, _ in late[NAMES_MAX:]]:
        messages.append(f"the scrub is also too slow on {join_names(others)}: do the same there")
    return [Problem(kinds.SCRUB_LATE, message) for message in messages]
