"""Applies the commands that create, change and delete storage classes, and label disks.

Invariants: a class's number, name and disk class never change; a number is used once; a class
descends to a class that exists and is open, and never in a circle.
"""

from __future__ import annotations

from msgspec.structs import replace

from cfs.core.api.cluster import NodeState, StorageClass
from cfs.core.errors import Malformed, NotFound, Refused, Retryable
from cfs.core.ids import CLASS_NUMBER_MAX
from cfs.core.kv import Reader, Writer
from cfs.core.place import classes
from cfs.core.root import commands, jobs, nodes, records, splits
from cfs.core.root.records import ClusterRecord, NodeRecord, PlacementRecord


def add(kv: Writer, command: commands.AddClass) -> int:
    """Create a storage class, and return its number."""
    counters = nodes.check_plan(kv, command.placement_epoch)
    cluster = _cluster(kv)
    new = replace(command.storage_class, number=cluster.last_class + 1)
    check_new(kv, new, stacked=command.stacked)
    if len(command.lists) != cluster.placement_count or any(
        len(members) != new.profile.total for members in command.lists
    ):
        raise Malformed(f"the placement groups of the storage class {new.name} are incomplete")
    known = {r.node.node_id: r.node for r in records.get_all(kv, NodeRecord, records.NODE_PREFIX)}
    for number, members in enumerate(command.lists, cluster.group_count):
        nodes.check_members(known, number, members, 0, may_stack=command.stacked)
    for number, members in enumerate(command.lists, cluster.group_count):
        records.put_list(kv, number, PlacementRecord(members=members, epoch=counters.epoch + 1))
    _store(kv, replace(cluster, classes=(*cluster.classes, new), last_class=new.number))
    return new.number


def check_new(kv: Reader, new: StorageClass, *, stacked: bool) -> None:
    """Raise Refused or Malformed unless a storage class can be created."""
    cluster = _cluster(kv)
    classes.check_name(new.name, "storage class")
    if new.disks:
        classes.check_name(new.disks, "disk class")
    if new.name in (classes.shown(c.name) for c in classes.all_classes(cluster)):
        raise Refused(f"the storage class {new.name} exists already: change it with cfs class set")
    if cluster.last_class >= CLASS_NUMBER_MAX:
        raise Refused(f"the cluster has used all {CLASS_NUMBER_MAX} numbers for storage classes")
    if cluster.group_count + cluster.placement_count > splits.GROUPS_MAX:
        raise Refused(
            f"another storage class needs {cluster.placement_count} more placement groups, and the "
            f"limit for all classes is {splits.GROUPS_MAX}: remove a class first"
        )
    _check_profile(kv, new, stacked=stacked)
    _check_descent((*cluster.classes, new))


def change(kv: Writer, command: commands.SetClass) -> int:
    """Change a storage class, and return its number."""
    cluster, new = _cluster(kv), command.storage_class
    pool = _pool(cluster, new.name)
    old = pool.storage_class
    if (old.number, old.disks) != (new.number, new.disks):
        raise Retryable(f"the storage class {new.name} was replaced meanwhile")
    if new == old:
        return new.number
    changed = tuple(new if c is old else c for c in cluster.classes)
    _check_descent(changed)
    if new.profile != old.profile:
        _check_profile(kv, new, stacked=command.stacked)
    if (new.profile, new.closed) != (old.profile, old.closed):
        nodes.fence_groups(kv, pool.groups)
    _store(kv, replace(cluster, classes=changed))
    if new.profile != old.profile:
        nodes.note_new_profile(kv, new.number, old.profile, new.profile, stacked=command.stacked)
    return new.number


def drop(kv: Writer, command: commands.DropClass) -> int:
    """Delete a storage class, and return its number. The groups after its own are renumbered."""
    cluster = _cluster(kv)
    pool = _pool(cluster, command.name)
    if not pool.storage_class.closed:
        raise Refused(f"the storage class {command.name} still takes new data")
    for job in jobs.read_jobs(kv):
        if job.kind in splits.GROUP_JOBS and not jobs.is_over(job):
            raise Retryable(f"waiting for job {job.number} ({job.kind}) to end")
    if reason := splits.obstacle(kv):
        raise Retryable(f"waiting because {reason}")
    lists = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    for number, record in enumerate(lists[pool.groups.stop :], pool.groups.start):
        records.put_list(kv, number, record)
    for number in range(len(lists) - len(pool.groups), len(lists)):
        kv.delete(records.number_key(records.PLACEMENT_PREFIX, number))
    left = tuple(c for c in cluster.classes if c.name != command.name)
    _store(kv, replace(cluster, classes=left))
    return pool.storage_class.number


def label(kv: Writer, command: commands.LabelDisks) -> int:
    """Store the classes of a storage node's disks, and return their number."""
    key = records.number_key(records.NODE_PREFIX, command.node_id)
    record = records.get(kv, NodeRecord, key)
    if record is None:
        raise NotFound(f"there is no node {command.node_id}")
    if record.node.labels != command.before:
        raise Retryable(f"the disk classes of {record.node.name} have changed meanwhile")
    records.put_node(kv, replace(record, node=replace(record.node, labels=command.labels)))
    records.bump(kv, placed=True)
    return len(command.labels)


def _check_profile(kv: Reader, storage_class: StorageClass, *, stacked: bool) -> None:
    profile = storage_class.profile
    nodes.check_profile(profile)
    known = (r.node for r in records.get_all(kv, NodeRecord, records.NODE_PREFIX))
    count = len(classes.domains_for(known, storage_class, NodeState.IN))
    if count < profile.total and not stacked:
        disks = f" with {storage_class.disks} disks" if storage_class.disks else ""
        raise Refused(
            f"the profile {profile.data}+{profile.parity} needs {profile.total} failure "
            f"domains{disks}, and {count} are in service: add disks, correct their classes (cfs "
            "node disks), or choose a narrower profile"
        )


def _check_descent(all_classes: tuple[StorageClass, ...]) -> None:
    by_name = {c.name: c for c in all_classes}
    for first in all_classes:
        current, passed = first, {first.name}
        while current.descend_after_s and (name := current.descend_to):
            if name not in by_name:
                raise Refused(f"there is no storage class {name} to descend to: create it first")
            if by_name[name].closed:
                raise Refused(
                    f"the storage class {current.name} cannot descend to {name} if that is "
                    f"removed: run cfs class set {current.name} --after never"
                )
            if name in passed:
                raise Refused(
                    f"the data of the storage class {first.name} would descend in a circle: "
                    "choose another class for --descend-to"
                )
            passed.add(name)
            current = by_name[name]


def _pool(cluster: ClusterRecord, name: str) -> classes.Pool:
    for pool in classes.pools(cluster, cluster.group_count)[1:]:
        if pool.storage_class.name == name:
            return pool
    raise NotFound(f"there is no storage class {name!r}; see cfs class list")


def _cluster(kv: Reader) -> ClusterRecord:
    cluster = records.get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    return cluster


def _store(kv: Writer, cluster: ClusterRecord) -> None:
    kv.put(records.CLUSTER_KEY, records.encode(cluster))
    records.bump(kv, placed=True)
