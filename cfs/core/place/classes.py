"""Storage classes: their placement groups, their nodes, and which of two is stronger.

The *default* class has the cluster's profile, uses every disk, and has the number 0 and an empty
name. Every class has the same number of placement groups, its *pool*. The pools lie one after
another in the cluster's single table of groups, so moves, fences and repairs need not know classes.

An inode names its class, and a segment id holds its class's number. A name or number that the
cluster does not have means the default class.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, StorageClass
from cfs.core.api.store import DiskStat
from cfs.core.errors import Malformed
from cfs.core.ids import class_of_segment
from cfs.core.meta.chunk_search import MISSING
from cfs.core.place.group import placement_group_of

DEFAULT = "default"
"""The name by which operators know the default class."""
ANY_DISK = "any"
"""The name by which operators know the disk class of a storage class that uses every disk."""
_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,23}")


class Cluster(Protocol):
    """The cluster map, or the cluster's record in the root group."""

    @property
    def profile(self) -> Profile:
        """The erasure profile of the default class."""
        ...

    @property
    def classes(self) -> tuple[StorageClass, ...]:
        """The other storage classes."""
        ...


class Pool(NamedTuple):
    """A storage class and the numbers of its placement groups."""

    storage_class: StorageClass
    groups: range

    @property
    def part(self) -> slice:
        """The pool's part of a table of all placement groups."""
        return slice(self.groups.start, self.groups.stop)


def check_name(name: str, noun: str) -> str:
    """Return the name of a storage class or disk class. Raises Malformed."""
    if not _NAME.fullmatch(name):
        raise Malformed(
            f"{name!r} cannot be the name of a {noun}: use up to 24 lowercase letters, digits, "
            "hyphens and underscores"
        )
    return name


def expansion(cluster: Cluster) -> float:
    """Return the most raw bytes that a byte of data takes in any storage class."""
    return max(p.total / p.data for p in (cluster.profile, *(c.profile for c in cluster.classes)))


def shown(name: str) -> str:
    """Return a storage class's stored name as operators see it."""
    return name or DEFAULT


def stored(name: str) -> str:
    """Return the stored form of the name that an operator gave for a storage class."""
    return "" if name == DEFAULT else name


def all_classes(cluster: Cluster) -> tuple[StorageClass, ...]:
    """Return the storage classes in the order of their pools, the default one first."""
    return StorageClass(number=0, name="", disks="", profile=cluster.profile), *cluster.classes


def by_number(cluster: Cluster, number: int) -> StorageClass:
    """Return the storage class with a number, or the default class."""
    return next((c for c in cluster.classes if c.number == number), None) or all_classes(cluster)[0]


def by_name(cluster: Cluster, name: str) -> StorageClass:
    """Return the storage class that takes the data of inodes which name `name`."""
    wanted = (c for c in cluster.classes if c.name == name and not c.closed)
    return next(wanted, None) or all_classes(cluster)[0]


def descent(cluster: Cluster, name: str) -> list[StorageClass]:
    """Return the class for a name, followed by those that its cold data descends to."""
    chain = [by_name(cluster, name)]
    while chain[-1].descend_after_s:
        chain.append(by_name(cluster, chain[-1].descend_to))
    return chain


def of_segment(cluster: Cluster, segment: bytes) -> StorageClass:
    """Return the storage class that holds a data segment."""
    return by_number(cluster, class_of_segment(segment))


def name_for_copies(cluster: Cluster, segment: bytes) -> str:
    """Return the class in which a lost segment's chunks are stored again."""
    return "" if segment.startswith(MISSING) else of_segment(cluster, segment).name


def numbers(cluster: Cluster) -> list[int]:
    """Return the class numbers that `placement_group_of` takes."""
    return [c.number for c in cluster.classes]


def group_of_segment(cluster_map: ClusterMap, segment: bytes) -> int:
    """Return a data segment's placement group."""
    return placement_group_of(segment, len(cluster_map.placement), numbers(cluster_map))


def pools(cluster: Cluster, group_count: int) -> list[Pool]:
    """Divide all `group_count` placement groups between the storage classes."""
    classes = all_classes(cluster)
    count = group_count // len(classes)
    return [Pool(c, range(at * count, (at + 1) * count)) for at, c in enumerate(classes)]


def profiles(cluster: Cluster, group_count: int) -> list[Profile]:
    """Return the erasure profile of each of all `group_count` placement groups."""
    return [p.storage_class.profile for p in pools(cluster, group_count) for _ in p.groups]


def weight_in(node: Node, storage_class: StorageClass) -> float:
    """Return a storage node's weight in a class: 0 if it has no disk for it."""
    if not storage_class.disks:
        return node.weight
    return sum(d.size for d in node.labels if d.disk_class == storage_class.disks) / (1 << 30)


def domains_for(nodes: Iterable[Node], storage_class: StorageClass, *states: NodeState) -> set[str]:
    """Return the failure domains of the storage nodes in these states that can hold a class."""
    return {
        node.domain
        for node in nodes
        if node.role == Role.STORAGE and node.state in states and weight_in(node, storage_class)
    }


def disk_class_of(node: Node | None, disk_id: bytes, detected: str) -> str:
    """Return the class of one of a node's disks."""
    labels = node.labels if node is not None else ()
    return next((d.disk_class for d in labels if d.disk_id == disk_id), detected)


def disks_for(node: Node, disks: Iterable[DiskStat], storage_class: StorageClass) -> list[DiskStat]:
    """Return those of a node's usable disks that hold a storage class."""
    wanted = storage_class.disks
    return [
        disk
        for disk in disks
        if disk.usable and wanted in ("", disk_class_of(node, disk.disk_id, disk.detected))
    ]


def is_stronger(one: StorageClass, other: StorageClass) -> bool:
    """Return whether the data of one storage class survives more failures than another's."""
    return one.profile.parity > other.profile.parity


def strongest(wanted: Iterable[StorageClass], current: StorageClass) -> StorageClass:
    """Choose the class for a chunk that files of several classes share. In a tie it stays."""
    return max(wanted, key=lambda c: (c.profile.parity, c.number == current.number, -c.number))
