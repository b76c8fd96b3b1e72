"""Finds segments with missing fragments from the storage nodes' listings, reading no data.

Verifying stored fragments cannot detect one that is absent. So the listings of all nodes are
merged, one page of each at a time. A segment has a gap if more of its fragments are missing than
offline nodes can account for, and its oldest fragment is older than a write takes. Unreferenced
segments may look the same, and a completely lost segment appears in no listing, so `stripes`, which
queries the shards, makes the final decision.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

import msgspec

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import STORE_LIST
from cfs.core.api.store import FragmentInfo, ListFragments
from cfs.core.place.classes import group_of_segment
from cfs.fs.membership.view import ClusterView
from cfs.net.ports import Calls
from cfs.net.tasks import run_all

PAGE = 1000
LISTED_MAX = 65_536
"""The fragments that a step requests from all storage nodes together."""
CALL_TIMEOUT_S = 10.0
WRITTEN_S = 10
"""The time within which a successful write stores all fragments of a data segment."""
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Listed(msgspec.Struct, frozen=True, kw_only=True):
    """One batch of results from the search for data segments with missing fragments."""

    after: bytes
    """The id of the data segment after which the search for missing fragments continues."""
    end: bool
    gaps: tuple[bytes, ...] = ()
    """The sorted ids of the data segments that are missing erasure-coded fragments."""


class Gaps:
    """Searches the storage nodes for missing erasure-coded fragments, in stateless batches."""

    def __init__(self, *, view: ClusterView, calls: Calls) -> None:
        self._view = view
        self._calls = calls

    async def step(self, after: bytes, nodes: Collection[int]) -> Listed:
        """Search the next batch of data segments for missing fragments.

        The batch follows `after`; with `nodes`, only gaps on those nodes are reported.

        Raises the error of any storage node that does not respond.
        """
        held: dict[bytes, list[tuple[int, FragmentInfo]]] = {}
        bounds: list[bytes] = []
        limit = min(PAGE, LISTED_MAX // len(self._view.map.nodes))

        async def list_node(node: int) -> None:
            request = ListFragments(after=after, after_index=65535, limit=limit)
            reply, _ = await self._calls.call(node, STORE_LIST, request, timeout_s=CALL_TIMEOUT_S)
            for info in reply.fragments:
                held.setdefault(info.segment, []).append((node, info))
            if not reply.end and reply.fragments:
                bounds.append(reply.fragments[-1].segment)

        all_nodes = self._view.map.nodes
        await run_all(
            list_node,
            [n.node_id for n in all_nodes if n.role == Role.STORAGE and n.state in _SERVING],
        )
        # The last segment of a page may have more fragments on the next page.
        bound = min(bounds, default=None)
        fully_listed = [segment for segment in sorted(held) if bound is None or segment < bound]
        return Listed(
            after=fully_listed[-1] if fully_listed else after,
            end=bound is None,
            gaps=tuple(s for s in fully_listed if self._lacks(s, held[s], nodes)),
        )

    def _lacks(
        self, segment: bytes, held: list[tuple[int, FragmentInfo]], nodes: Collection[int]
    ) -> bool:
        first = held[0][1]
        missing = first.data + first.parity - len({info.index for _, info in held})
        if missing <= 0 or max(info.age_s for _, info in held) < WRITTEN_S:
            return False
        members = self._view.map.placement[group_of_segment(self._view.map, segment)]
        holders = Counter(node for node, _ in held)
        serving = {n.node_id for n in self._view.map.nodes if n.state in _SERVING}
        if nodes and not any(n in nodes and holders[n] < members.count(n) for n in members):
            return False
        return missing > sum(n not in serving for n in members)
