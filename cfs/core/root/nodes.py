"""Applies the cluster-control commands that change nodes and placement and issue session ids.

A plan (`Place`, `PlaceGroups`) names the placement epoch it was made from and is refused when
nodes, states or placement changed since.
"""

from __future__ import annotations

from typing import Any

import msgspec

from cfs.core import levels
from cfs.core.api.cluster import SET_BY_HAND, Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.errors import Malformed, NotFound, Refused, Retryable
from cfs.core.kv import Reader, Writer
from cfs.core.place import classes
from cfs.core.root import commands, incarnations, records
from cfs.core.root.records import (
    ClusterRecord,
    Counters,
    MoveRecord,
    NodeRecord,
    PlacementRecord,
    get,
    get_counters,
    number_key,
)

_OFFLINE = (NodeState.DOWN, NodeState.OUT)
PROFILE_DATA_MAX = 16
PROFILE_PARITY_MAX = 4


def set_states(kv: Writer, command: commands.SetStates) -> int:
    """Change node states, all or none."""
    changed: list[NodeRecord] = []
    for change in command.changes:
        current = get(kv, NodeRecord, number_key(records.NODE_PREFIX, change.node_id))
        if current is None:
            raise NotFound(f"there is no node {change.node_id}")
        if current.node.state != change.old:
            raise Retryable(f"node {current.node.name} is {current.node.state}, not {change.old}")
        try:
            new = NodeState(change.new)
        except ValueError as error:
            raise Malformed(f"{change.new!r} is not a valid node state") from error
        node = msgspec.structs.replace(current.node, state=new)
        resting = new if change.settled else current.resting
        stray = current.stray or (new == NodeState.OUT and node.role == Role.STORAGE)
        changed.append(msgspec.structs.replace(current, node=node, resting=resting, stray=stray))
    for record in changed:
        records.put_node(kv, record)
    if changed:
        records.bump(kv, placed=True)
    if any(r.node.role == Role.STORAGE and r.node.state in _OFFLINE for r in changed):
        note_degraded(kv)
    return len(changed)


def set_node(kv: Writer, command: commands.SetNode) -> int:
    """Change a node's address, failure domain or weight."""
    record = get(kv, NodeRecord, number_key(records.NODE_PREFIX, command.node_id))
    if record is None:
        raise NotFound(f"there is no node {command.node_id}")
    fields: dict[str, Any] = {
        name: value
        for name in ("host", "port", "domain", "weight")
        if (value := getattr(command, name)) is not None
    }
    if "weight" in fields and get_counters(kv).level >= levels.DISK_WEIGHTS:
        fields["weighed"] = SET_BY_HAND
    node = msgspec.structs.replace(record.node, **fields)
    if node != record.node:
        records.put_node(kv, msgspec.structs.replace(record, node=node))
        for process in _shard_processes(kv, node):
            moved = msgspec.structs.replace(process.node, host=node.host, domain=node.domain)
            records.put_node(kv, msgspec.structs.replace(process, node=moved))
        records.bump(kv, placed=True)
    return command.node_id


def set_weights(kv: Writer, command: commands.SetWeights) -> int:
    """Store weights that were derived from the nodes' disks, and return how many have changed."""
    pairs = [(_node(kv, weighing.node_id), weighing) for weighing in command.weighings]
    for record, weighing in pairs:
        if record.node.weighed != weighing.before:
            raise Retryable(f"the weight of {record.node.name} was set meanwhile")
    for record, weighing in pairs:
        node = msgspec.structs.replace(record.node, weight=weighing.weight, weighed=weighing.size)
        records.put_node(kv, msgspec.structs.replace(record, node=node))
    changed = sum(record.node.weight != weighing.weight for record, weighing in pairs)
    records.bump(kv, placed=bool(changed))
    return changed


def place(kv: Writer, command: commands.Place) -> int:
    """Set the storage nodes of placement groups."""
    counters = check_plan(kv, command.placement_epoch)
    cluster = get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    nodes = {r.node.node_id: r.node for r in records.get_all(kv, NodeRecord, records.NODE_PREFIX)}
    profiles = classes.profiles(cluster, cluster.group_count)
    for number, members in command.lists:
        before = get(kv, PlacementRecord, number_key(records.PLACEMENT_PREFIX, number))
        if before is None:
            raise NotFound(f"there is no placement group {number}")
        if counters.written and members[: len(before.members)] != before.members:
            raise Refused(f"placement group {number} may hold data: it can only grow")
        if before.move is not None:
            raise Retryable(f"a member of placement group {number} is being moved")
        if len(members) > profiles[number].total:
            raise Malformed(f"placement group {number} would have {len(members)} members")
        held = len(before.members) if counters.written else 0
        check_members(nodes, number, members, held, may_stack=counters.level >= levels.STACKS)
    for number, members in command.lists:
        _put_members(kv, counters, number, members)
    if command.lists:
        records.bump(kv, placed=True)
        if counters.written:  # lists were short: what was written to them is replicated
            note_degraded(kv)
    return len(command.lists)


def check_members(
    by_id: dict[int, Node], number: int, members: tuple[int, ...], held: int, *, may_stack: bool
) -> None:
    """Check that a placement group's new members are storage nodes in distinct failure domains.

    The first `held` members may have come to share a domain. With `may_stack`, a node may repeat.
    """
    nodes = [by_id.get(m) for m in members]
    if any(n is None or n.role != Role.STORAGE for n in nodes):
        raise NotFound(f"placement group {number} would hold an unknown storage node")
    domains = [n.domain for n in nodes if n is not None]
    new = (
        at for at in range(held, len(members)) if not (may_stack and members[at] in members[:at])
    )
    if any(domains[at] in domains[:at] for at in new):
        raise Malformed(f"placement group {number} would have two members in one domain")


def _put_members(kv: Writer, counters: Counters, number: int, members: tuple[int, ...]) -> None:
    before = get(kv, PlacementRecord, number_key(records.PLACEMENT_PREFIX, number))
    assert before is not None
    # Appending keeps the epoch, because data written under the shorter list is placed correctly.
    epoch = before.epoch if counters.written else counters.epoch + 1
    records.put_list(kv, number, msgspec.structs.replace(before, members=members, epoch=epoch))


def place_groups(kv: Writer, command: commands.PlaceGroups) -> int:
    """Set the replicas of Raft groups."""
    check_plan(kv, command.placement_epoch)
    nodes = {r.node.node_id: r.node for r in records.get_all(kv, NodeRecord, records.NODE_PREFIX)}
    for group in command.groups:
        if get(kv, ShardPlacement, number_key(records.GROUP_PREFIX, group.group)) is None:
            raise NotFound(f"there is no Raft group {group.group}")
        members = group.voters + group.learners
        if not group.voters or len(set(members)) != len(members):
            raise Malformed(f"Raft group {group.group} would have no voter, or one twice")
        if any((n := nodes.get(m)) is None or n.role != Role.META for m in members):
            raise NotFound(f"Raft group {group.group} would be held by an unknown meta node")
    for group in command.groups:
        records.put_group(kv, group)
    if command.groups:
        records.bump(kv, placed=True)
    return len(command.groups)


def check_plan(kv: Reader, placement_epoch: int) -> Counters:
    """Return the counters. Raises Retryable if the placement has changed since a plan."""
    counters = get_counters(kv)
    if counters.placement_epoch != placement_epoch:
        raise Retryable(
            f"nodes or placement changed at epoch {counters.placement_epoch}: plan again"
        )
    return counters


def issue_sessions(kv: Writer, command: commands.IssueSessions) -> int:
    """Allocate a range of unique client session ids."""
    if not 0 < command.count <= commands.SESSION_COUNT_MAX:
        raise Malformed(f"{command.count} sessions at once")
    counters = get_counters(kv)
    first = counters.next_session
    written = counters.written or not command.internal
    records.put_counters(
        kv,
        msgspec.structs.replace(counters, next_session=first + command.count, written=written),
    )
    return first


def set_disks(kv: Writer, command: commands.SetDisks) -> int:
    """Store a storage node's list of disks, which is not published in the cluster map."""
    record = _node(kv, command.node_id)
    verified = max(record.verified, command.verified)
    records.put_node(
        kv,
        msgspec.structs.replace(
            record,
            disks=command.disks,
            added_disks=command.added,
            mended_ms=command.mended_ms,
            verified=verified,
            sole_disks=tuple(disk for disk in record.sole_disks if disk not in command.copied),
        ),
    )
    return len(command.disks)


def note_sole_disk(kv: Writer, command: commands.NoteSoleDisk) -> int:
    """Record that a disk has the only copy of some data, and return the number of such disks."""
    record = _node(kv, command.node_id)
    disks = tuple(sorted({*record.sole_disks, command.disk_id}))
    records.put_node(kv, msgspec.structs.replace(record, sole_disks=disks))
    return len(disks)


def mark_unverified(kv: Writer, command: commands.MarkUnverified) -> int:
    """Record that storage nodes may lack fragments, and return how many were marked."""
    marked = 0
    for node_id in command.node_ids:
        record = get(kv, NodeRecord, number_key(records.NODE_PREFIX, node_id))
        if record is not None and record.node.role == Role.STORAGE:
            records.put_node(kv, _marked(record, command))
            marked += 1
    return marked


def _marked(record: NodeRecord, command: commands.MarkUnverified) -> NodeRecord:
    count, precaution, disks = record.suspected + 1, record.precaution, record.suspected_disks
    if not record.is_suspected:
        precaution, disks = count if command.is_precaution else precaution, command.disks
    elif not command.is_precaution:
        disks = disks + command.disks if disks and command.disks else 0
    return msgspec.structs.replace(
        record, suspected=count, precaution=precaution, suspected_disks=disks
    )


def mark_node_cleaned(kv: Writer, command: commands.MarkNodeCleaned) -> int:
    """Record that a node no longer holds misplaced fragments."""
    record = _node(kv, command.node_id)
    records.put_node(kv, msgspec.structs.replace(record, stray=False))
    return command.node_id


def remove_node(kv: Writer, command: commands.RemoveNode) -> int:
    """Remove a node with its shard processes, and revoke its certificates."""
    node = _node(kv, command.node_id).node
    if node.state == NodeState.IN:
        raise Refused(f"{node.name} is in service: drain it first (cfs node drain)")
    lists = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    held = sum(
        node.node_id in r.members or (r.move is not None and node.node_id in _parties(r.move))
        for r in lists
    )
    if held:
        raise Refused(f"{node.name} is still a member of {held} placement groups: drain it first")
    groups = records.get_all(kv, ShardPlacement, records.GROUP_PREFIX)
    removed = [node.node_id, *(process.node.node_id for process in _shard_processes(kv, node))]
    if any(member in removed for g in groups for member in g.voters + g.learners):
        raise Refused(f"{node.name} still holds metadata: drain it first")
    for node_id in removed:
        kv.delete(number_key(records.NODE_PREFIX, node_id))
        incarnations.forget(kv, node_id)
    for certificate in records.get_all(kv, records.CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.node_id == node.node_id:
            records.put_certificate(kv, msgspec.structs.replace(certificate, revoked=True))
    records.bump(kv, placed=True)
    return node.node_id


def check_profile(profile: Profile) -> None:
    """Raise Malformed for an erasure profile that is out of range."""
    if not (1 <= profile.data <= PROFILE_DATA_MAX and 1 <= profile.parity <= PROFILE_PARITY_MAX):
        raise Malformed(
            f"{profile.data}+{profile.parity} is not a usable erasure profile: use 1 to "
            f"{PROFILE_DATA_MAX} data and 1 to {PROFILE_PARITY_MAX} parity fragments"
        )


def fence_groups(kv: Writer, groups: range) -> None:
    """Make placement groups refuse writers whose map is older than the next one."""
    epoch = get_counters(kv).epoch + 1
    lists = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    for number in groups:
        records.put_list(kv, number, msgspec.structs.replace(lists[number], epoch=epoch))


def set_profile(kv: Writer, command: commands.SetProfile) -> int:
    """Change the erasure profile of the default storage class for new writes."""
    profile = command.profile
    check_profile(profile)
    cluster = get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    nodes = [r.node for r in records.get_all(kv, NodeRecord, records.NODE_PREFIX)]
    domains = {n.domain for n in nodes if n.role == Role.STORAGE and n.state == NodeState.IN}
    if len(domains) < profile.total and not command.stacked:
        raise Refused(
            f"the profile {profile.data}+{profile.parity} needs {profile.total} failure "
            f"domains and {len(domains)} are in service: add storage nodes first, or disks on "
            "separate devices"
        )
    if profile != cluster.profile:
        changed = msgspec.structs.replace(cluster, profile=profile)
        kv.put(records.CLUSTER_KEY, records.encode(changed))
        fence_groups(kv, range(cluster.placement_count))
        records.bump(kv, placed=True)
        note_new_profile(kv, 0, cluster.profile, profile, stacked=command.stacked)
    return profile.total


def mark_fully_encoded(kv: Writer, command: commands.MarkFullyEncoded) -> int:
    """Record that all segments match the erasure profile again.

    The degraded marker stays if it was set again after the command's epoch.
    """
    if command.epoch == degraded_since(kv):
        kv.delete(records.DEGRADED_KEY)
    return command.epoch


def mark_degraded(kv: Writer, _command: commands.MarkDegraded) -> int:
    """Apply `MarkDegraded`. The new epoch keeps a running job from clearing the marker."""
    records.bump(kv)
    note_degraded(kv)
    return 0


def degraded_since(kv: Reader) -> int:
    """Return the epoch since which segments may deviate from the erasure profile, or 0."""
    record = get(kv, records.DegradedRecord, records.DEGRADED_KEY)
    return 0 if record is None else record.epoch


def earlier_parities(kv: Reader) -> dict[int, int]:
    """Return the lowest parity that data may still have, by storage class, if it was raised."""
    record = get(kv, records.DegradedRecord, records.DEGRADED_KEY)
    return {} if record is None else dict(record.parities)


def earlier_widths(kv: Reader) -> dict[int, tuple[int, int]]:
    """Return `DegradedRecord.widths` by storage class."""
    record = get(kv, records.DegradedRecord, records.DEGRADED_KEY)
    return {number: (width, epoch) for number, width, epoch in (record.widths if record else ())}


def note_degraded(kv: Writer) -> None:
    """Record that segments may deviate from their erasure profile from now on."""
    _put_degraded(kv, earlier_parities(kv), earlier_widths(kv))


def note_new_profile(
    kv: Writer, storage_class: int, old: Profile, new: Profile, *, stacked: bool
) -> None:
    """Record that the segments of a storage class have an earlier profile from now on."""
    parities, widths, counters = earlier_parities(kv), earlier_widths(kv), get_counters(kv)
    widths.pop(storage_class, None)
    if old.parity < new.parity and counters.written and counters.level >= levels.INVENTORIES:
        if stacked and storage_class not in parities:
            widths[storage_class] = _longest_list(kv, storage_class), counters.epoch
        parities[storage_class] = min(old.parity, parities.get(storage_class, old.parity))
    _put_degraded(kv, parities, widths)


def _longest_list(kv: Reader, storage_class: int) -> int:
    cluster = get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    lists = records.get_all(kv, PlacementRecord, records.PLACEMENT_PREFIX)
    pools = classes.pools(cluster, len(lists))
    (part,) = (pool.part for pool in pools if pool.storage_class.number == storage_class)
    return max(len(record.members) for record in lists[part])


def _put_degraded(kv: Writer, parities: dict[int, int], widths: dict[int, tuple[int, int]]) -> None:
    record = records.DegradedRecord(
        epoch=get_counters(kv).epoch,
        parities=tuple(sorted(parities.items())),
        widths=tuple((number, *widths[number]) for number in sorted(widths)),
    )
    kv.put(records.DEGRADED_KEY, records.encode(record))


def _node(kv: Reader, node_id: int) -> NodeRecord:
    record = get(kv, NodeRecord, number_key(records.NODE_PREFIX, node_id))
    if record is None:
        raise NotFound(f"there is no node {node_id}")
    return record


def _shard_processes(kv: Reader, node: Node) -> list[NodeRecord]:
    stored = records.get_all(kv, NodeRecord, records.NODE_PREFIX)
    return [record for record in stored if record.node.parent == node.node_id]


def _parties(move: MoveRecord) -> tuple[int, int]:
    return move.source, move.target
