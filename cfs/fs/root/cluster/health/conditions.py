"""Detects cluster problems and describes each in one sentence that an operator can act on.

Every sentence names the object, the fact and the next action. The functions are pure: they read the
map, the heartbeats and the root group's records. A problem that lowers redundancy, reachability or
safety is a *trouble* and makes the cluster `degraded`; the others are *notes*. `status` classifies
them.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from cfs.core.api.cluster import ClusterMap, NodeState, Role
from cfs.core.api.root import Heartbeat, NodeStatus
from cfs.core.api.session import LossReport
from cfs.core.api.store import StoreStat, WarningKind
from cfs.core.api.workers import WorkerStatus
from cfs.core.kv import Reader
from cfs.core.place.replicas import REPLICAS, mirror_copies, size_of
from cfs.core.root import findings, records, sites, snapshots
from cfs.core.root.findings import FindingState
from cfs.core.root.records import CertificateRecord, JobRecord, JobState, NodeRecord
from cfs.core.root.rollback import RELINK
from cfs.core.root.settings import SettingsRecord
from cfs.fs.root.cluster.health import kinds
from cfs.fs.root.cluster.health.detector import disks_lacking, lacks_fragments, used_of, vacancies
from cfs.fs.root.cluster.health.lag import Lag
from cfs.fs.root.cluster.health.shortfalls import Shortfalls
from cfs.fs.root.cluster.health.supply import Supply
from cfs.fs.root.runtime.problems import Cause, Effect, Problem
from cfs.net.clocks import format_duration

NAMES_MAX = 5
REPAIR = "repair"
HEARTBEAT_AGE_MS_MAX = 3000
REPORTS = 2
"""A node counts as unavailable once this many other nodes cannot reach it."""
FAILING_S = 60
"""How long a worker must fail to be a problem; elections and restarts take less."""
DAY_MS = 86_400_000
CERTIFICATE_MS = 5 * DAY_MS
"""Remaining certificate lifetime below which renewal, due at half-life, must be failing."""
_OFFLINE = (NodeState.DOWN, NodeState.OUT)
_EXPECTED = (NodeState.IN, NodeState.DRAINING)
_UNAVAILABLE = Effect(Role.META, "some files are unavailable")
_BLOCKED = Effect(Role.STORAGE, "writes are blocked")
MIXED = "most nodes run"
"""The prefix of the status line which reports that nodes run different software versions.

`cfs status` adds the line if an older leader omits it.
"""


def join_names(names: Iterable[str]) -> str:
    """Join the first few names with commas, and add how many more there are."""
    all_names = list(names)
    more = len(all_names) - NAMES_MAX
    return ", ".join(all_names[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")


def problems(
    cluster_map: ClusterMap,
    nodes: Sequence[NodeStatus],
    silent_shards: Iterable[int],
    outgrown: Mapping[tuple[str, str], str],
    meta_replicas: int,
    supply: Supply,
) -> tuple[Problem, ...]:
    """Return the problems that the cluster map and the node states show, most severe first.

    `outgrown` holds, by role and name, the versions of nodes that were refused as too old.
    `supply` is that of the default storage class.
    """
    result = [
        Problem(
            kinds.SHARD_SILENT,
            f"shard {s} has no leader: bring its metadata nodes back",
            _UNAVAILABLE,
        )
        for s in silent_shards
    ]
    state_of = {n.node_id: n.state for n in cluster_map.nodes}
    for group in cluster_map.groups:
        total, down = len(group.voters), sum(state_of.get(v) in _OFFLINE for v in group.voters)
        if total and 2 * down >= total:
            message = (
                f"{group_name(group.group)} has no quorum: {down} of {total} replicas "
                "are down; start their metadata nodes"
            )
            result.append(Problem(kinds.QUORUM_LOST, message, _UNAVAILABLE))
    processes = {n.node_id for n in cluster_map.nodes if n.parent}
    result += _offline_nodes(
        cluster_map, [n for n in nodes if n.node_id not in processes], outgrown
    )
    result += _stopped_processes(cluster_map)
    unheard = [n.name for n in nodes if n.seen_ms_ago is None and n.state in _EXPECTED]
    if unheard:
        message = (
            f"{len(unheard)} nodes have sent no heartbeat to the new root leader "
            f"({join_names(unheard)}): wait a few seconds"
        )
        result.append(Problem(kinds.NODE_UNHEARD, message))
    result += [
        Problem(
            kinds.NODE_NOT_STARTED,
            (
                f"{n.role} node {n.name} has joined but has sent no heartbeat yet: start it "
                f"at {n.address}"
            ),
        )
        for n in nodes
        if n.state == NodeState.JOINING and n.node_id not in processes
    ]
    result += _replica_problems(cluster_map, nodes) + _few_replicas(cluster_map, meta_replicas)
    result += _storage_problems(supply, nodes)
    return tuple(result)


def _stopped_processes(cluster_map: ClusterMap) -> list[Problem]:
    """Report the shard processes that do not run although their node does."""
    running = {n.node_id for n in cluster_map.nodes if n.state in _EXPECTED}
    return [
        Problem(
            kinds.NODE_NOT_STARTED if n.state == NodeState.JOINING else kinds.NODE_DOWN,
            f"process {n.name} ({n.host}:{n.port}) is not running: if {n.member_name} does not "
            "start it within a minute, look for shard_process_failed in that node's log",
        )
        for n in cluster_map.nodes
        if n.parent in running and n.state not in _EXPECTED
    ]


def _offline_nodes(
    cluster_map: ClusterMap, nodes: Iterable[NodeStatus], outgrown: Mapping[tuple[str, str], str]
) -> list[Problem]:
    """Report nodes that are down, or marked out but still needed; individually if they are few."""
    held = {node_id for members in cluster_map.placement for node_id in members}
    held |= {node_id for group in cluster_map.groups for node_id in group.voters}
    held |= {n.main_id for n in cluster_map.nodes if n.node_id in held}
    grouped: dict[tuple[str, str, bool], list[NodeStatus]] = {}
    result: list[Problem] = []
    for node in nodes:
        needed = node.node_id in held
        if node.state != NodeState.DOWN and not (node.state == NodeState.OUT and needed):
            continue
        if software := outgrown.get((node.role, node.name)):
            kind = kinds.NODE_DOWN if node.state == NodeState.DOWN else kinds.NODE_OUT
            message = _refused(software, cluster_map.level)
            message = f"{node.role} node {node.name} ({node.address}) {message}"
            result.append(Problem(kind, message, Cause(Role(node.role) if needed else None)))
        else:
            grouped.setdefault((node.role, node.state, needed), []).append(node)
    for (role, state, needed), affected in grouped.items():
        kind = kinds.NODE_DOWN if state == NodeState.DOWN else kinds.NODE_OUT
        remedy = "replace {}" if needed else "remove {} (cfs node remove)"
        missed = Role(role) if needed else None
        if len(affected) > NAMES_MAX:
            named = join_names(n.name for n in affected)
            message = f"{len(affected)} {role} nodes are {state} ({named}): start them or "
            result.append(Problem(kind, message + remedy.format("them"), Cause(missed)))
        else:
            advice = f"is {state}: start it or {remedy.format('it')}"
            result += [
                Problem(
                    kind, f"{role} node {n.name} ({n.address}) {advice}", Cause(missed, n.node_id)
                )
                for n in affected
            ]
    return result


def _refused(software: str, level: int) -> str:
    return (
        f"is refused, as cfs {software} is too old for feature level {level}: install "
        "the release that the other nodes run"
    )


def probe_errors(nodes: Iterable[NodeStatus]) -> dict[int, dict[int, str]]:
    """Return the probe errors for running but unreachable nodes, by target and prober."""
    alive = {
        n.node_id: n.heartbeat
        for n in nodes
        if n.heartbeat is not None
        and n.seen_ms_ago is not None
        and n.seen_ms_ago < HEARTBEAT_AGE_MS_MAX
    }
    errors: dict[int, dict[int, str]] = {}
    for node_id, heartbeat in alive.items():
        for other, error in heartbeat.unreached.items():
            if other in alive:
                errors.setdefault(other, {})[node_id] = error
    return errors


def unreachable_ids(errors: Mapping[int, Mapping[int, str]]) -> set[int]:
    """Return the nodes that at least `REPORTS` others cannot reach."""
    return {node_id for node_id, by in errors.items() if len(by) >= REPORTS}


def unreachable(
    nodes: Iterable[NodeStatus], errors: Mapping[int, Mapping[int, str]]
) -> tuple[Problem, ...]:
    """Report unreachable nodes, grouped by the set of nodes that failed to reach them."""
    by_id = {n.node_id: n for n in nodes}
    grouped: dict[tuple[int, ...], list[int]] = {}
    for node_id, by in sorted(errors.items()):
        grouped.setdefault(tuple(sorted(by)), []).append(node_id)
    return tuple(
        Problem(
            kinds.NODE_UNREACHABLE,
            f"{join_names(by_id[c].name for c in callers)} cannot reach "
            f"{join_names(f'{by_id[n].name} at {by_id[n].address}' for n in others)}, which is up: "
            "check that it listens on an address that others can use (ss -ltn, /etc/hosts), "
            f"and check the firewall ({errors[others[0]][callers[0]]})",
            Cause(Role.STORAGE if _are_missed(others, callers, by_id) else None),
        )
        for callers, others in grouped.items()
    )


def _are_missed(
    ids: Iterable[int], callers: Sequence[int], nodes: Mapping[int, NodeStatus]
) -> bool:
    return len(callers) >= REPORTS and any(nodes[each].role == Role.STORAGE for each in ids)


def lagging(name: str, heartbeat: Heartbeat, lag: Lag) -> tuple[Problem, ...]:
    """Report the replicas of a metadata node that lag, are recovering or cannot commit."""
    recovering = sum(g.role == "doubtful" for g in heartbeat.groups)
    result = [
        Problem(
            kinds.GROUP_STUCK,
            (
                f"{group_name(group)} does not commit, although metadata node {name} is its "
                "leader: check that its other replicas are running and connected, and "
                "check their disks"
            ),
        )
        for group in lag.stuck
    ]
    if recovering:
        message = (
            f"metadata node {name} is recovering in {recovering} groups, where it may "
            "have lost the end of its log and its vote counts only in a unanimous "
            "election: keep the other metadata nodes running until it has caught up"
        )
        result.append(Problem(kinds.REPLICA_DOUBTFUL, message))
    if lag.late:
        message = (
            f"metadata node {name} is behind in {len(lag.late)} groups, by up to "
            f"{max(lag.late.values())} entries: if this persists, check its load, disk "
            "and log"
        )
        result.append(Problem(kinds.REPLICA_LATE, message))
    return tuple(result)


def open_findings(
    kv: Reader, known: Shortfalls, absent: Container[int], *, waits: bool
) -> tuple[Problem, ...]:
    """Report the open findings, and what they mean if data is lost.

    `absent` are the storage nodes that lack fragments anyway. `waits` says that a missing node
    or disk may still have what is lost.
    """
    unresolved = [f for f in findings.read_findings(kv) if f.state == FindingState.OPEN]
    if not unresolved:
        return ()
    open_kinds = [f.kind for f in unresolved]
    counts = ", ".join(f"{open_kinds.count(k)} {k}" for k in sorted(set(open_kinds)))
    if more := findings.overflow(kv):
        counts += f"; {more} more were not recorded"
    message = f"{len(open_kinds)} faults are open ({counts}): see cfs admin findings --files"
    if findings.LOSS in open_kinds and waits:
        message = (
            f"{len(open_kinds)} faults are open ({counts}), and data is lost unless the missing "
            "disks or nodes return: bring them back before you delete any file or accept the loss; "
            "cfs admin findings --files lists the unreadable files"
        )
    elif findings.LOSS in open_kinds:
        message = (
            f"{len(open_kinds)} faults are open ({counts}), and data is lost: list the unreadable "
            "files with cfs admin findings --files, then run cfs admin repair, delete them, or "
            "accept the loss (cfs admin findings --accept-loss)"
        )
    explained = sum(node in absent for _, node, _ in known.unplaced)
    link: Cause | Effect | None = None
    if explained == len(unresolved):
        link = Effect(Role.STORAGE)
    elif explained < open_kinds.count(findings.FRAGMENT):
        link = Cause(Role.STORAGE)
    return (Problem(kinds.DAMAGE_OPEN, message, link),)


def checksum_errors(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Report the disks that have recently returned corrupt data, whether repaired or not."""
    result = []
    for node in nodes:
        if node.state in _EXPECTED and node.heartbeat and (stat := node.heartbeat.store):
            # A node of an earlier release has only a count for its whole life.
            counts = stat.scrub.corrupt_reads if stat.scrub else {"its disks": stat.corrupt_reads}
            if stat.scrub and stat.warnings:  # a failed disk has a line of its own
                in_use = {disk.name for disk in stat.disks if disk.usable}
                counts = {name: count for name, count in counts.items() if name in in_use}
            if total := sum(counts.values()):
                message = (
                    f"storage node {node.name} had {total} checksum errors on reads from "
                    f"{join_names(counts)}: check dmesg and smartctl, then verify the rest with "
                    f"cfs admin scrub --node {node.name}"
                )
                result.append(Problem(kinds.READS_REFUSED, message))
    return tuple(result)


def watermarks(nodes: Iterable[NodeStatus], settings: SettingsRecord) -> tuple[Problem, ...]:
    """Report disks above the warning or critical watermark, fullest first."""
    result: list[tuple[float, Problem]] = []
    for node, stat in _running_stores(nodes):
        for disk in (disk for disk in stat.disks if disk.usable):
            used = used_of(disk)
            message = f"disk {disk.name} of {node.name} is {100 * used:.0f} % full: "
            link = Cause(None, node.node_id, disk.name, is_full=True)
            if used >= settings.critical_share:
                message += "delete data or add storage NOW"
                result.append((used, Problem(kinds.DISK_CRITICAL, message, link)))
            elif used >= settings.warn_share:
                message += "add storage before it is full"
                result.append((used, Problem(kinds.DISK_FILLING, message, link)))
    return tuple(text for _, text in sorted(result, reverse=True))


def held_repairs(jobs: Iterable[JobRecord]) -> tuple[Problem, ...]:
    """Report failed or paused repair jobs, which keep new repairs from starting."""
    return tuple(
        Problem(
            kinds.REPAIR_HELD,
            f"job {j.number} (repair) {'failed' if j.state == JobState.FAILED else 'is paused'}"
            + (f" ({j.last_error})" if j.last_error else "")
            + f", so lost fragments are not being rebuilt: run cfs admin job resume {j.number}",
        )
        for j in jobs
        if j.kind == REPAIR and j.state in (JobState.FAILED, JobState.PAUSED)
    )


def stopped_jobs(jobs: Iterable[JobRecord]) -> tuple[Problem, ...]:
    """Report failed background jobs, except data repair and post-restore relinking."""
    return tuple(
        Problem(
            kinds.JOB_FAILED,
            f"job {j.number} ({j.kind}) failed: {j.last_error}; cfs admin job resume {j.number}, "
            f"or cancel {j.number}",
        )
        for j in jobs
        if j.state == JobState.FAILED and j.kind not in (REPAIR, RELINK)
    )


def worker_failures(
    kv: Reader, workers: Iterable[WorkerStatus], now_ms: int
) -> tuple[Problem, ...]:
    """Report failures of snapshot schedules, trash retention and soft quota monitoring."""
    errors = {w.name: w.last_error for w in workers if w.last_error}
    result = []
    if error := errors.get("snapshots"):
        due = snapshots.due(kv, now_ms, local=True)
        due += [] if sites.follows(kv) else snapshots.due(kv, now_ms)
        plans = snapshots.with_full_paths(kv, [schedule for schedule, _ in due])
        if late := sorted({schedule.path or "/" for schedule in plans}):
            message = f"scheduled snapshots of {join_names(late)} are failing: {error}"
            result.append(Problem(kinds.SNAPSHOTS_LATE, message))
        if not snapshots.trash(kv).told and not sites.follows(kv):
            message = f"the trash retention period has not reached every shard: {error}"
            result.append(Problem(kinds.TRASH_UNTOLD, message))
    if error := errors.get("quotas"):
        message = f"soft quota limits are not being monitored: {error}"
        result.append(Problem(kinds.QUOTAS_UNWATCHED, message))
    return tuple(result)


def failing_mirrors(
    cluster_map: ClusterMap, nodes: Iterable[NodeStatus], workers: Iterable[WorkerStatus]
) -> list[WorkerStatus]:
    """Return the workers that keep failing to make the first copy of a group's only replica."""
    copies = mirror_copies(cluster_map, nodes)
    return [w for w in workers if w.name == "mirror" and w.failing_s and copies.get(w.node) == 0]


def missing_mirror(failing: Sequence[WorkerStatus]) -> tuple[Problem, ...]:
    """Report the result of `failing_mirrors` once, as a node's processes share their disks."""
    return tuple(
        Problem(kinds.MIRROR_MISSING, f"metadata node {w.node}: {w.last_error}")
        for w in failing[:1]
    )


def failing_workers(workers: Iterable[WorkerStatus]) -> tuple[Problem, ...]:
    """Report the workers that have failed for `FAILING_S`, once for all nodes where they do."""
    by_name: dict[str, list[WorkerStatus]] = {}
    for worker in sorted(workers, key=lambda worker: -worker.failing_s):
        if worker.failing_s >= FAILING_S and not worker.has_problem:
            by_name.setdefault(worker.name, []).append(worker)
    return tuple(
        Problem(
            kinds.WORKER_FAILING,
            f"worker {name} on {join_names(w.node for w in failing)} has been failing for "
            f"{format_duration(failing[0].failing_s)} ({failing[0].last_error}): correct the "
            "cause, and it resumes automatically",
        )
        for name, failing in by_name.items()
    )


def expiring(kv: Reader, nodes: Iterable[NodeStatus], now_ms: int) -> tuple[Problem, ...]:
    """Report running nodes whose certificate expires soon and has not been renewed."""
    alive = {n.node_id for n in nodes if n.heartbeat is not None and n.state in _EXPECTED}
    result: list[Problem] = []
    for record in records.get_all(kv, NodeRecord, records.NODE_PREFIX):
        node = record.node
        key = records.long_key(records.CERTIFICATE_PREFIX, node.serial)
        certificate = records.get(kv, CertificateRecord, key) if node.node_id in alive else None
        if certificate is not None and certificate.expires_ms - now_ms < CERTIFICATE_MS:
            days = max(0, certificate.expires_ms - now_ms) // DAY_MS
            message = (
                f"the certificate of {node.role} node {node.name} expires in {days} "
                "days and was not renewed: check the node's log and restart it"
            )
            result.append(Problem(kinds.CERTIFICATE_ENDING, message))
    return tuple(result)


def unapplied_keys(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Report the keys in the nodes' configuration files that have no effect."""
    names: dict[str, list[str]] = {}
    for node in nodes:
        for text in node.heartbeat.unapplied if node.heartbeat and node.state in _EXPECTED else ():
            names.setdefault(text, []).append(node.name)
    return tuple(
        Problem(
            kinds.KEY_NOT_APPLIED, f"a key in cfs.toml of {join_names(where)} has no effect: {text}"
        )
        for text, where in names.items()
    )


def versions(nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Report nodes whose version differs from the majority's, as in an unfinished upgrade."""
    running: dict[str, list[str]] = {}
    for node in nodes:
        if node.heartbeat is not None and node.state in _EXPECTED:
            running.setdefault(node.heartbeat.version, []).append(node.name)
    if len(running) < 2:
        return ()
    majority = max(sorted(running), key=lambda version: len(running[version]))
    others = [
        f"{v} on {join_names(names)}" for v, names in sorted(running.items()) if v != majority
    ]
    message = f"most nodes run version {majority}, but {'; '.join(others)}: finish the upgrade"
    return (Problem(kinds.VERSIONS_DIFFER, message),)


def reencoding_pending(cluster_map: ClusterMap) -> Problem:
    """Report that some data may not be encoded with the current erasure profile."""
    profile = f"{cluster_map.profile.data}+{cluster_map.profile.parity}"
    if cluster_map.classes:
        profile = "of its storage class"
    return Problem(
        kinds.PROFILE_UNFINISHED,
        (
            "some data may not use the erasure profile "
            f"{profile} yet and may survive fewer "
            "failures: it is re-encoded once the profile has enough machines or disks, and all "
            "are up (cfs admin jobs)"
        ),
        Effect(Role.STORAGE),
    )


def empty_nodes(
    cluster_map: ClusterMap, nodes: Iterable[NodeStatus], outgrown: Mapping[tuple[str, str], str]
) -> tuple[Problem, ...]:
    """Report storage nodes without placement groups: new, drained or lost nodes."""
    stores = {node.node_id: stat for node, stat in _running_stores(nodes)}
    held = {node_id for members in cluster_map.placement for node_id in members}
    held |= {move.source for move in cluster_map.moves}  # it cannot be removed before they end
    messages = {
        NodeState.IN: "holds no data yet: run cfs admin rebalance",
        NodeState.DRAINING: "is drained: run cfs node remove",
        NodeState.OUT: "is out and its data was rebuilt: start it, or run cfs node remove",
    }
    empty = [n for n in cluster_map.nodes if n.role == Role.STORAGE and n.node_id not in held]
    total = sum(n.weight for n in cluster_map.nodes if n.node_id in held)
    least_weight = total / max(1, sum(map(len, cluster_map.placement)))
    result = []
    for node in empty if held else ():
        software = outgrown.get((node.role, node.name)) if node.state == NodeState.OUT else None
        if software or node.state in messages:
            message = _refused(software, cluster_map.level) if software else messages[node.state]
            stat = stores.get(node.node_id)
            if stat and node.state == NodeState.DRAINING and stat.fragments:
                message = (
                    f"has left its placement groups, but has {stat.fragments} fragments: cfs node "
                    "remove checks that no file needs them"
                )
            elif stat and node.state == NodeState.IN and stat.has_no_disk:
                message = (
                    "has no working disk, and its data was rebuilt: replace the disk, or drain and "
                    "remove the node"
                )
            elif node.state == NodeState.IN and node.weight < least_weight:
                message = (
                    "is too small for a placement group: add disks to it, or split the groups "
                    "(cfs admin groups set)"
                )
            result.append(Problem(kinds.NODE_EMPTY, f"storage node {node.name} {message}"))
    return tuple(result)


def few_metas(
    cluster_map: ClusterMap, nodes: Iterable[NodeStatus], *, is_mirror_failing: bool
) -> tuple[Problem, ...]:
    """Report too few metadata nodes, unless the cluster is one machine that needs only a mirror."""
    metas = sum(n.is_meta_node and n.state != NodeState.OUT for n in cluster_map.nodes)
    machines = len({n.domain for n in cluster_map.nodes if n.role == Role.STORAGE})
    is_mirrored = any(n.heartbeat and n.heartbeat.counters.get("mirror_copies") for n in nodes)
    if metas >= REPLICAS or (metas == machines == 1 and (is_mirrored or is_mirror_failing)):
        return ()
    message = (
        f"the cluster has only {metas} of the 3 metadata nodes needed to survive the loss of a "
        "machine: add metadata nodes"
    )
    return (Problem(kinds.METAS_FEW, message),)


def _few_replicas(cluster_map: ClusterMap, wanted: int) -> list[Problem]:
    """Report Raft groups with fewer replicas than the nodes allow, or than `meta_replicas`."""
    states = [n.state for n in cluster_map.nodes if n.is_meta_node]
    serving, down = states.count(NodeState.IN), states.count(NodeState.DOWN)
    if short := sum(len(g.voters) < size_of(g.group, serving, wanted) for g in cluster_map.groups):
        advice = "start the metadata nodes that are down" if down else "wait while more are added"
        message = f"{short} Raft groups have too few replicas: {advice}"
    elif REPLICAS <= serving + down < wanted:
        message = (
            f"meta_replicas is {wanted}, but only {serving + down} metadata nodes can hold "
            f"replicas: start or add metadata nodes, or run cfs admin set meta_replicas {REPLICAS}"
        )
    else:
        return []
    return [Problem(kinds.REPLICAS_FEW, message)]


def has_metadata_peers(cluster_map: ClusterMap) -> bool:
    """Return whether another metadata node could take over from one."""
    return sum(node.is_meta_node for node in cluster_map.nodes) > 1


def _replica_problems(cluster_map: ClusterMap, nodes: Iterable[NodeStatus]) -> list[Problem]:
    """Report full metadata disks, and replicas that are being built."""
    voting = {
        n.node_id: {g.group for g in n.heartbeat.groups if g.role != "learner"}
        for n in nodes
        if n.heartbeat is not None and n.state == NodeState.IN
    }
    building = sum(
        voter in voting and group.group not in voting[voter]
        for group in cluster_map.groups
        for voter in group.voters
    )
    others = " and other nodes lead its groups" * has_metadata_peers(cluster_map)
    result = [
        Problem(
            kinds.META_DISK_FULL,
            (
                f"the disk of metadata node {n.name} is full ({n.heartbeat.full}): free "
                f"some space on it; until then the node stores no changes{others}"
            ),
        )
        for n in nodes
        if n.heartbeat is not None and n.heartbeat.full and n.state in _EXPECTED
    ]
    if building:
        message = f"{building} metadata replicas are being built: wait until they have caught up"
        result.append(Problem(kinds.REPLICAS_BUILDING, message))
    return result


def _storage_problems(supply: Supply, nodes: Iterable[NodeStatus]) -> list[Problem]:
    result: list[Problem] = []
    profile, count = supply.storage_class.profile, supply.places(*_EXPECTED)
    name = f"{profile.data}+{profile.parity}"
    units, remedy = "storage failure domains", "add or start storage nodes"
    if supply.is_stacked:
        units, remedy = "storage devices", "add disks, or add or start storage nodes"
    elif supply.can_stack_safely():
        remedy += f", or let each machine hold several fragments (cfs admin profile set {name})"
    if sharing := supply.sharing_domains():
        remedy += f", or give {join_names(sharing)} separate domains (cfs node set --domain)"
    if supply.stores_single_copies():
        result.append(single_copies(supply))
    elif supply.writable_positions() <= profile.parity:
        if count > profile.parity:
            result.append(too_few_members(supply))
        else:
            message = (
                f"{count} {units} are available and writes need {profile.parity + 1}: writes are "
                f"blocked until you {remedy}"
            )
            result.append(Problem(kinds.WRITES_WAIT, message, _BLOCKED))
    elif count < profile.total:
        message = (
            f"{count} {units} are available and the profile {name} needs {profile.total}: new "
            f"data is replicated {profile.parity + 1} times until you {remedy}"
        )
        effect = Effect(Role.STORAGE, f"new data is replicated {profile.parity + 1} times")
        result.append(Problem(kinds.PROFILE_UNFILLED, message, effect))
    return result + [
        Problem(
            kinds.STORAGE_FULL,
            f"storage node {node.name} is full: add capacity or delete data",
            Cause(None, node.node_id, is_full=True),
        )
        for node, stat in _running_stores(nodes)
        if stat.full and not stat.has_no_disk
    ]


def single_copies(supply: Supply) -> Problem:
    """Report that the last working disk of a mirrored pair takes the writes alone."""
    fact = f"new data{supply.in_class} has only one copy"
    return Problem(
        kinds.PROFILE_UNFILLED,
        f"{fact}, because only one device of the mirrored pair works: bring back the other disk, "
        "or add one",
        Effect(Role.STORAGE, fact),
    )


def too_few_members(supply: Supply) -> Problem:
    """Report that writes wait although enough disks work, because no group has enough of them."""
    return Problem(
        kinds.WRITES_WAIT,
        f"no placement group{supply.in_class} has the {supply.storage_class.profile.parity + 1} "
        "working disks that a write needs: writes are blocked until you start the storage nodes "
        "that are down, or their data is rebuilt (cfs node out)",
        _BLOCKED,
    )


def complaints(
    node_records: Iterable[NodeRecord], nodes: Iterable[NodeStatus]
) -> tuple[tuple[Problem, ...], tuple[Problem, ...]]:
    """Return the storage nodes' warnings about their disks, as troubles and notes.

    A disk that is out of use is only noted once the cluster no longer misses its data. So is the
    rebuild of an index, which is over.
    """
    by_id = {record.node.node_id: record for record in node_records}
    troubles: list[Problem] = []
    notes: list[Problem] = []
    for node, stat in _running_stores(nodes):
        record = by_id.get(node.node_id)
        is_missed = record is None or disks_lacking(record, stat) or lacks_fragments(record, stat)
        in_use = {disk.name for disk in stat.disks if disk.usable}
        for warning, code in stat.coded_warnings:
            link: Cause | None = None
            is_trouble = code.kind != WarningKind.REBUILT
            if code.disk not in in_use:
                is_needed = record is None or _may_be_lacking(record, stat, code.disk_id)
                drive = next((min(g) for g in stat.disk_groups if code.disk_id in g), b"")
                role = Role.STORAGE if is_needed else None
                link = Cause(role, node.node_id, code.disk, drive=drive)
                is_trouble = bool(is_missed)
            elif code.kind == WarningKind.FULL:
                link = Cause(None, node.node_id, code.disk, is_full=True)
            problem = Problem(kinds.DISK_COMPLAINT, f"storage node {node.name}: {warning}", link)
            (troubles if is_trouble else notes).append(problem)
    return tuple(troubles), tuple(notes)


def _may_be_lacking(record: NodeRecord, stat: StoreStat, disk_id: bytes) -> bool:
    """Return whether a disk that is out of use may be one whose data has not been rebuilt."""
    lacking = set(record.disks).difference(stat.usable_disks)
    is_unknown = not disk_id or not lacking.isdisjoint(vacancies(1))
    return disk_id in lacking or (is_unknown and bool(lacking))


def _running_stores(nodes: Iterable[NodeStatus]) -> Iterator[tuple[NodeStatus, StoreStat]]:
    """Yield the storage nodes whose last heartbeat still describes them."""
    for node in nodes:
        if node.state not in _OFFLINE and node.heartbeat and node.heartbeat.store is not None:
            yield node, node.heartbeat.store


def losses(records: Iterable[NodeRecord], nodes: Iterable[NodeStatus]) -> tuple[Problem, ...]:
    """Report storage nodes that may lack fragments, until a repair has compared them."""
    stores = {node.node_id: stat for node, stat in _running_stores(nodes)}
    return tuple(
        Problem(
            kinds.FRAGMENTS_LOST,
            (
                f"storage node {r.node.name} may have lost fragments, and does not count as "
                "redundancy: wait until the repair has checked it (cfs "
                "admin jobs)"
            ),
            Cause(Role.STORAGE, 0 if r.is_suspected else r.node.node_id),
        )
        for r in records
        if (stats := stores.get(r.node.node_id)) is not None and lacks_fragments(r, stats)
    )


def unclean_stops(
    records: Iterable[NodeRecord], nodes: Iterable[NodeStatus]
) -> tuple[Problem, ...]:
    """Report the running storage nodes that were not compared since a crash or a power failure."""
    stores = {node.node_id: stat for node, stat in _running_stores(nodes)}
    names = [
        r.node.name
        for r in records
        if r.is_unconfirmed
        and (stats := stores.get(r.node.node_id)) is not None
        and not lacks_fragments(r, stats)
    ]
    message = (
        f"the disks of {join_names(names)} were not shut down cleanly, and do not count as "
        "redundancy until their fragments are checked: wait for the repair (cfs admin jobs), "
        "which first waits for missing nodes and disks"
    )
    return (Problem(kinds.FRAGMENTS_LOST, message),) if names else ()


def group_name(group: int) -> str:
    """Return the display name of a Raft group."""
    return "the root group" if group == 0 else f"shard {group - 1}"


def client_losses(shards: Iterable[Mapping[str, LossReport]]) -> tuple[Problem, ...]:
    """Report the clients that recently lost changes or locks, given what each shard has heard."""
    latest: dict[str, LossReport] = {}
    for reports in shards:
        for name, report in reports.items():
            if name not in latest or report.age_s < latest[name].age_s:
                latest[name] = report
    names = sorted(latest, key=lambda name: (latest[name].age_s, name))
    messages = []
    for name in names[:NAMES_MAX]:
        report = latest[name]
        counts = {"unsynced changes to": report.changed, "its locks on": report.locked}
        lost = " and ".join(f"{what} {n} file{'s' * (n > 1)}" for what, n in counts.items() if n)
        messages.append(
            f"client {name} lost {lost}, most recently {report.age_s // 60} min ago (inode "
            f"{', '.join(map(str, report.inos))}): run `cfs status` on its machine for the "
            "paths and the stopped programs; its log lists them all"
        )
    if others := names[NAMES_MAX:]:
        messages.append(f"{join_names(others)} also lost changes or locks: see their logs")
    return tuple(Problem(kinds.CLIENT_LOSSES, message) for message in messages)
