"""Reports a file's data locations, redundancy and causes of delay (`cfs explain`).

Queries the shard leader for extents, and every storage node for the fragments of each segment. A
fragment counts only where a read looks for it, and unless a finding says that it is damaged. Slow
and unresponsive nodes are named. At most `SEGMENTS_MAX` segments are examined, those with findings
first; the others count with the lower bound of the cluster status. `contention` reports the clients
that hold and want the file.
"""

from __future__ import annotations

import stat
from collections import Counter
from collections.abc import Sequence

import msgspec
import trio

from cfs.core.api import meta, store
from cfs.core.api.admin import Explained, SegmentRow
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import META_LAYOUT, STORE_LIST
from cfs.core.errors import CfsError
from cfs.core.ids import Ino, group_of, shard_of
from cfs.core.place import classes, stacking
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.cluster.health.shortfalls import Shortfalls
from cfs.fs.root.runtime.paths import Paths
from cfs.fs.root.runtime.sweep import Shards
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks

SEGMENTS_MAX = 200
LAYOUT_BYTES = 64 << 20
CALL_TIMEOUT_S = 5.0
STORE_S = 2.0
SLOW_MS = 500
_KINDS = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "link",
    stat.S_IFIFO: "pipe",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "device",
    stat.S_IFBLK: "device",
}


class _Segment(msgspec.Struct, kw_only=True):
    data: int
    parity: int
    length: int
    bytes_here: int = 0
    extents: int = 0
    stubs: set[int] = set()
    """The storage nodes that have a stub in place of a fragment."""
    held: dict[int, list[int]] = {}
    """The storage nodes that hold each fragment of a data segment, by fragment index."""


class Explainer:
    """Collects the information for `cfs explain`."""

    def __init__(
        self, *, view: ClusterView, calls: Calls, shards: Shards, paths: Paths, census: Census
    ) -> None:
        self._census = census
        self._view = view
        self._calls = calls
        self._shards = shards
        self._paths = paths

    async def explain(self, ino: int, snapshot: int = 0, *, committed: bool = False) -> Explained:
        """Report where a live or snapshot file's data and metadata are stored (`cfs explain`).

        With `committed`, no lease is recalled, so the changes of its holder are missing.
        """
        shard = shard_of(Ino(ino))
        attr = await self._paths.attributes(ino, snapshot, committed=committed)
        group = next(g for g in self._view.map.groups if g.group == group_of(shard))
        has_class = attr.storage_class or self._view.map.classes
        report = Explained(
            ino=ino,
            kind=_KINDS[stat.S_IFMT(attr.mode)],
            target=attr.target.decode(errors="backslashreplace"),
            size=attr.size,
            allocated=attr.allocated,
            links=attr.nlink,
            shard=int(shard),
            replicas=tuple(self._described(v) for v in group.voters),
            holders=(),
            waits=(),
            storage_class=classes.shown(attr.storage_class) if has_class else None,
        )
        if not stat.S_ISREG(attr.mode):
            return report
        return await self._contents(report, snapshot, committed=committed)

    async def _contents(self, report: Explained, snapshot: int, *, committed: bool) -> Explained:
        """Add the data locations of a regular file to a report."""
        segments, kinds = await self._segments(
            report.ino, report.size, snapshot, committed=committed
        )
        known = self._census.shortfalls()
        lost = known.lost | known.accepted
        ordered = sorted(segments, key=lambda s: (s not in lost, s not in known.damaged))
        chosen = {segment: segments[segment] for segment in ordered[:SEGMENTS_MAX]}
        latencies = await self._fragments(chosen)
        rows = tuple(self._row(segment, state, known) for segment, state in chosen.items())
        margins = [(row.survives, row.disks_survive or row.survives) for row in rows]
        margins += self._bounds(ordered[SEGMENTS_MAX:])
        is_stacked = any(row.disks_survive is not msgspec.UNSET for row in rows)
        return msgspec.structs.replace(
            report,
            bytes={kind.name.lower(): count for kind, count in kinds.items()},
            segments=rows,
            segments_not_shown=len(segments) - len(chosen),
            survives=min((nodes for nodes, _ in margins), default=None),
            disks_survive=min(disks for _, disks in margins) if is_stacked else msgspec.UNSET,
            nodes={self._name(n): ms for n, ms in latencies.items()},
            slow={self._name(n): ms for n, ms in latencies.items() if ms is None or ms > SLOW_MS},
        )

    async def _segments(
        self, ino: int, size: int, snapshot: int, *, committed: bool
    ) -> tuple[dict[bytes, _Segment], Counter[meta.ExtentKind]]:
        shard = shard_of(Ino(ino))
        segments: dict[bytes, _Segment] = {}
        kinds: Counter[meta.ExtentKind] = Counter()
        at = 0
        while at < size:
            request = meta.Layout(
                shard=shard,
                session=0,
                ino=ino,
                offset=at,
                length=LAYOUT_BYTES,
                snapshot=snapshot,
                committed=committed,
            )
            reply = await self._shards.call(
                group_of(shard), META_LAYOUT, request, timeout_s=CALL_TIMEOUT_S
            )
            for extent in reply.extents:
                kinds[extent.kind] += extent.length
                if extent.kind is meta.ExtentKind.CHUNK:
                    state = segments.setdefault(
                        extent.segment,
                        _Segment(
                            data=extent.data, parity=extent.parity, length=extent.segment_length
                        ),
                    )
                    state.bytes_here += extent.length
                    state.extents += 1
            at = reply.end
        return segments, kinds

    async def _fragments(self, chosen: dict[bytes, _Segment]) -> dict[int, float | None]:
        """List the segments' fragments on every node; return each node's worst latency in ms."""
        latencies: dict[int, float | None] = {}

        async def list_node(node: int) -> None:
            slowest = 0.0
            for segment, state in chosen.items():
                request = store.ListFragments.of_segment(segment)
                began = trio.current_time()
                try:
                    reply, _ = await self._calls.call(node, STORE_LIST, request, timeout_s=STORE_S)
                except CfsError:
                    latencies[node] = None
                    return
                slowest = max(slowest, 1000 * (trio.current_time() - began))
                for info in reply.fragments:
                    if info.segment == segment:
                        state.held.setdefault(info.index, []).append(node)
                        state.stubs |= {node} if info.tiered else set()
            latencies[node] = round(slowest, 1)

        async with open_tasks() as nursery:
            for node in self._view.map.nodes:
                if node.role == Role.STORAGE and node.state != NodeState.OUT:
                    nursery.start_soon(list_node, node.node_id)
        return latencies

    def _bounds(self, segments: Sequence[bytes]) -> list[tuple[int, int]]:
        """Return the nodes and the disks that the groups of some segments can certainly lose."""
        if not segments:
            return []
        left = self._census.margins()
        groups = {classes.group_of_segment(self._view.map, segment) for segment in segments}
        return [(left.nodes.get(group, -1), left.fragments.get(group, -1)) for group in groups]

    def _row(self, segment: bytes, state: _Segment, known: Shortfalls) -> SegmentRow:
        copies = state.data == 1
        cluster_map = self._view.map
        group = classes.group_of_segment(cluster_map, segment)
        members = cluster_map.placement[group]
        total = state.data + state.parity
        holders = {node for nodes in state.held.values() for node in nodes}
        misplaced = holders.difference(cluster_map.holders(group))
        damaged = holders & known.damaged.get(segment, frozenset())
        faults = known.faults.get(segment, frozenset())
        usable = [
            (node, index)
            for index, nodes in state.held.items()
            for node in nodes
            if node not in misplaced and not {(node, index), (node, -1)} & faults
        ]
        disks, survives = _survives(state, usable, members)
        is_lost = segment in known.lost or segment in known.accepted
        return SegmentRow(
            segment=segment.hex(),
            form=f"{total} copies" if copies else f"{state.data}+{state.parity}",
            bytes=state.bytes_here,
            extents=state.extents,
            fragments={
                str(i): tuple(self._name(n) for n in state.held.get(i, ())) for i in range(total)
            },
            belongs_on=tuple(self._name(n) for n in members),
            survives=min(survives, -1) if is_lost else survives,
            misplaced=tuple(map(self._name, sorted(misplaced))),
            damaged=tuple(map(self._name, sorted(damaged))),
            disks_survive=disks
            if stacking.is_stacked([members]) and not is_lost
            else msgspec.UNSET,
            tiered=bool(state.stubs),
            storage_class=classes.shown(classes.of_segment(cluster_map, segment).name)
            if cluster_map.classes
            else msgspec.UNSET,
        )

    def _described(self, node: int) -> str:
        member = self._view.node(node)
        return f"{self._name(node)} ({member.state.value if member else 'unknown'})"

    def _name(self, node: int) -> str:
        member = self._view.node(node)
        return member.name if member is not None else f"node {node}"


def _survives(
    state: _Segment, usable: Sequence[tuple[int, int]], members: Sequence[int]
) -> tuple[int, int]:
    """Return how many disks, and how many nodes, may fail; negative if too few are left.

    `usable` has the fragments that count, as (node, index).
    """
    held = Counter(node for node, _ in usable)
    copies = {node: min(count, members.count(node) or 1) for node, count in held.items()}
    if state.data == 1:
        return sum(copies.values()) - 1, len(copies) - 1
    holders = {index: node for node, index in sorted(usable, reverse=True)}
    holders |= {index: node for node, index in usable if node in members[index : index + 1]}
    spare = len(holders) - state.data
    nodes = stacking.nodes_survived(Counter(holders.values()), spare)
    if stubs := [copies[node] for node in state.stubs & copies.keys()]:
        return max(spare, sum(stubs) - 1), max(nodes, len(stubs) - 1)
    return spare, nodes
