"""Updates the storage nodes and placement groups of a metadata backup from a later cluster map.

A backup does not know the nodes that joined, or the groups that split and moved, after it was
taken. Every running storage node keeps the current map on disk, and that survives the loss of the
metadata nodes.
"""

from __future__ import annotations

import msgspec

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Role
from cfs.core.errors import Refused
from cfs.core.kv import Writer
from cfs.core.root import records
from cfs.core.root.map import read_map
from cfs.core.root.records import (
    CertificateRecord,
    ClusterRecord,
    MoveRecord,
    NodeRecord,
    PlacementRecord,
)
from cfs.net.certificates import LEAF_VALID_S


def adopt_map(state: Writer, newer: ClusterMap, now_ms: int, *, since: int = 0) -> None:
    """Copy a newer map's placement into a restored root state. Raises Refused on a mismatch.

    `since` is the backup's epoch, if the state's own has been advanced already.
    """
    cluster = records.get(state, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    counters = records.get_counters(state)
    since = since or counters.epoch
    if newer.cluster_id != cluster.cluster_id:
        raise Refused(
            f"the map belongs to another cluster ({newer.name}): "
            "use the map of a storage node of the cluster that was backed up"
        )
    count = len(newer.placement) // (len(newer.classes) + 1)
    if newer.epoch < since or count < cluster.placement_count:
        raise Refused(
            f"the map (epoch {newer.epoch}) is older than the backup (epoch {since}): "
            "use the map of a storage node that ran until the metadata nodes were lost"
        )
    _check_consistent(state, newer, cluster.placement_count)
    before = read_map(state)
    assert before is not None
    _adopt_nodes(state, newer, now_ms)
    _adopt_revocations(state, newer, now_ms)
    _adopt_groups(state, newer)
    for removed in range(len(newer.placement), cluster.group_count):
        state.delete(records.number_key(records.PLACEMENT_PREFIX, removed))
    cluster = msgspec.structs.replace(
        cluster,
        placement_count=count,
        profile=newer.profile,
        classes=newer.classes,
        last_class=newer.last_class,
    )
    state.put(records.CLUSTER_KEY, records.encode(cluster))
    if _layout(before) != _layout(newer):  # the map does not show whether re-encoding had finished
        state.put(records.DEGRADED_KEY, records.encode(records.DegradedRecord(epoch=newer.epoch)))
    next_node = max(counters.next_node, *(node.node_id + 1 for node in newer.nodes))
    records.put_counters(
        state, msgspec.structs.replace(counters, epoch=newer.epoch, next_node=next_node)
    )


def _layout(cluster_map: ClusterMap) -> object:
    return cluster_map.profile, cluster_map.classes, cluster_map.placement


def _check_consistent(state: Writer, newer: ClusterMap, old_count: int) -> None:
    """Raise Refused for a map that cannot follow from the backup; its file has no checksum."""
    known = [r.node for r in records.get_all(state, NodeRecord, records.NODE_PREFIX)]
    storage = {node.node_id for node in newer.nodes if node.role == Role.STORAGE}
    members = {node for group in newer.placement for node in group}
    members |= {node for move in newer.moves for node in (move.source, move.target) if node}
    if (
        not storage
        or not members <= storage
        or any(node.role != Role.STORAGE and node.node_id in storage for node in known)
        or len(newer.placement) % (old_count * (len(newer.classes) + 1))
    ):
        raise Refused(
            "the map's nodes or placement groups are inconsistent: use another storage node's map "
            "with --map-from"
        )


def _adopt_nodes(state: Writer, newer: ClusterMap, now_ms: int) -> None:
    known = {
        record.node.node_id: record
        for record in records.get_all(state, NodeRecord, records.NODE_PREFIX)
        if record.node.role == Role.STORAGE
    }
    for node in newer.nodes:
        if node.role != Role.STORAGE:
            continue
        offline = node.state in (NodeState.DOWN, NodeState.OUT)
        record = known.pop(node.node_id, NodeRecord(node=node, resting=NodeState.IN))
        record = msgspec.structs.replace(
            record,
            node=node,
            resting=record.resting if offline else node.state,
            stray=record.stray or offline,
        )
        records.put_node(state, record)
        _record_certificate(state, node, now_ms)
    for removed in known:
        state.delete(records.number_key(records.NODE_PREFIX, removed))
    for certificate in records.get_all(state, CertificateRecord, records.CERTIFICATE_PREFIX):
        if certificate.node_id in known:
            records.put_certificate(state, msgspec.structs.replace(certificate, revoked=True))


def _adopt_revocations(state: Writer, newer: ClusterMap, now_ms: int) -> None:
    for serial in newer.revoked:
        key = records.long_key(records.CERTIFICATE_PREFIX, serial)
        # Of a member that joined after the backup, only the serial number is known.
        certificate = records.get(state, CertificateRecord, key) or CertificateRecord(
            serial=serial,
            role=Role.CLIENT.value,
            name=f"unknown-{serial:x}",
            node_id=0,
            expires_ms=now_ms + 1000 * LEAF_VALID_S,
        )
        records.put_certificate(state, msgspec.structs.replace(certificate, revoked=True))


def _record_certificate(state: Writer, node: Node, now_ms: int) -> None:
    """Record a certificate that is newer than the backup, so that it can be revoked."""
    if state.get(records.long_key(records.CERTIFICATE_PREFIX, node.serial)) is not None:
        return
    cluster = records.get(state, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    certificate = CertificateRecord(
        serial=node.serial,
        role=node.role.value,
        name=node.name,
        node_id=node.node_id,
        expires_ms=now_ms + 1000 * LEAF_VALID_S,
        authority=cluster.authority,
    )
    records.put_certificate(state, certificate)


def _adopt_groups(state: Writer, newer: ClusterMap) -> None:
    moves = {
        move.group: MoveRecord(
            position=move.position, source=move.source, target=move.target, switched=move.switched
        )
        for move in newer.moves
    }
    for group, members in enumerate(newer.placement):
        record = PlacementRecord(members=members, epoch=newer.epoch, move=moves.get(group))
        records.put_list(state, group, record)
