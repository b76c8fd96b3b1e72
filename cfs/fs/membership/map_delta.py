"""Builds and applies the differences between versions of the cluster map.

A metadata node does not see every epoch, so it can miss a change that was undone between two maps
that it saw, while the receiver holds a map from in between. The receiver therefore verifies the
result against a digest, and fetches the entire map on a mismatch.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import msgspec
from blake3 import blake3

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, MapDelta, Node

STEPS_MAX = 64
"""The number of map changes remembered. A process that is further behind gets the entire map."""
_DIGEST_LEVEL_MIN = 6
"""The digest covers the fields of this feature level, even in a cluster at a lower one."""


class _Step(NamedTuple):
    """The nodes and placement groups that differ between the maps of two epochs."""

    old_epoch: int
    new_epoch: int
    nodes: list[int]
    groups: list[int]


class MapHistory:
    """Remembers which nodes and placement groups changed in recent cluster maps."""

    def __init__(self, cluster_map: ClusterMap) -> None:
        self._map = cluster_map
        self._steps: deque[_Step] = deque(maxlen=STEPS_MAX)
        self._deltas: dict[int, MapDelta | None] = {}
        """The deltas that lead to the current map, by their number of steps."""

    def record(self, new: ClusterMap) -> None:
        """Make a newer cluster map the current one."""
        old, self._map = self._map, new
        self._deltas.clear()
        if len({len(t) for m in (old, new) for t in (m.placement, m.list_epochs)}) > 1:
            self._steps.clear()
            return
        nodes = sorted({node.node_id for node in set(old.nodes) ^ set(new.nodes)})
        groups = [
            group
            for group, members in enumerate(new.placement)
            if members != old.placement[group] or new.list_epochs[group] != old.list_epochs[group]
        ]
        self._steps.append(_Step(old.epoch, new.epoch, nodes, groups))

    def since(self, epoch: int) -> MapDelta | None:
        """Return the changes after an epoch; None if there are none, too many, or it is too old."""
        if not self._steps or not self._steps[0].old_epoch <= epoch < self._map.epoch:
            return None
        steps = [step for step in self._steps if step.new_epoch > epoch]
        if len(steps) not in self._deltas:
            self._deltas[len(steps)] = self._merge(steps)
        return self._deltas[len(steps)]

    def _merge(self, steps: list[_Step]) -> MapDelta | None:
        current = self._map
        groups = sorted({group for step in steps for group in step.groups})
        if 2 * len(groups) > len(current.placement):
            return None
        nodes = {node.node_id: node for node in current.nodes}
        return MapDelta(
            header=msgspec.structs.replace(current, nodes=(), placement=(), list_epochs=()),
            nodes={node_id: nodes.get(node_id) for step in steps for node_id in step.nodes},
            placement={g: (current.placement[g], current.list_epochs[g]) for g in groups},
            digest=_digest(current),
        )


def apply_delta(old: ClusterMap, delta: MapDelta) -> ClusterMap | None:
    """Return the cluster map that a delta describes, or None if it does not fit the old map."""
    placement, list_epochs = list(old.placement), list(old.list_epochs)
    for group, changed in delta.placement.items():
        if not 0 <= group < min(len(placement), len(list_epochs)):
            return None
        placement[group], list_epochs[group] = changed
    nodes = {node.node_id: node for node in old.nodes} | delta.nodes
    new = msgspec.structs.replace(
        delta.header,
        nodes=tuple(node for _, node in sorted(nodes.items()) if node is not None),
        placement=tuple(placement),
        list_epochs=tuple(list_epochs),
    )
    return new if _digest(new) == delta.digest else None


def _digest(cluster_map: ClusterMap) -> bytes:
    # Processes of the previous release compute it too, without the fields that they lack.
    level = max(cluster_map.level, _DIGEST_LEVEL_MIN)
    unknown = sum(since > level for since in levels.later_fields(Node).values())
    nodes = [msgspec.structs.astuple(node)[: -unknown or None] for node in cluster_map.nodes]
    tables = nodes, cluster_map.placement, cluster_map.list_epochs
    return blake3(msgspec.msgpack.encode(tables)).digest(16)
