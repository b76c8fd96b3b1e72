"""The storage classes in the cluster status: their space, their redundancy and their problems."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from cfs.core.api.cluster import ClusterMap, NodeState
from cfs.core.api.root import ClassStatus, FreeSpace
from cfs.core.place import classes
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import single_copies, too_few_members
from cfs.fs.root.cluster.health.supply import Supply
from cfs.fs.root.runtime.problems import Problem


def describe(
    cluster_map: ClusterMap, space: FreeSpace, spares: Mapping[int, int], disks: Mapping[int, int]
) -> tuple[ClassStatus, ...]:
    """Return the state of every storage class, given the failures that each group survives.

    `disks` is empty unless nodes hold stacks.
    """
    pools = classes.pools(cluster_map, len(cluster_map.placement))
    sizes = [(space.capacity, space.free), *((c.capacity, c.free) for c in space.classes)]
    return tuple(
        ClassStatus(
            name=classes.shown(each.name),
            disks=each.disks or classes.ANY_DISK,
            profile=f"{each.profile.data}+{each.profile.parity}",
            descend_to=classes.shown(each.descend_to) if each.descend_after_s else None,
            after_s=each.descend_after_s,
            capacity=capacity,
            free=free,
            survives=min((spares[group] for group in groups if group in spares), default=None),
            closed=each.closed,
            disks_survive=min((disks[group] for group in groups if group in disks), default=None),
        )
        for (each, groups), (capacity, free) in zip(pools, sizes, strict=True)
    )


def troubles(supplies: Sequence[Supply], space: FreeSpace) -> Iterator[Problem]:
    """Report the storage classes, other than the default one, that lack nodes or space."""
    for supply, of_class in zip(supplies[1:], space.classes, strict=True):
        each, profile = supply.storage_class, supply.storage_class.profile
        count = supply.places(NodeState.IN, NodeState.DRAINING)
        disks = f"{each.disks} disks" if each.disks else "disks"
        fact = f"the storage class {each.name} has {disks} in {count} available failure domains"
        if supply.is_stacked:
            fact = f"the storage class {each.name} has {count} available devices"
        if each.closed:
            continue
        if supply.stores_single_copies():
            yield single_copies(supply)
        elif supply.writable_positions() <= profile.parity < count:
            yield too_few_members(supply)
        elif supply.writable_positions() <= profile.parity:
            yield Problem(
                kinds.WRITES_WAIT,
                f"{fact}, and its writes need {profile.parity + 1}: start storage nodes, or add "
                f"{disks}",
            )
        elif count < profile.total:
            yield Problem(
                kinds.PROFILE_UNFILLED,
                f"{fact}, and its profile {profile.data}+{profile.parity} needs {profile.total}: "
                f"start storage nodes, or add {disks}",
            )
        elif of_class.known and not of_class.free:
            message = f"the storage class {each.name} is full: add {disks}, or delete or move data"
            yield Problem(kinds.STORAGE_FULL, message)
