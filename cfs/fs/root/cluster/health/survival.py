"""Computes how many more node failures the stored data and metadata can survive.

The result is a lower bound that needs no listing, so it is known as soon as a node is missing. A
member of a placement group counts only if it is known to hold all its fragments: not while it is
down, unreachable, lacks a disk or is unverified, however little it held. It counts again when a
repair has compared its fragments with those of the others. Faults of single segments, and data with
an earlier profile, lower the result further (`shortfalls`). So `cfs explain`, which lists the
actual fragments, finds no file with less redundancy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from types import MappingProxyType

import msgspec

from cfs.core.api.cluster import FRAGMENTS_MAX, ClusterMap, NodeState, Role
from cfs.core.api.root import NodeStatus
from cfs.core.api.store import StoreStat
from cfs.core.place import classes, stacking
from cfs.core.place.replicas import REPLICAS
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.conditions import join_names
from cfs.fs.root.cluster.health.detector import disks_lacking, lacks_fragments
from cfs.fs.root.cluster.health.shortfalls import NONE, Shortfalls
from cfs.fs.root.cluster.health.supply import Stores
from cfs.fs.root.runtime.problems import Effect, Problem

WHOLE_NODE = FRAGMENTS_MAX
"""The number of lost fragments that stands for all that a node has."""
WRITABLE_GROUPS = 4
"""The placement groups among which a writer is sure to find one, because it tries ids at random."""
_OFFLINE = (NodeState.DOWN, NodeState.OUT)
_SERVING = (NodeState.IN, NodeState.DRAINING)
_VOTING = ("leader", "follower", "candidate")


class Absence(msgspec.Struct, frozen=True, kw_only=True):
    """A storage node whose data may be unavailable, with advice for the operator."""

    name: str
    advice: str
    """The remedy shown to operators, with `{}` for the names of the nodes it applies to."""
    gone: bool = False
    """True if all of a storage node's data is unavailable; False if only some may be missing."""
    fragments: int = WHOLE_NODE
    """The most fragments of one segment that the node may lack: one for each affected disk."""
    may_return: bool = False
    """Whether the node or one of its disks is missing, and has not been given up or replaced."""


def stores_of(nodes: Iterable[NodeStatus]) -> Stores:
    """Return the storage statistics in the nodes' last heartbeats."""
    return {n.node_id: n.heartbeat.store for n in nodes if n.heartbeat is not None}


def unheard(cluster_map: ClusterMap, stores: Stores) -> set[int]:
    """Return the storage nodes in service whose state a new root leader does not know yet."""
    return {
        n.node_id
        for n in cluster_map.nodes
        if n.role == Role.STORAGE and n.state in _SERVING and n.node_id not in stores
    }


def absences(
    records: Iterable[NodeRecord],
    stores: Stores,
    unreached: Iterable[int],
    blocked: Collection[int] = (),
    missing_devices: Mapping[int, int] = MappingProxyType({}),
) -> dict[int, Absence]:
    """Return the storage nodes that may lack fragments or cannot serve them.

    `blocked` are the nodes whose data cannot be rebuilt. `missing_devices` counts those that nodes
    lack for their stacks.
    """
    unreachable = frozenset(unreached)
    absent: dict[int, Absence] = {}
    for record in records:
        node, stats = record.node, stores.get(record.node.node_id)
        if node.role != Role.STORAGE:
            continue
        if node.state == NodeState.DOWN or (node.state in _OFFLINE and node.node_id in blocked):
            advice, gone = "start {}", True
        elif node.state == NodeState.OUT:
            advice, gone = (
                "the data of {} is being rebuilt elsewhere: see cfs admin jobs, or start it",
                True,
            )
        elif stats is not None and disks_lacking(record, stats):
            advice, gone = "bring back the disks of {}", not stats.usable_disks
        elif stats is not None and lacks_fragments(record, stats):
            advice, gone = "the fragments of {} are being checked: see cfs admin jobs", False
        elif node.node_id in unreachable:
            advice, gone = "make {} reachable from the other nodes", False
        elif node.node_id in missing_devices:
            advice, gone = "give the disks of {} devices of their own", False
        else:
            continue
        count = WHOLE_NODE
        if stats is not None and not gone and node.node_id not in unreachable:
            count = max(_affected_disks(record, stats), missing_devices.get(node.node_id, 0))
        lacks_disks = stats is not None and len(stats.usable_disks) < record.disk_count
        absent[node.node_id] = Absence(
            name=node.name,
            advice=advice,
            gone=gone,
            fragments=count,
            may_return=node.state == NodeState.DOWN or lacks_disks,
        )
    return absent


def _affected_disks(record: NodeRecord, stats: StoreStat) -> int:
    """Count the disks that may have lost fragments. A replaced disk's loss is noted on another.

    Missing disks that shared a device count as one.
    """
    missing = set(record.disks).difference(stats.usable_disks)
    repeated = sum(max(0, len(missing.intersection(group)) - 1) for group in stats.disk_groups)
    lacking = len(missing) - repeated
    sole = set(record.sole_disks)
    noted = sum(disk.lost_ms > record.mended_ms or disk.disk_id in sole for disk in stats.disks)
    reverted = record.suspected_disks if record.is_suspected else 0
    is_loss_unplaced = not noted and (sole or stats.lost_ms not in (0, record.mended_ms))
    if (record.is_suspected and not reverted) or is_loss_unplaced:
        return WHOLE_NODE
    is_partner_outdated = not sole.issubset(stats.usable_disks)
    return max(lacking, noted, lacking + noted - 1) + is_partner_outdated + reverted


def awaits(absent: Mapping[int, Absence]) -> bool:
    """Return whether any missing node or disk may return."""
    return any(absence.may_return for absence in absent.values())


def lost_positions(absent: Mapping[int, Absence]) -> dict[int, int]:
    """Return the most fragments of a segment that each absent node may lack."""
    return {node_id: absence.fragments for node_id, absence in absent.items()}


def unconfirmed(records: Iterable[NodeRecord]) -> dict[int, int]:
    """Return, like `lost_positions`, the nodes that were not compared since they were marked.

    Any of their disks may be outdated, but only evidence (`absences`) is a reason to report a loss.
    """
    return {r.node.node_id: WHOLE_NODE for r in records if r.verified < r.suspected}


class Margins:
    """How many more fragments, and how many more nodes, each placement group can lose.

    Both are negative if it has lost too many, and equal unless a node holds a stack. Erasure-coded
    and replicated segments both survive as many losses as the profile has parity. Segments that
    are lost already do not count, and a faulty fragment that may be on a lost disk counts once.
    `lost` is as from `lost_positions`.
    """

    def __init__(
        self, cluster_map: ClusterMap, lost: Mapping[int, int], known: Shortfalls = NONE
    ) -> None:
        self.fragments: dict[int, int] = {}
        self.nodes: dict[int, int] = {}
        self._lost = lost
        # The target is complete only when the move has ended.
        unfinished = {
            move.group
            for move in cluster_map.moves
            if move.switched and move.source in lost and lost.get(move.target) != WHOLE_NODE
        }
        intact = [Counter[int]()]
        faults: dict[int, list[Counter[int]]] = {}
        for segment, found in known.faults.items():
            group = classes.group_of_segment(cluster_map, segment)
            unplaced = Counter(node for node, at in found if (segment, node, at) in known.unplaced)
            counted = Counter({node: min(n, lost.get(node, 0)) for node, n in unplaced.items()})
            faults.setdefault(group, []).append(Counter(node for node, _ in found) - counted)
        for each, groups in classes.pools(cluster_map, len(cluster_map.placement)):
            parity = each.profile.parity
            earlier = min(parity, known.parities.get(each.number, parity))
            width, since = known.widths.get(each.number, (0, 0))
            for group in (group for group in groups if cluster_map.placement[group]):
                members = cluster_map.placement[group]
                forms = [(members, earlier)]
                if width and cluster_map.list_epochs[group] <= since:
                    forms = [(members[:width], earlier), (members, parity)]
                results = [
                    self._of(*form, damaged, int(group in unfinished))
                    for form in forms
                    for damaged in faults.get(group, intact)
                ]
                self.fragments[group], self.nodes[group] = map(min, zip(*results, strict=True))

    def _of(
        self, members: Sequence[int], parity: int, damaged: Mapping[int, int], incomplete: int
    ) -> tuple[int, int]:
        spare = min(parity, len(members) - 1) - incomplete
        if not damaged and len(distinct := set(members)) == len(members):
            return (spare - len(self._lost.keys() & distinct),) * 2
        left = {
            node: max(0, count - self._lost.get(node, 0) - damaged.get(node, 0))
            for node, count in Counter(members).items()
        }
        spare -= len(members) - sum(left.values())
        return spare, stacking.nodes_survived(left, spare)


def confirmed(margins: Mapping[int, int], if_reverted: Mapping[int, int]) -> dict[int, int]:
    """Lower some `Margins` to those without the `unconfirmed` nodes, but not below zero."""
    return {group: min(spare, max(0, if_reverted[group])) for group, spare in margins.items()}


def data_survives(
    cluster_map: ClusterMap, absent: Iterable[int], known: Shortfalls = NONE
) -> int | None:
    """Return how many more storage nodes can fail, in the worst case, with all data readable.

    Returns None if there are no placement groups.
    """
    lost = dict.fromkeys(absent, WHOLE_NODE)
    return min(Margins(cluster_map, lost, known).nodes.values(), default=None)


def with_losses(
    cluster_map: ClusterMap, spares: Mapping[int, int], known: Shortfalls
) -> dict[int, int]:
    """Return some of the `Margins`, but negative for the groups with lost data."""
    lost = {classes.group_of_segment(cluster_map, segment) for segment in known.lost}
    return {
        group: min(spare, -1) if group in lost or known.has_unlisted else spare
        for group, spare in spares.items()
    }


def tolerates(cluster_map: ClusterMap, failed: Collection[int]) -> bool:
    """Return whether a healthy cluster stays readable and writable if these nodes fail."""
    has_quorum = all(
        2 * sum(voter not in failed for voter in group.voters) > len(group.voters)
        for group in cluster_map.groups
    )
    writable = takes_writes(cluster_map, dict.fromkeys(failed, WHOLE_NODE))
    readable = (data_survives(cluster_map, failed) or 0) >= 0
    return has_quorum and readable and writable


def takes_writes(cluster_map: ClusterMap, lost: Mapping[int, int]) -> bool:
    """Return whether every storage class can store new data. `lost` is as from `lost_positions`.

    Writers avoid the placement groups with too few members left for `m + 1` copies.
    """
    for each, groups in classes.pools(cluster_map, len(cluster_map.placement)):
        writable = sum(
            stacking.positions_left(cluster_map.placement[group][: each.profile.total], lost)
            > each.profile.parity
            for group in groups
        )
        if writable < min(WRITABLE_GROUPS, len(groups) / WRITABLE_GROUPS):
            return False
    return True


def endangered(
    cluster_map: ClusterMap,
    absent: Mapping[int, Absence],
    known: Shortfalls,
    spares: Mapping[int, int],
) -> tuple[Problem, ...]:
    """Report how many placement groups have reduced redundancy, and the remedy."""
    if not (absent or known.damaged or known.parities):
        return ()
    if spares == Margins(cluster_map, {}).fragments:
        return ()
    held = {node_id for members in cluster_map.placement for node_id in members}
    held |= {move.source for move in cluster_map.moves}
    remedies = _remedies(absence for node, absence in sorted(absent.items()) if node in held)
    if known.damaged:
        remedies.append("repair the damaged fragments with cfs admin scrub --deep")
    if known.parities:
        remedies.append("data with an earlier profile is being re-encoded: see cfs admin jobs")
    margins, advice = list(spares.values()), "; ".join(remedies)
    problems = []
    if lost := sum(spare < 0 for spare in margins):
        message = (
            f"{_groups(lost, margins)} have lost too many members, and some data may be "
            f"unreadable: {advice}"
        )
        effect = Effect(Role.STORAGE, "some data may be unreadable")
        problems.append(Problem(kinds.DATA_UNREADABLE, message, effect))
    if at_risk := margins.count(0):
        message = f"{_groups(at_risk, margins)} cannot survive another failure: {advice}"
        effect = Effect(Role.STORAGE, "" if lost else "some data cannot survive another failure")
        problems.append(Problem(kinds.DATA_BARE, message, effect))
    if not problems:
        fewest = min(margins)
        message = (
            f"{_groups(margins.count(fewest), margins)} can lose only {fewest} more of their "
            f"members: {advice}"
        )
        text = f"some data survives only {fewest} more failure{'s' * (fewest > 1)}"
        problems.append(Problem(kinds.DATA_THINNER, message, Effect(Role.STORAGE, text)))
    return tuple(problems)


def voters_left(cluster_map: ClusterMap, nodes: Sequence[NodeStatus]) -> dict[int, int]:
    """Return how many more metadata nodes each Raft group can lose and keep a quorum.

    A node that has not yet reported to this leader counts as present. A replica counts as lost
    while it is being built, or while it recovers a lost log tail, since its vote then does not
    count toward a majority. A group that is growing needs only a majority of its present voters.
    """
    serving = {n.node_id: n.heartbeat for n in nodes if n.state not in _OFFLINE}
    voting = {
        node_id: None if beat is None else {g.group for g in beat.groups if g.role in _VOTING}
        for node_id, beat in serving.items()
    }
    loads = [load for beat in serving.values() if beat for load in beat.groups if load.voters]
    committed = {load.group: set(load.voters) for load in sorted(loads, key=lambda x: x.term)}
    left: dict[int, int] = {}
    for group in cluster_map.groups:
        voters = set(group.voters)
        if committed.get(group.group, voters) < voters:
            voters = committed[group.group]
        present = [voting[v] for v in voters if v in voting]
        votes = sum(groups is None or group.group in groups for groups in present)
        left[group.group] = max(0, votes - (len(voters) // 2 + 1))
    return left


def quorum_at_risk(cluster_map: ClusterMap, nodes: Sequence[NodeStatus]) -> tuple[Problem, ...]:
    """Report how many Raft groups cannot lose another metadata node, and the remedy."""
    left = voters_left(cluster_map, nodes)
    at_risk = [g for g in cluster_map.groups if len(g.voters) >= REPLICAS and not left[g.group]]
    if not at_risk:
        return ()
    offline = {n.node_id: n.name for n in nodes if n.state in _OFFLINE}
    offline |= {n.node_id: n.member_name for n in cluster_map.nodes if n.parent in offline}
    names = sorted({offline[v] for group in at_risk for v in group.voters if v in offline})
    advice = f"start {join_names(names)}" if names else "their replicas are catching up"
    count = f"{len(at_risk)} of {len(cluster_map.groups)} metadata groups"
    message = f"{count} cannot survive another metadata node failure: {advice}"
    effect = Effect(Role.META, "the metadata cannot survive another failure")
    return (Problem(kinds.METADATA_BARE, message, effect),)


def _remedies(missing: Iterable[Absence]) -> list[str]:
    names: dict[str, list[str]] = {}
    for absence in missing:
        names.setdefault(absence.advice, []).append(absence.name)
    return [advice.replace("{}", join_names(nodes)) for advice, nodes in names.items()]


def _groups(count: int, margins: Sequence[int]) -> str:
    return f"{count} of {len(margins)} placement groups"
