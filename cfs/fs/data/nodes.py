"""Tracks usable storage nodes, from the cluster map and this process's recent calls.

A node is *suspect* after a failed call and *full* after NoSpace, each for a few seconds: long
enough to send pending data elsewhere, short enough to reuse a recovered node. Nodes reported as
nearly full are *spared* while others have space, because a refused fragment would leave the
segment's other fragments as garbage on the remaining disks.

A node with a stack (`cfs.core.place.stacking`) may refuse a fragment because it has no further
device for it. It is then *narrowed* to fewer fragments of a segment, for the same few seconds.

These are only preferences: readers still try a suspect node if no other can serve them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import trio

from cfs.core.api.cluster import ClusterMap, Move, Node, NodeState
from cfs.core.place import classes, stacking
from cfs.core.place.group import placement_group_of

SUSPECT_S = 3.0
FULL_S = 5.0
SERVING = frozenset({NodeState.IN, NodeState.DRAINING})


class _Narrowed(NamedTuple):
    until: float
    fragments: int
    is_full: bool


class Nodes:
    """The storage nodes' availability, from the cluster map and this process's recent RPCs."""

    def __init__(self, cluster_map: Callable[[], ClusterMap]) -> None:
        self._source = cluster_map
        self._map: ClusterMap | None = None
        self._by_id: dict[int, Node] = {}
        self._moves: dict[int, Move] = {}
        self._serving: frozenset[int] = frozenset()
        self._suspect_until: dict[int, float] = {}
        self._full_until: defaultdict[int, dict[int, float]] = defaultdict(dict)
        """By storage class and node: a node's other disks may have space."""
        self._narrowed: dict[tuple[int, int], _Narrowed] = {}
        """By storage class and node."""
        self._classes: list[int] = []
        self._spared: frozenset[int] = frozenset()

    @property
    def map(self) -> ClusterMap:
        """The current cluster map."""
        current = self._source()
        if current is not self._map:
            self._map = current
            self._by_id = {node.node_id: node for node in current.nodes}
            self._classes = classes.numbers(current)
            self._moves = {move.group: move for move in current.moves}
            self._serving = frozenset(n.node_id for n in current.nodes if n.state in SERVING)
        return current

    def members(self, segment: bytes) -> tuple[int, ...]:
        """Return the storage nodes assigned to a data segment, in fragment order.

        The result is empty if there are no placement groups.
        """
        placement = self.map.placement
        if not placement:
            return ()
        return placement[placement_group_of(segment, len(placement), self._classes)]

    def index_members(self, chunk_ids: Sequence[bytes]) -> list[tuple[int, ...]]:
        """Return the nodes that can hold each chunk's dedupe entry, whatever its storage class."""
        placement = self.map.placement
        if not placement:
            return [()] * len(chunk_ids)
        count = len(placement) // (len(self._classes) + 1)
        return [placement[placement_group_of(chunk_id[:16], count)] for chunk_id in chunk_ids]

    def candidates(self, segment: bytes) -> tuple[int, ...]:
        """Return all nodes that may hold a segment's fragments, including during a migration."""
        members = self.members(segment)
        if not self.map.moves:
            return members
        group = placement_group_of(segment, len(self.map.placement), self._classes)
        move = self._moves.get(group)
        if move is None:
            return members
        return (*members, move.source if move.switched else move.target)

    def live(self, node: int) -> bool:
        """Return whether a node is serving according to the map and has not failed recently."""
        if self._source() is not self._map:
            self.map  # noqa: B018 - reading it brings `_serving` up to date
        return node in self._serving and not _marked(self._suspect_until, node)

    def writable(self, node: int, storage_class: int = 0) -> bool:
        """Return whether a node is live and has not recently reported NoSpace."""
        return self.live(node) and not _marked(self._full_until[storage_class], node)

    def has_space(self, node: int, storage_class: int = 0) -> bool:
        """Return whether a node is writable and not nearly full."""
        return node not in self._spared and self.writable(node, storage_class)

    def spare(self, nodes: Iterable[int]) -> None:
        """Set the nodes that receive writes only when there is no alternative."""
        self._spared = frozenset(nodes)

    def suspect(self, node: int) -> None:
        """Avoid a node for a few seconds after a failed call."""
        self._suspect_until[node] = trio.current_time() + SUSPECT_S

    def full(self, node: int, storage_class: int = 0) -> None:
        """Avoid writing to a node for a few seconds after it reported NoSpace."""
        self._full_until[storage_class][node] = trio.current_time() + FULL_S

    def narrow(self, node: int, storage_class: int, fragments: int, *, is_full: bool) -> None:
        """Limit a node to so many fragments of a segment, for a few seconds."""
        until = trio.current_time() + (FULL_S if is_full else SUSPECT_S)
        self._narrowed[storage_class, node] = _Narrowed(until, fragments, is_full)

    def within_limits(self, members: tuple[int, ...], storage_class: int) -> tuple[int, ...]:
        """Return members without the positions that narrowed nodes cannot fill."""
        if not self._narrowed:
            return members
        limits = self._limits(storage_class)
        turns = zip(members, stacking.turns(members), strict=True)
        return tuple(n for n, turn in turns if n not in limits or turn < limits[n].fragments)

    def _limits(self, storage_class: int) -> dict[int, _Narrowed]:
        now = trio.current_time()
        self._narrowed = {key: limit for key, limit in self._narrowed.items() if now < limit.until}
        return {node: limit for (of, node), limit in self._narrowed.items() if of == storage_class}

    def live_domains(self, storage_class: int = 0) -> tuple[int, int]:
        """Return how many failure domains have a live node, and how many may have free space.

        A suspect node counts towards the second number, because it is retried shortly. A node with
        a stack counts once for each position that it can fill.
        """
        placement = self.map.placement
        pools = classes.pools(self.map, len(placement))
        pool = next((p for p in pools if p.storage_class.number == storage_class), pools[0])
        placed = {node for group in placement[pool.part] for node in group}
        depths, limits = stacking.depths(placement[pool.part]), self._limits(storage_class)
        live: dict[str, int] = {}
        with_space: dict[str, int] = {}
        for node in placed & self._serving:
            domain, depth, limit = self._by_id[node].domain, depths.get(node, 1), limits.get(node)
            if self.live(node):
                live[domain] = limit.fragments if limit and not limit.is_full else depth
            if not _marked(self._full_until[storage_class], node):
                with_space[domain] = limit.fragments if limit else depth
        return sum(live.values()), sum(with_space.values())


def _marked(until: dict[int, float], node: int) -> bool:
    if not until or node not in until:
        return False
    if trio.current_time() < until[node]:
        return True
    del until[node]
    return False
