"""Derives the weights of storage nodes from the sizes of their disks.

Weights are relative. The *unit* is the size that has the weight 1. It follows from the weights that
exist, so those that an administrator has set keep their meaning, and equal nodes stay at 1.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from statistics import median_low

from cfs.core.api.cluster import SET_BY_HAND, Node
from cfs.core.api.store import DiskStat

TOLERANCE = 0.04
"""The change of a node's size that is worth a new weight: one disk of 24."""


def is_automatic(node: Node) -> bool:
    """Return whether a node's weight follows its disks.

    Before feature level 9, any weight other than 1 came from an administrator.
    """
    return node.weighed != SET_BY_HAND and (node.weighed > 0 or node.weight == 1.0)


def size_of(disks: Iterable[DiskStat]) -> int:
    """Return the bytes that some disks offer for fragments. A file system counts once."""
    by_device = {d.device: d.size - d.reserve for d in disks if d.usable and not d.draining}
    return max(0, sum(by_device.values()))


def sizes_of(disks: Mapping[int, Sequence[DiskStat]]) -> dict[int, int]:
    """Return the size of each node, given its disks.

    Nodes that share a file system, as in a trial, have no size of their own. They count like a
    typical other node.
    """
    users = Counter(device for of_node in disks.values() for device in {d.device for d in of_node})
    sizes = {node_id: size_of(of_node) for node_id, of_node in disks.items()}
    sharing = {n for n, of_node in disks.items() if any(users[d.device] > 1 for d in of_node)}
    if own := [size for node_id, size in sizes.items() if size and node_id not in sharing]:
        sizes |= dict.fromkeys(sharing, median_low(own))
    return sizes


def is_outdated(node: Node, size: int) -> bool:
    """Return whether a node needs a new weight, because it has none yet or another size."""
    return is_automatic(node) and size > 0 and abs(size - node.weighed) > TOLERANCE * node.weighed


def unit_of(nodes: Sequence[Node], sizes: Mapping[int, int], members: Collection[int]) -> float:
    """Return the bytes that have the weight 1. `members` are the nodes that hold data."""
    if derived := [node.weighed / node.weight for node in nodes if node.weighed > 0]:
        return median_low(derived)
    known = [node for node in nodes if sizes.get(node.node_id)]
    holding = [node for node in known if node.node_id in members]
    typical = list(filter(is_automatic, holding)) or holding or known
    return median_low(sizes[node.node_id] / node.weight for node in typical)


def weight_for(node: Node, size: int, unit: float) -> float:
    """Return the weight for a size, to three digits, or the present one if that is close."""
    weight = float(f"{size / unit:.3g}")
    is_close = node.weighed <= 0 and abs(weight - node.weight) <= TOLERANCE * node.weight
    return node.weight if is_close else weight
