"""Finds segments that lack fragments, by what storage nodes list: nothing is read from disks.

A fragment that is gone is not damaged where it lies, so nobody who verifies what is there meets it.
The listings of all nodes are merged, a page of each at a time. A segment counts as lacking some
when fewer are listed than its form has, more than nodes that are away can account for, and its
oldest fragment is older than a write takes. What nobody refers to any more may look so, too, and a
segment of which nothing is left is in no listing: `stripes`, which asks the shards, decides.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.store import FragmentInfo, ListFragments
from cfs.core.ids import SegmentId
from cfs.core.place.group import placement_group_of
from cfs.fs.membership.view import ClusterView
from cfs.net.ports import Calls
from cfs.net.tasks import run_all

PAGE = 1000
ASK_S = 10.0
WRITTEN_S = 10
"""A segment's fragments are all written within this, or the write has failed."""
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Listed(msgspec.Struct, frozen=True, kw_only=True):
    """What one step found."""

    after: bytes
    """The last segment looked at."""
    end: bool
    gaps: tuple[bytes, ...] = ()
    """Segments that lack fragments, in order."""


class Gaps:
    """The search; keeps nothing between steps."""

    def __init__(self, *, view: ClusterView, calls: Calls) -> None:
        self._view = view
        self._calls = calls

    async def step(self, after: bytes, nodes: Collection[int]) -> Listed:
        """Look at the next segments after `after`; with `nodes`, only at what those should hold.

        Raises what a storage node raises that does not answer.
        """
        held: dict[bytes, list[tuple[int, FragmentInfo]]] = {}
        bounds: list[bytes] = []

        async def ask(node: int) -> None:
            request = ListFragments(after=after, after_index=65535, limit=PAGE)
            reply, _ = await self._calls.call(node, "store.list", request, timeout_s=ASK_S)
            for info in reply.fragments:
                held.setdefault(info.segment, []).append((node, info))
            if not reply.end and reply.fragments:
                bounds.append(reply.fragments[-1].segment)

        known = self._view.map.nodes
        await run_all(
            ask, [n.node_id for n in known if n.role == Role.STORAGE and n.state in _SERVING]
        )
        # Of the segment that ends a page there may be more on the next one.
        bound = min(bounds, default=None)
        whole = [segment for segment in sorted(held) if bound is None or segment < bound]
        return Listed(
            after=whole[-1] if whole else after,
            end=bound is None,
            gaps=tuple(s for s in whole if self._lacks(s, held[s], nodes)),
        )

    def _lacks(
        self, segment: bytes, held: list[tuple[int, FragmentInfo]], nodes: Collection[int]
    ) -> bool:
        form = held[0][1]
        missing = form.data + form.parity - len({info.index for _, info in held})
        if missing <= 0 or max(info.age_s for _, info in held) < WRITTEN_S:
            return False
        placement = self._view.map.placement
        members = placement[placement_group_of(SegmentId(segment), len(placement))]
        having = {node for node, _ in held}
        serving = {n.node_id for n in self._view.map.nodes if n.state in _SERVING}
        if nodes and not any(n in nodes and n not in having for n in members):
            return False
        return missing > sum(n not in serving for n in members)
