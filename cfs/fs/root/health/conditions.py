"""What can be wrong with a cluster, each in one sentence that an operator can act on.

Every sentence names the object, the fact, and what to do. Pure: from the map, the heartbeats and
the root group's records. What lowers redundancy, reachability or safety is a *trouble* and makes
the cluster `degraded`; the rest are *notes*. Which is which, `status` decides.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from cfs.core.api.cluster import ClusterMap, NodeState, Role
from cfs.core.api.root import Heartbeat, NodeStatus, WorkerStatus
from cfs.core.api.store import StoreStat
from cfs.core.kv import Reader
from cfs.core.place.replicas import REPLICAS, size_of
from cfs.core.root import findings, records, sites, snapshots
from cfs.core.root.findings import FindingState
from cfs.core.root.records import (
    CertificateRecord,
    JobRecord,
    JobState,
    NodeRecord,
    SettingsRecord,
)
from cfs.fs.root.health import kinds
from cfs.fs.root.health.detector import used_of
from cfs.fs.root.health.kinds import Problem
from cfs.fs.root.health.lag import Lag
from cfs.fs.root.jobs.keeper import lacks_fragments

NAMES_MAX = 5
REPAIR = "repair"
RELINK = "relink"
HEARD_MS = 3000
REPORTS = 2
"""A node that so many others cannot reach is not counted on."""
DAY_MS = 86_400_000
CERTIFICATE_MS = 5 * DAY_MS
"""Certificates are renewed at half of their life: one with so little left is not being renewed."""
_AWAY = (NodeState.DOWN, NodeState.OUT)
_EXPECTED = (NodeState.IN, NodeState.DRAINING)
MIXED = "most nodes run"
"""How that line begins; `cfs status` adds it where the leader is too old to."""


def listed(names: Iterable[str]) -> str:
    """Write names one after another: the first few, and how many more there are."""
    every = list(names)
    more = len(every) - NAMES_MAX
    return ", ".join(every[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def problems(
    known: ClusterMap, nodes: Sequence[NodeStatus], silent_shards: Iterable[int],
    outgrown: Mapping[tuple[str, str], str],
) -> tuple[Problem, ...]:  # fmt: skip
    """Name what the map and the nodes' states show, most severe first.

    `outgrown`: by role and name, the software of nodes that call and are too old to be let in.
    """
    found = [
        Problem(kinds.SHARD_SILENT, f"shard {s} has no leader: bring its metadata nodes back")
        for s in silent_shards
    ]
    state_of = {n.node_id: n.state for n in known.nodes}
    for group in known.groups:
        total, down = len(group.voters), sum(state_of.get(v) in _AWAY for v in group.voters)
        if total and 2 * down >= total:
            said = (
                f"{group_name(group.group)} has no quorum: {down} of {total} replicas are down, "
                "start their metadata nodes"
            )
            found.append(Problem(kinds.QUORUM_LOST, said))
    found += _away(known, nodes, outgrown)
    unheard = [n.name for n in nodes if n.seen_ms_ago is None and n.state in _EXPECTED]
    if unheard:
        said = (
            f"{len(unheard)} nodes were not heard of since this leader took over "
            f"({listed(unheard)}): wait a moment"
        )
        found.append(Problem(kinds.NODE_UNHEARD, said))
    found += [
        Problem(
            kinds.NODE_NOT_STARTED,
            f"{n.role} node {n.name} has joined and was not heard of yet: start it at {n.address}",
        )
        for n in nodes
        if n.state == NodeState.JOINING
    ]
    found += _replica_problems(known, nodes)
    found += _storage_problems(known, nodes)
    return tuple(found)


def _away(
    known: ClusterMap, nodes: Iterable[NodeStatus], outgrown: Mapping[tuple[str, str], str]
) -> list[Problem]:
    """Name the nodes that are down, or out and still needed: one by one while they are few."""
    held = {node_id for members in known.placement for node_id in members}
    held |= {node_id for group in known.groups for node_id in group.voters}
    alike: dict[tuple[str, str, bool], list[NodeStatus]] = {}
    found: list[Problem] = []
    for node in nodes:
        needed = node.node_id in held
        if node.state != NodeState.DOWN and not (node.state == NodeState.OUT and needed):
            continue
        if software := outgrown.get((node.role, node.name)):
            kind = kinds.NODE_DOWN if node.state == NodeState.DOWN else kinds.NODE_OUT
            said = _refused(software, known.level)
            found.append(Problem(kind, f"{node.role} node {node.name} ({node.address}) {said}"))
        else:
            alike.setdefault((node.role, node.state, needed), []).append(node)
    for (role, state, needed), which in alike.items():
        kind = kinds.NODE_DOWN if state == NodeState.DOWN else kinds.NODE_OUT
        cure = "replace {}" if needed else "remove {} (cfs admin node remove)"
        if len(which) > NAMES_MAX:
            named = listed(n.name for n in which)
            said = f"{len(which)} {role} nodes are {state} ({named}): start them or "
            found.append(Problem(kind, said + cure.format("them")))
        else:
            advice = f"is {state}: start it or {cure.format('it')}"
            found += [Problem(kind, f"{role} node {n.name} ({n.address}) {advice}") for n in which]
    return found


def _refused(software: str, level: int) -> str:
    return (
        f"is refused, as cfs {software} is too old for level {level}: install there what the other "
        "nodes run"
    )


def reports(nodes: Iterable[NodeStatus]) -> dict[int, dict[int, str]]:
    """Gather the nodes that are heard and that others cannot reach: who tried, and the errors."""
    heard = {
        n.node_id: n.heartbeat
        for n in nodes
        if n.heartbeat is not None and n.seen_ms_ago is not None and n.seen_ms_ago < HEARD_MS
    }
    found: dict[int, dict[int, str]] = {}
    for node_id, heartbeat in heard.items():
        for other, error in heartbeat.unreached.items():
            if other in heard:
                found.setdefault(other, {})[node_id] = error
    return found


def shut(found: Mapping[int, Mapping[int, str]]) -> set[int]:
    """Give the nodes that are not to be counted on, by `reports`."""
    return {node_id for node_id, by in found.items() if len(by) >= REPORTS}


def unreachable(
    nodes: Iterable[NodeStatus], found: Mapping[int, Mapping[int, str]]
) -> tuple[Problem, ...]:
    """Name, by `reports`, the nodes that others cannot reach; one sentence for the same callers."""
    known = {n.node_id: n for n in nodes}
    alike: dict[tuple[int, ...], list[int]] = {}
    for node_id, by in sorted(found.items()):
        alike.setdefault(tuple(sorted(by)), []).append(node_id)
    return tuple(
        Problem(
            kinds.NODE_UNREACHABLE,
            f"{listed(known[c].name for c in callers)} cannot reach "
            f"{listed(f'{known[n].name} at {known[n].address}' for n in others)}, though it runs: "
            "see that it listens on an address that others can use (ss -ltn and /etc/hosts there), "
            f"and the firewall ({found[others[0]][callers[0]]})",
        )
        for callers, others in alike.items()
    )


def lagging(name: str, heartbeat: Heartbeat, lag: Lag) -> tuple[Problem, ...]:
    """Say which replicas of a metadata node are behind, do not vote, or do not commit."""
    doubtful = sum(g.role == "doubtful" for g in heartbeat.groups)
    found = [
        Problem(
            kinds.GROUP_STUCK,
            f"{group_name(group)} does not commit, though metadata node {name} leads it: see that "
            "its other replicas run and reach each other, and their disks",
        )
        for group in lag.stuck
    ]
    if doubtful:
        said = (
            f"metadata node {name} does not vote in {doubtful} groups: it lost the end of its log, "
            "and catches up from the others"
        )
        found.append(Problem(kinds.REPLICA_DOUBTFUL, said))
    if lag.late:
        said = (
            f"metadata node {name} is behind in {len(lag.late)} groups, by up to "
            f"{max(lag.late.values())} entries: see its load, its disk and its log if that lasts"
        )
        found.append(Problem(kinds.REPLICA_LATE, said))
    return tuple(found)


def open_findings(kv: Reader) -> tuple[Problem, ...]:
    """Name what scrub and fsck found and nothing has mended."""
    found = [f.kind for f in findings.read_findings(kv) if f.state == FindingState.OPEN]
    if not found:
        return ()
    counts = ", ".join(f"{found.count(k)} {k}" for k in sorted(set(found)))
    if more := findings.overflow(kv):
        counts += f"; {more} more were not kept"
    said = f"{len(found)} faults are open ({counts}): see cfs admin findings --files"
    return (Problem(kinds.DAMAGE_OPEN, said),)


def refused_reads(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Name nodes whose disks gave wrong bytes; scrub mended them, or they are findings."""
    stores = [(n.name, n.heartbeat.store) for n in nodes if n.heartbeat is not None]
    return tuple(
        Problem(
            kinds.READS_REFUSED,
            f"storage node {name} refused {stat.corrupt_reads} reads for wrong checksums, "
            f"{stat.scrub_repaired} fragments were written anew: check its disks",
        )
        for name, stat in stores
        if stat is not None and stat.corrupt_reads
    )


def watermarks(nodes: Iterable[NodeStatus], settings: SettingsRecord) -> tuple[Problem, ...]:
    """Name the disks above the two watermarks, the fullest first; what is full is a problem."""
    found: list[tuple[float, Problem]] = []
    for node in nodes:
        stat = node.heartbeat.store if node.heartbeat is not None else None
        for disk in stat.disks if stat is not None else ():
            used = used_of(disk)
            said = f"disk {disk.name} of {node.name} is {100 * used:.0f} % full: "
            if used >= settings.critical_share:
                said += "delete something or add storage NOW"
                found.append((used, Problem(kinds.DISK_CRITICAL, said)))
            elif used >= settings.warn_share:
                said += "add storage before it is full"
                found.append((used, Problem(kinds.DISK_FILLING, said)))
    return tuple(text for _, text in sorted(found, reverse=True))


def repairs(known: ClusterMap) -> tuple[Problem, ...]:
    """Say how many placement groups are not whole."""
    out = {n.node_id for n in known.nodes if n.state == NodeState.OUT}
    broken = sum(not out.isdisjoint(members) for members in known.placement)
    if not broken:
        return ()
    said = f"{broken} placement groups lack a member that is out: see cfs admin jobs"
    return (Problem(kinds.GROUPS_INCOMPLETE, said),)


def held_repairs(jobs: Iterable[JobRecord]) -> tuple[Problem, ...]:
    """Name the repairs that wait for an administrator: nobody starts another meanwhile."""
    return tuple(
        Problem(
            kinds.REPAIR_HELD,
            f"job {j.number} (repair) {'failed' if j.state == JobState.FAILED else 'is paused'}"
            + (f" ({j.last_error})" if j.last_error else "")
            + f", and what was lost is not made anew: cfs admin job resume {j.number}",
        )
        for j in jobs
        if j.kind == REPAIR and j.state in (JobState.FAILED, JobState.PAUSED)
    )


def stopped_jobs(jobs: Iterable[JobRecord]) -> tuple[Problem, ...]:
    """Name the other jobs that wait for an administrator."""
    return tuple(
        Problem(
            kinds.JOB_FAILED,
            f"job {j.number} ({j.kind}) failed: {j.last_error}; cfs admin job resume {j.number}, "
            f"or cancel {j.number}",
        )
        for j in jobs
        if j.state == JobState.FAILED and j.kind not in (REPAIR, RELINK)
    )


def not_kept(kv: Reader, workers: Iterable[WorkerStatus], now_ms: int) -> tuple[Problem, ...]:
    """Say which promises about snapshots, trash and quotas the leader's workers fail to keep."""
    errors = {w.name: w.last_error for w in workers if w.last_error}
    found = []
    if error := errors.get("snapshots"):
        due = snapshots.due(kv, now_ms, local=True)
        due += [] if sites.follows(kv) else snapshots.due(kv, now_ms)
        if late := sorted({one.path or "/" for one, _ in due}):
            said = f"snapshots that the schedules of {listed(late)} want fail: {error}"
            found.append(Problem(kinds.SNAPSHOTS_LATE, said))
        if not snapshots.trash(kv).told and not sites.follows(kv):
            said = f"not every shard knows how long the trash keeps what is removed: {error}"
            found.append(Problem(kinds.TRASH_UNTOLD, said))
    if error := errors.get("quotas"):
        said = f"soft limits of quotas are not watched: {error}"
        found.append(Problem(kinds.QUOTAS_UNWATCHED, said))
    return tuple(found)


def expiring(kv: Reader, nodes: Iterable[NodeStatus], now_ms: int) -> tuple[Problem, ...]:
    """Name the nodes that run and do not renew their certificate, which soon ends."""
    heard = {n.node_id for n in nodes if n.heartbeat is not None and n.state in _EXPECTED}
    found: list[Problem] = []
    for record in records.get_all(kv, NodeRecord, records.NODE_PREFIX):
        node = record.node
        key = records.long_key(records.CERTIFICATE_PREFIX, node.serial)
        certificate = records.get(kv, CertificateRecord, key) if node.node_id in heard else None
        if certificate is not None and certificate.expires_ms - now_ms < CERTIFICATE_MS:
            days = max(0, certificate.expires_ms - now_ms) // DAY_MS
            said = (
                f"the certificate of {node.role} node {node.name} ends in {days} days and was not "
                "renewed: see its log, and start it anew"
            )
            found.append(Problem(kinds.CERTIFICATE_ENDING, said))
    return tuple(found)


def versions(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Say who runs another version than most: an upgrade that is not finished."""
    running: dict[str, list[str]] = {}
    for node in nodes:
        if node.heartbeat is not None and node.state in _EXPECTED:
            running.setdefault(node.heartbeat.version, []).append(node.name)
    if len(running) < 2:
        return ()
    usual = max(sorted(running), key=lambda version: len(running[version]))
    others = [f"{v} on {listed(who)}" for v, who in sorted(running.items()) if v != usual]
    said = f"most nodes run version {usual}, but {'; '.join(others)}: finish the upgrade"
    return (Problem(kinds.VERSIONS_DIFFER, said),)


def other_forms(known: ClusterMap) -> Problem:
    """Say that not everything has the profile's form."""
    return Problem(
        kinds.PROFILE_UNFINISHED,
        f"some data may not have the form of the profile {known.profile.data}+"
        f"{known.profile.parity} yet, and survive fewer losses: it is rewritten when every node is "
        "there (cfs admin jobs)",
    )


def notices(known: ClusterMap, outgrown: Mapping[tuple[str, str], str]) -> tuple[Problem, ...]:
    """Name what the cluster's own making limits; it is as healthy as it can be."""
    return _few_metas(known) + _empty_nodes(known, outgrown)


def _empty_nodes(known: ClusterMap, outgrown: Mapping[tuple[str, str], str]) -> tuple[Problem, ...]:
    """Name storage nodes that hold nothing: new ones, drained ones, lost ones."""
    held = {node_id for members in known.placement for node_id in members}
    said = {
        NodeState.IN: "holds nothing yet: cfs admin rebalance",
        NodeState.DRAINING: "is drained: cfs admin node remove",
        NodeState.OUT: "is out and everything is elsewhere: start it, or cfs admin node remove",
    }
    empty = [n for n in known.nodes if n.role == Role.STORAGE and n.node_id not in held]
    found = []
    for node in empty if held else ():
        software = outgrown.get((node.role, node.name)) if node.state == NodeState.OUT else None
        if software or node.state in said:
            what = _refused(software, known.level) if software else said[node.state]
            found.append(Problem(kinds.NODE_EMPTY, f"storage node {node.name} {what}"))
    return tuple(found)


def _few_metas(known: ClusterMap) -> tuple[Problem, ...]:
    metas = sum(n.role == Role.META and n.state != NodeState.OUT for n in known.nodes)
    if metas >= REPLICAS:
        return ()
    said = f"{metas} metadata nodes: metadata survives the loss of one only from 3 on, add some"
    return (Problem(kinds.METAS_FEW, said),)


def _replica_problems(known: ClusterMap, nodes: Iterable[NodeStatus]) -> list[Problem]:
    """Count replicas that are planned and do not vote yet, and groups that have too few."""
    metas = sum(n.role == Role.META and n.state == NodeState.IN for n in known.nodes)
    short = sum(len(g.voters) < size_of(g.group, metas) for g in known.groups)
    voting = {
        n.node_id: {g.group for g in n.heartbeat.groups if g.role != "learner"}
        for n in nodes
        if n.heartbeat is not None and n.state == NodeState.IN
    }
    building = sum(
        voter in voting and group.group not in voting[voter]
        for group in known.groups
        for voter in group.voters
    )
    found = [
        Problem(
            kinds.META_DISK_FULL,
            f"the disk of metadata node {n.name} is full ({n.heartbeat.full}): free space there; "
            "until then others lead and it keeps nothing new",
        )
        for n in nodes
        if n.heartbeat is not None and n.heartbeat.full and n.state in _EXPECTED
    ]
    if short:
        said = f"{short} Raft groups have fewer replicas than they should: wait a moment"
        found.append(Problem(kinds.REPLICAS_FEW, said))
    if building:
        said = f"{building} metadata replicas are being built: wait a moment"
        found.append(Problem(kinds.REPLICAS_BUILDING, said))
    return found


def _storage_problems(known: ClusterMap, nodes: Iterable[NodeStatus]) -> list[Problem]:
    found: list[Problem] = []
    alive = {
        n.domain
        for n in known.nodes
        if n.role == Role.STORAGE and n.state in (NodeState.IN, NodeState.DRAINING)
    }
    profile = known.profile
    if len(alive) <= profile.parity:
        said = (
            f"{len(alive)} storage domains are in and writes need {profile.parity + 1}: "
            "writes wait, add or start storage nodes"
        )
        found.append(Problem(kinds.WRITES_WAIT, said))
    elif len(alive) < profile.total:
        said = (
            f"{len(alive)} storage domains are in, the profile {profile.data}+{profile.parity} "
            f"needs {profile.total}: new data is replicated {profile.parity + 1} times until "
            "you add or start storage nodes"
        )
        found.append(Problem(kinds.PROFILE_UNFILLED, said))
    for node in nodes:
        stat = node.heartbeat.store if node.heartbeat is not None else None
        if stat is None:
            continue
        if stat.full:
            said = f"storage node {node.name} is full: add capacity or delete data"
            found.append(Problem(kinds.STORAGE_FULL, said))
        found += [
            Problem(kinds.DISK_COMPLAINT, f"storage node {node.name}: {warning}")
            for warning in stat.warnings
        ]
    return found


def disks_lacking(record: NodeRecord, shown: StoreStat) -> int:
    """Count the disks with fragments of a node that it does not show, or that have failed."""
    usable = shown.usable_disks
    return sum(disk not in usable for disk in record.disks)


def missing_disks(
    known: Iterable[NodeRecord], nodes: Iterable[NodeStatus], settings: SettingsRecord
) -> tuple[Problem, ...]:
    """Name the storage nodes that run without disks that hold fragments of theirs."""
    stores = {n.node_id: n.heartbeat.store for n in nodes if n.heartbeat is not None}
    return tuple(
        Problem(
            kinds.DISK_MISSING,
            f"storage node {r.node.name} lacks {count} of {len(r.disks)} disks with its data: "
            "mount them, or give them up (cfs node replace-disk); what they held is made anew from "
            f"the others {settings.grace_s:.0f} s after they were missed (cfs admin jobs)",
        )
        for r in known
        if r.node.state in _EXPECTED
        and (shown := stores.get(r.node.node_id)) is not None
        and (count := disks_lacking(r, shown))
    )


def losses(records: Iterable[NodeRecord], nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Name the storage nodes whose disks found fragments gone, until those are made anew."""
    stores = {n.node_id: n.heartbeat.store for n in nodes if n.heartbeat is not None}
    return tuple(
        Problem(
            kinds.FRAGMENTS_LOST,
            f"storage node {r.node.name} lost fragments to damage of its disk: they are made anew "
            "from the others (cfs admin jobs); check the disk's health",
        )
        for r in records
        if (shown := stores.get(r.node.node_id)) is not None and lacks_fragments(r, shown)
    )


def group_name(group: int) -> str:
    """Name a Raft group as people know it."""
    return "the root group" if group == 0 else f"shard {group - 1}"
