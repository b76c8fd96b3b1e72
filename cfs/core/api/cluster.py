"""The cluster map, which every process uses to locate nodes, shards and data.

The root group owns the map. `epoch` increases with every change, and every RPC carries the sender's
epoch.
"""

from __future__ import annotations

import enum
from typing import Annotated, ClassVar

import msgspec

from cfs.core.api.volumes import WHOLE_CLUSTER, Scope
from cfs.core.levels import (
    CLASSES,
    DISK_WEIGHTS,
    META_PROCESSES,
    RESTORE_HOLD,
    SINGLE_COPIES,
    VOLUMES,
    Since,
)


class NodeState(enum.StrEnum):
    """The lifecycle state of a node."""

    JOINING = "joining"
    IN = "in"
    DRAINING = "draining"
    DOWN = "down"
    OUT = "out"


class Role(enum.StrEnum):
    """The role in a certificate, which determines its holder's permissions."""

    META = "meta"
    STORAGE = "storage"
    CLIENT = "client"
    GATEWAY = "gateway"
    ADMIN = "admin"
    ENROL = "enrol"
    READER = "reader"
    """The certificate role of a client that may only read the file system."""
    SITE = "site"
    """The certificate role of the peer site in replication. See `cfs.fs.root.sites`."""
    PROVISIONER = "provisioner"
    """The certificate role of the Kubernetes driver. See `cfs.fs.root.provisioning`."""


def effective_scope(role: str, named: Scope) -> Scope:
    """Return the volumes that a member reaches, given the scope that its certificate names."""
    return WHOLE_CLUSTER if role in (Role.META, Role.STORAGE, Role.ADMIN, Role.SITE) else named


FRAGMENTS_MAX = 32
"""The most fragments of a segment in any erasure profile."""


class Profile(msgspec.Struct, frozen=True, array_like=True):
    """Erasure profile: `data` fragments carry the bytes, any `parity` of all may be lost."""

    data: int
    parity: int

    @property
    def total(self) -> int:
        """Fragments per segment."""
        return self.data + self.parity


class StorageClass(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A disk class with an erasure profile; see `cfs.core.place.classes`."""

    LEVEL: ClassVar[int] = CLASSES

    number: int
    """Identifies the class in segment ids. It is local to a site, and never reused."""
    name: str
    """Identifies the class in inodes, and so across sites and backups."""
    disks: str
    """The disk class that holds its fragments; empty for any disk."""
    profile: Profile
    descend_to: str = ""
    descend_after_s: int = 0
    """If not 0, the data of files that were unused for this long belongs in `descend_to`."""
    closed: bool = False
    """Whether the class is being removed, and takes no new data."""


class DiskLabel(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The class of one disk of a storage node."""

    LEVEL: ClassVar[int] = CLASSES

    disk_id: bytes
    disk_class: str
    size: int
    """The disk's size in bytes, which weights the node's share of a storage class."""


SET_BY_HAND = -1
"""The value of `Node.weighed` after an administrator has set the weight."""


class Node(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A metadata or storage node, or a shard process of a metadata node."""

    node_id: int
    name: str
    role: Role
    host: str
    port: int
    domain: str
    """Failure domain; two nodes of a placement group never share one."""
    state: NodeState
    weight: float = 1.0
    """The node's relative capacity, which weights its share of data placement."""
    serial: int = 0
    """The serial number of the node's current certificate."""
    parent: Annotated[int, Since(META_PROCESSES)] = 0
    """For a shard process, the metadata node that runs it; otherwise 0."""
    labels: Annotated[tuple[DiskLabel, ...], Since(CLASSES)] = ()
    """The classes of a storage node's disks. A disk without a label has its detected class."""
    weighed: Annotated[int, Since(DISK_WEIGHTS)] = 0
    """The size in bytes from which the weight was derived, if it was; or `SET_BY_HAND`."""

    @property
    def is_meta_node(self) -> bool:
        """Whether this is a metadata node itself, and not one of its shard processes."""
        return self.role == Role.META and not self.parent

    @property
    def main_id(self) -> int:
        """The id of the node's main process, with which all its processes fail."""
        return self.parent or self.node_id

    @property
    def member_name(self) -> str:
        """The name in the certificate, which the processes of a node share."""
        return self.name.rpartition("/")[0] if self.parent else self.name

    def process_name(self, number: int) -> str:
        """Return the name of one of this node's shard processes, which are numbered from 2."""
        return f"{self.name}/{number}"


class ShardPlacement(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The metadata nodes that hold replicas of a Raft group (0 is the root Raft group)."""

    group: int
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()


class Move(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The replacement of one placement group member: fragments move from source to target.

    Until `switched`, the group's list still names the source. Afterwards it names the target, but
    the source still holds fragments that it accepted before it learned of the switch. If `target`
    is 0, the source leaves without a replacement.
    """

    group: int
    position: int
    source: int
    target: int
    switched: bool = False


class ClusterMap(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The cluster's nodes, Raft groups and data placement at one epoch."""

    epoch: int
    cluster_id: bytes
    name: str
    site: int
    shard_count: int
    profile: Profile
    key_version: int
    """The version of the volume encryption key that encrypts new chunks."""
    nodes: tuple[Node, ...]
    groups: tuple[ShardPlacement, ...]
    placement: tuple[tuple[int, ...], ...]
    """The storage nodes of each placement group, in fragment order.

    A list has `profile.total` nodes, or fewer while there are fewer failure domains. It may then
    name a node several times instead (`cfs.core.place.stacking`). Empty before any storage node is
    in. Every storage class has an equal part of the groups, with its own
    profile; see `cfs.core.place.classes`.
    """
    revoked: tuple[int, ...] = ()
    """The serial numbers of revoked certificates."""
    authority: int = 0
    """A counter of changes to the trusted CAs; each one triggers certificate renewal."""
    moves: tuple[Move, ...] = ()
    """The member moves in progress, at most one per placement group."""
    list_epochs: tuple[int, ...] = ()
    """The map epoch at which each placement group's members last changed.

    Writes under older maps are refused.
    """
    level: int = 1
    """The cluster's feature level; see `cfs.core.levels`."""
    follows: str = ""
    """The name of the primary site if this site is read-only, otherwise empty."""
    held: Annotated[bool, Since(RESTORE_HOLD)] = False
    """Whether automatic deletions wait after a restore; see `cfs.core.root.restore_hold`."""
    classes: Annotated[tuple[StorageClass, ...], Since(CLASSES)] = ()
    """The storage classes other than the default one, in the order of their placement groups."""
    last_class: Annotated[int, Since(CLASSES)] = 0
    """The highest number that any storage class has had."""
    volume_epoch: Annotated[int, Since(VOLUMES)] = 0
    """A counter of changes to volumes and their keys; 0 if there has never been a volume."""
    copies_min: Annotated[int, Since(SINGLE_COPIES)] = 1
    """The cluster setting, which storage nodes apply; see `stacking.takes_single_copies`."""

    def is_pending(self, group: int) -> bool:
        """Return whether a Raft group belongs to a shard that is still being added."""
        return group > self.shard_count

    def node(self, node_id: int) -> Node | None:
        """Find a node in the cluster map by its id."""
        return next((n for n in self.nodes if n.node_id == node_id), None)

    def holders(self, group: int) -> tuple[int, ...]:
        """Return the nodes where reads look for a placement group's fragments, members first."""
        moving = [m.source if m.switched else m.target for m in self.moves if m.group == group]
        return (*self.placement[group], *moving)


class MapDelta(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The changes that turn an earlier cluster map into the current one."""

    header: ClusterMap
    """The current map without its large tables: `nodes`, `placement` and `list_epochs`."""
    nodes: dict[int, Node | None]
    """The changed nodes by id; None for a removed one."""
    placement: dict[int, tuple[tuple[int, ...], int]]
    """The members and the list epoch of each changed placement group."""
    digest: bytes
    """A hash of the current map's large tables, which the receiver verifies."""
