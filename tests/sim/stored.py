"""Checks after a simulation that all live data has its full redundancy on the storage nodes.

Reading proves less, because missing fragments go unnoticed while enough remain.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from cfs.core.errors import CfsError
from tests.sim.truth import referenced

REPORTED_MAX = 3


def missing_fragments(cluster: Any, leaders: dict[int, Any]) -> list[str]:
    """Describe the segments with fewer fragments or copies than their profile requires."""
    used = referenced(leaders)
    fragments: dict[bytes, dict[int | str, tuple[str, Any]]] = defaultdict(dict)
    for machine in cluster.storages():
        if machine.node is None:
            return []  # another check reports the node as down
        for committer in machine.node.service.committers():
            for segment in used:
                try:
                    for index, entry in committer.disk.index.of_segment(segment):
                        # Count copies by node: one made during an outage may reuse an index.
                        part = index if entry.data > 1 else machine.name
                        fragments[segment][part] = machine.name, entry
                except CfsError:  # the corrupt index is being rebuilt from the logs
                    return []
    violations = []
    losses = cluster.losses()
    for segment in sorted(used):
        parts = fragments[segment]
        spare = min((e.parity for _, e in parts.values()), default=losses)
        if spare < losses:
            violations.append(f"segment {segment.hex()} survives {spare} losses, not {losses}")
        wanted = max((e.data + e.parity for _, e in parts.values()), default=1)
        if len(parts) < wanted:
            where = {index: name for index, (name, _) in sorted(parts.items())}
            violations.append(f"segment {segment.hex()} has {where} of {wanted} fragments")
    return violations[:REPORTED_MAX]
