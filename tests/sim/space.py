"""Checks that an idle cluster stores at most 1.5 times the space that its live data needs.

Live data is the part of each chunk that extents reference, times its segment's redundancy. With
snapshots, entire chunks count.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from cfs.core.errors import CfsError
from cfs.core.meta import read
from cfs.core.segment.container import ROW_BYTES

FACTOR = 1.5
SPARE_BYTES = 512 << 10
"""Slack in the space reclamation check, for small data segments not worth compacting."""


def excess(cluster: Any, leaders: dict[int, Any]) -> str | None:
    """Describe any disk usage beyond what the cluster's live data justifies; None if none."""
    stored: dict[bytes, int] = defaultdict(int)
    overheads: dict[bytes, float] = {}
    for machine in cluster.storages():
        if machine.node is None:
            return f"{machine.name} is down"
        for committer in machine.node.service.committers():
            try:
                for segment, _, entry in committer.disk.index.after(b"", 0):
                    stored[segment] += entry.payload_length
                    overheads[segment] = (entry.data + entry.parity) / entry.data
            except CfsError as error:
                return f"{machine.name}: {error}"
    chunks: dict[bytes, dict[int, float]] = defaultdict(dict)
    for group in leaders.values():
        has_snapshots = bool(read.totals(group.state).snapshots)
        for segment in {bytes(key[1:17]) for key, _ in group.state.scan(b"r", b"s")}:
            referenced: dict[int, dict[int, int]] = defaultdict(dict)
            for _, extent in read.referrers(group.state, segment):
                referenced[extent.at][extent.skip] = extent.raw if has_snapshots else extent.length
                part = min(1.0, sum(referenced[extent.at].values()) / extent.raw)
                chunks[segment][extent.at] = extent.stored * part + ROW_BYTES
    needed = sum(sum(c.values()) * overheads.get(s, 1.0) for s, c in chunks.items())
    total = sum(stored.values())
    if total <= FACTOR * needed + SPARE_BYTES:
        return None
    garbage = sum(length for segment, length in stored.items() if segment not in chunks)
    return (
        f"{total} bytes are stored where {needed:.0f} are needed; {garbage} are of segments that "
        f"nothing refers to, {len(chunks)} of {len(stored)} are in use"
    )
