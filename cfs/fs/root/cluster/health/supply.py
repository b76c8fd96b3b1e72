"""Computes what the storage nodes' disks can take, for the planner and for the status.

Both use this one estimate, so the status promises only the rebuilds that the jobs will run.

A *position* is one place in the list of a placement group. Its size is the average over the nodes
that have all their data. Rebuilds and moves may use a node's space up to the setting
`critical_share`, and leave the rest to clients. That share applies to what the node stores and has
free, so other programs' files on its disks make no difference.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, Role, StorageClass
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.kv import Reader
from cfs.core.place import balance, classes, planner, stacking, weights
from cfs.core.place.domains import slots_within
from cfs.core.place.planner import Target
from cfs.core.root.records import NodeRecord, get_counters
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import disks_lacking

_SERVING = (NodeState.IN, NodeState.DRAINING)

Stores = Mapping[int, StoreStat | None]
"""The storage statistics of each node that has sent a heartbeat to this root leader."""


class Supply:
    """The storage nodes' disks and free space for the placement groups of one storage class."""

    def __init__(
        self,
        storage_class: StorageClass,
        lists: Sequence[tuple[int, ...]],
        records: Iterable[NodeRecord],
        stores: Stores,
        *,
        fill_share: float,
        level: int,
        copies_min: int = 2,
    ) -> None:
        self.storage_class = storage_class
        self.lists = lists
        self.width = max([storage_class.profile.total, *map(len, lists)])
        """The members that a group needs. Lists of an earlier profile may be longer."""
        self.loads = Counter(chain.from_iterable(lists))
        self.depths = stacking.depths(lists)
        self._fill_share = fill_share
        self._allows_single_copies = level >= levels.SINGLE_COPIES and copies_min == 1
        self._records = {r.node.node_id: r for r in records if r.node.role == Role.STORAGE}
        self._disks: dict[int, list[DiskStat]] = {}
        """For each running node that has reported, the disks that its fragments would go to."""
        self._slots: dict[int, int] = {}
        self._lacking: set[int] = set()
        self._shrunk: set[int] = set()
        """Those nodes that lack disks and have got no others in their place."""
        for node_id, record in self._records.items():
            store = stores.get(node_id)
            if record.node.state in _SERVING and store and (store.disks or store.has_no_disk):
                self._note(record, store)
        self._sharers = Counter(d.device for disks in self._disks.values() for d in disks)
        self.position_bytes = self._average()
        self.is_stacked = bool(self.depths) or (level >= levels.STACKS and self._is_changing_over())
        self.has_heard_all = all(n.node_id in stores for n in self._nodes(*_SERVING))
        self.may_stack = (
            level >= levels.STACKS and self.has_heard_all and not self._nodes(NodeState.DOWN)
        )
        """Whether stacks can be planned now. They would be too deep while a node is away."""

    @property
    def machines(self) -> int:
        """The failure domains that can receive data."""
        return len({node.domain for node in self._nodes(NodeState.IN)})

    @property
    def has_shared_file_systems(self) -> bool:
        """Whether several disks are on one file system, as in a trial."""
        return any(count > 1 for count in self._sharers.values())

    def slots(self) -> dict[int, int]:
        """Return how many positions in a group each failure domain's devices allow, by a node."""
        return self._by_domain(self._nodes(NodeState.IN), self._slots)

    def least_depth(self) -> int:
        """Return the positions that a node needs in a group, for the profile to fit."""
        return stacking.least_depth(self.slots().values(), self.storage_class.profile.total)

    def can_stack_safely(self) -> bool:
        """Return whether the profile would fit as stacks that survive the loss of a machine."""
        profile = self.storage_class.profile
        fits = self.may_stack and sum(self.slots().values()) >= profile.total
        return fits and self.least_depth() <= profile.parity

    def places(self, *states: NodeState) -> int:
        """Count the failure domains of the nodes in some states, or with stacks their devices."""
        devices = {n: self.devices(n) for n in self._records} if self.is_stacked else {}
        return sum(self._by_domain(self._nodes(*states), devices).values())

    def writable_positions(self) -> int:
        """Return the most positions that work in one group. A write needs one for each copy."""
        if not self.is_stacked:
            return self.places(*_SERVING)
        serving = {node.node_id for node in self._nodes(*_SERVING)}
        lost = {n: max(0, self.depth(n) - self.devices(n) * (n in serving)) for n in self.loads}
        total = self.storage_class.profile.total
        return max(stacking.positions_left(members[:total], lost) for members in self.lists)

    def stores_single_copies(self) -> bool:
        """Return whether the last working disk of a mirrored pair takes the writes alone."""
        is_pair = all(stacking.is_pair(nodes, self.storage_class.profile) for nodes in self.lists)
        return self._allows_single_copies and is_pair and self.writable_positions() == 1

    def sharing_domains(self) -> list[str]:
        """Return the names of the nodes in service that share a failure domain with another."""
        nodes = self._nodes(NodeState.IN)
        counts = Counter(node.domain for node in nodes)
        return [node.name for node in nodes if counts[node.domain] > 1]

    def devices(self, node_id: int) -> int:
        """Return how many fragments of a segment a node can hold now."""
        if node_id not in self._disks:
            return self.depth(node_id)
        return _count_devices(self._disks[node_id])

    def depth(self, node_id: int) -> int:
        """Return the most positions that a node has in one group, or 1."""
        return self.depths.get(node_id, 1)

    def shared_disks(self) -> Iterator[tuple[int, list[str]]]:
        """Yield each node with the names of some disks of it that are on one device."""
        for node_id, disks in self._disks.items():
            for hardware, count in Counter(d.hardware for d in disks if not d.shared).items():
                if count > 1:
                    yield node_id, sorted(d.name for d in disks if d.hardware == hardware)

    def drives_lacking(self, node_id: int) -> int:
        """Return how many more physical devices a node needs to keep its stacks apart."""
        disks = self._disks.get(node_id, ())
        return max(0, self.depth(node_id) - _count_physical(disks)) if disks else 0

    def unknown_disks(self) -> Iterator[tuple[int, list[str]]]:
        """Yield each node whose stacks rely on disks with unknown drives, and their names."""
        for node_id, disks in self._disks.items():
            if self.depth(node_id) > 1 and (names := [d.name for d in disks if d.drives == ()]):
                yield node_id, sorted(names)

    def targets(self) -> list[Target]:
        """Return all storage nodes as candidates; those that hold no share have the weight 0.

        A node that is only down, or waits for a disk, keeps its share but receives nothing.
        """
        return [self._target(record) for record in self._records.values()]

    @property
    def in_class(self) -> str:
        """The words that name the storage class in a message; empty for the default one."""
        name = self.storage_class.name
        return f" in the storage class {name}" if name else ""

    def name_of(self, node_id: int) -> str:
        """Return a storage node's name."""
        return self._records[node_id].node.name

    def sizes(self) -> dict[int, int]:
        """Return the sizes of the nodes that run with all their disks."""
        return weights.sizes_of({n: d for n, d in self._disks.items() if n not in self._lacking})

    def fill_with(self, profile: Profile) -> float:
        """Return the share of the usable space that the present data would take in a profile.

        The smaller devices limit that space. The result is 0 if the profile lacks devices anyway.
        """
        depth = stacking.least_depth(self.slots().values(), profile.total)
        places: list[float] = []
        for node in self._nodes(NodeState.IN):
            spaces = balance.spaces_of(self._disks.get(node.node_id, ())).values()
            if count := min(depth, len(spaces)):
                places += [stacking.spread((s.stored + s.free for s in spaces), count)] * count
        if len(places) < profile.total:
            return 0.0
        present = self.storage_class.profile
        data = self.position_bytes * self.loads.total() * present.data / present.total
        return data / max(1.0, profile.data * stacking.spread(places, profile.total))

    def usable_share(self, node_id: int) -> float:
        """Return the share of a node's space that its stacks can use, if its disks are unequal."""
        disks = self._disks.get(node_id, ())
        sizes = {d.device: (d.hardware, d.size - d.reserve) for d in disks if not d.draining}
        total = sum(size for _, size in sizes.values())
        return self._stackable(node_id, sizes.values()) / total if total > 0 else 1.0

    def room(self, node_id: int) -> int | None:
        """Return how many more positions a node can take; None if no limit is known.

        It is negative if the node cannot hold those that it has, once they are rebuilt.
        """
        if self.is_diskless(node_id):
            return -self.loads[node_id]
        if node_id not in self._disks or not self.position_bytes:
            return None
        return self._positions_left(node_id, self._fill_share, rebuilt=node_id in self._lacking)

    def coded_room(self) -> float:
        """Return the data that fits erasure-coded on those nodes that no writer can avoid."""
        profile, rooms = self.storage_class.profile, [math.inf]
        for node_id, disks in self._disks.items():
            if count := min(members[: profile.total].count(node_id) for members in self.lists):
                free = (space.free for space in balance.spaces_of(disks).values())
                rooms.append(profile.data * stacking.spread(free, count))
        return min(rooms)

    def full_nodes(self) -> set[int]:
        """Return the running nodes that have no room for another position."""
        rooms = {node_id: self.room(node_id) for node_id in self._disks}
        return {node_id for node_id, room in rooms.items() if room is not None and room <= 0}

    def refillable(self, node_id: int) -> int | None:
        """Return how many lost positions a node can rebuild on its own disks now; None if all.

        A disk that replaces another may get as full as that was.
        """
        if self.is_diskless(node_id):
            return 0
        if node_id not in self._shrunk or not self.position_bytes:
            return None
        return max(0, self._positions_left(node_id, self._fill_share, rebuilt=False))

    def is_diskless(self, node_id: int) -> bool:
        """Return whether a node runs without any working disk."""
        return self._disks.get(node_id) == []

    def excess(self, node_id: int) -> int:
        """Return how many positions a node must give up, because it has lost disks."""
        if (devices := self.devices(node_id)) < self.depth(node_id):
            return sum(max(0, members.count(node_id) - devices) for members in self.lists)
        if node_id not in self._lacking or not self.position_bytes:
            return 0
        share = self._fill_share if node_id in self._shrunk else 1.0
        too_many = -self._positions_left(node_id, share, rebuilt=True)
        return min(self.loads[node_id], max(too_many, int(self.refillable(node_id) == 0)))

    def kept(self, node_id: int) -> int:
        """Return the positions in a group that are no part of a node's excess."""
        return devices if (devices := self.devices(node_id)) < self.depth(node_id) else 0

    def shortage(self, kept: Mapping[int, int]) -> planner.Shortage:
        """Estimate how many positions of some nodes could not be rebuilt on the others.

        Each of them keeps the given number in a group.
        """
        return planner.shortage(self.lists, self.targets_without(kept), self.width, kept)

    def targets_without(self, leaving: Collection[int]) -> list[Target]:
        """Return the candidates, with the weight 0 for the nodes that leave."""
        return [
            Target(node_id=t.node_id, domain=t.domain, weight=0.0) if t.node_id in leaving else t
            for t in self.targets()
        ]

    def _note(self, record: NodeRecord, store: StoreStat) -> None:
        node_id = record.node.node_id
        working = [disk for disk in store.disks if disk.usable and not disk.hung]
        own = classes.disks_for(record.node, working, self.storage_class)
        # Disks that count separately on one drive keep their stacks, but allow no deeper ones.
        kept = min(_count_devices(own), self.depth(node_id))
        self._slots[node_id] = max(_count_physical(own), kept)
        self._disks[node_id] = own if self._slots[node_id] >= self.depth(node_id) else working
        if disks_lacking(record, store):
            self._lacking.add(node_id)
        if len(working) < record.disk_count:
            self._shrunk.add(node_id)

    def _nodes(self, *states: NodeState) -> list[Node]:
        nodes = (record.node for record in self._records.values())
        return [n for n in nodes if n.state in states and classes.weight_in(n, self.storage_class)]

    def _by_domain(self, nodes: Iterable[Node], counts: Mapping[int, int]) -> dict[int, int]:
        paths = {node.node_id: node.domain for node in nodes}
        slots = slots_within(paths, paths, counts)
        return {n: slots[n] for n in {domain: n for n, domain in paths.items()}.values()}

    def _is_changing_over(self) -> bool:
        """Return whether a stack is passing from a leaving node to another in its domain."""
        leaving = [
            n for n in self._nodes(NodeState.OUT, NodeState.DRAINING) if self.loads[n.node_id]
        ]
        return any(
            {old.node_id, new.node_id}.issubset(members)
            for old in leaving
            for new in self._nodes(NodeState.IN)
            if new.domain == old.domain
            for members in self.lists
        )

    def _stackable(self, node_id: int, spaces: Iterable[tuple[str, float]]) -> float:
        """Return how much of some spaces, each with its device, a node's stacks can use."""
        by_device: defaultdict[str, float] = defaultdict(float)
        for hardware, space in spaces:
            by_device[hardware] += space
        depth = max(1, min(self.depth(node_id), len(by_device)))
        return depth * stacking.spread(by_device.values(), depth)

    def _target(self, record: NodeRecord) -> Target:
        node, load = record.node, self.loads[record.node.node_id]
        is_down = node.state == NodeState.DOWN and record.resting == NodeState.IN
        has_share = is_down or (
            node.state == NodeState.IN and (load or not self.is_diskless(node.node_id))
        )
        depth, slots = self.depth(node.node_id), self._slots.get(node.node_id, 0)
        is_awaited = not slots or (node.node_id in self._lacking and slots < depth)
        is_closed = is_down or (is_awaited and depth > 1)
        room = 0 if is_closed else self.room(node.node_id)
        return Target(
            node_id=node.node_id,
            domain=node.domain,
            weight=classes.weight_in(node, self.storage_class) if has_share else 0.0,
            slots=(depth if is_awaited else slots) if self.is_stacked else 1,
            load_max=None if room is None else load + room,
        )

    def _positions_left(self, node_id: int, share: float, *, rebuilt: bool) -> int:
        """Return the positions that fit a node now, or once it has `rebuilt` its lost ones."""
        disks = self._disks[node_id]
        spaces = [
            (disk.hardware, disk.stored + disk.free / self._sharers[disk.device])
            for disk in disks
            if not disk.draining
        ]
        stored = sum(disk.stored for disk in disks)
        needed = max(stored, self.loads[node_id] * self.position_bytes) if rebuilt else stored
        usable = self._stackable(node_id, spaces)
        if rebuilt and (free := self._free_on_replacements(node_id)):
            usable = max(usable, stored + free)  # replicas are not limited by the smallest disk
        return math.floor((share * usable - needed) / self.position_bytes)

    def _free_on_replacements(self, node_id: int) -> int:
        """Return the free space of a node's new disks that could hold the data of any other."""
        record, disks = self._records[node_id], self._disks[node_id]
        most = max((disk.stored for disk in disks), default=0)
        new = (disk for disk in disks if disk.disk_id not in record.disks[: record.disk_count])
        roomy = (disk for disk in new if disk.stored + disk.free >= most)
        return 0 if node_id in self._shrunk else sum(disk.free for disk in roomy)

    def _average(self) -> float:
        members = [node_id for node_id in self._disks if self.loads[node_id]]
        complete = [node_id for node_id in members if node_id not in self._lacking] or members
        stored = sum(disk.stored for node_id in complete for disk in self._disks[node_id])
        return stored / sum(self.loads[node_id] for node_id in complete) if complete else 0.0


def supplies(
    state: Reader,
    cluster: classes.Cluster,
    lists: Sequence[tuple[int, ...]],
    records: Sequence[NodeRecord],
    stores: Stores,
) -> list[Supply]:
    """Return the supply of each storage class, in the order of their pools."""
    return [
        supply_for(state, pool.storage_class, lists[pool.part], records, stores)
        for pool in classes.pools(cluster, len(lists))
    ]


def supply_for(
    state: Reader,
    storage_class: StorageClass,
    lists: Sequence[tuple[int, ...]],
    records: Sequence[NodeRecord],
    stores: Stores,
) -> Supply:
    """Return the supply of one storage class, with the settings in the root group's state."""
    settings = read_settings(state)
    return Supply(
        storage_class,
        lists,
        records,
        stores,
        fill_share=settings.critical_share,
        level=get_counters(state).level,
        copies_min=settings.copies_min,
    )


def _count_devices(disks: Iterable[DiskStat]) -> int:
    return len({disk.hardware for disk in disks if not disk.draining})


def _count_physical(disks: Iterable[DiskStat]) -> int:
    return len({disk.shared or disk.hardware for disk in disks if not disk.draining})
