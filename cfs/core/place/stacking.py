"""Placement groups that name a storage node more than once.

With fewer machines than fragments, a node holds a *stack* of a segment's fragments, each on another
device (`cfs.fs.store.separation`). The *depth* is the most positions that a node has in one group.
It is as small as the machines allow, because the loss of a machine costs that many fragments.

No flag marks a storage class as stacked. Its lists show it, so it ends when the data has spread.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap, Profile

Lists = Sequence[tuple[int, ...]]
FITTING = "fitting"
"""The detail of a refused put that says how many fragments of a segment the node can take."""


def depths(lists: Lists) -> dict[int, int]:
    """Return the most positions in one group, for the nodes that have more than one."""
    most: dict[int, int] = {}
    for members in lists:
        if len(set(members)) < len(members):
            for node, count in Counter(members).items():
                if count > most.get(node, 1):
                    most[node] = count
    return most


def depth_of(lists: Lists, node: int) -> int:
    """Return the most positions that one node has in a group."""
    return max((members.count(node) for members in lists), default=0)


def is_stacked(lists: Lists) -> bool:
    """Return whether any group names a node twice."""
    return any(len(set(members)) < len(members) for members in lists)


def is_pair(members: Sequence[int], profile: Profile) -> bool:
    """Return whether a list keeps both copies of its data on one node, as a mirrored pair."""
    return profile == Profile(1, 1) and len(members) > 1 and members[0] == members[1]


def takes_single_copies(cluster_map: ClusterMap, members: Sequence[int], profile: Profile) -> bool:
    """Return whether a list's node stores new data once, while only one of its devices works."""
    is_allowed = cluster_map.level >= levels.SINGLE_COPIES and cluster_map.copies_min == 1
    return is_allowed and is_pair(members, profile)


def least_depth(devices: Iterable[int], total: int) -> int:
    """Return the depth at which machines with these numbers of devices hold `total` fragments.

    If they have too few, it is the depth that uses them all.
    """
    counts = list(devices)
    deepest = max(counts, default=1)
    fitting = (d for d in range(1, deepest) if sum(min(count, d) for count in counts) >= total)
    return next(fitting, max(1, deepest))


def turns(members: Iterable[int]) -> list[int]:
    """Return, for each position, how often its node comes before it."""
    seen: Counter[int] = Counter()
    result = []
    for node in members:
        result.append(seen[node])
        seen[node] += 1
    return result


def distinct_first(members: Sequence[int]) -> tuple[int, ...]:
    """Reorder members so that every node comes once before any comes again."""
    ranked = sorted(zip(turns(members), members, strict=True), key=lambda pair: pair[0])
    return tuple(node for _, node in ranked)


def last_position(members: Sequence[int], node: int) -> int:
    """Return the position that a node gives up first. Narrower profiles use the earlier ones."""
    return max(position for position, member in enumerate(members) if member == node)


def nodes_survived(fragments: Mapping[int, int], spare: int) -> int:
    """Return how many nodes may fail, given their fragments and how many of those may be lost."""
    if spare <= 0:
        return spare
    return sum(lost <= spare for lost in accumulate(sorted(fragments.values(), reverse=True)))


def machines_survived(members: Sequence[int], profile: Profile) -> int:
    """Return how many nodes may fail with the data that a list receives under a profile."""
    used = members[: profile.total]
    return nodes_survived(Counter(used), min(profile.parity, len(used) - 1))


def positions_left(members: Iterable[int], lost: Mapping[int, int]) -> int:
    """Return how many positions of a list remain if some nodes lose so many each."""
    return sum(max(0, count - lost.get(node, 0)) for node, count in Counter(members).items())


def spread(sizes: Iterable[float], count: int) -> float:
    """Return the most bytes that fit devices of these sizes, with `count` copies kept apart.

    For every `j < count`, the space outside the `j` largest must hold the other `count - j` copies.
    """
    ordered = sorted(sizes, reverse=True)
    return min(sum(ordered[j:]) / (count - j) for j in range(count))
