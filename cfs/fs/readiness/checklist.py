"""The production checklist: each check maps facts about a cluster to a verdict and a remedy.

A check passes only on evidence. The saved master key must decrypt the cluster's current secrets,
and the backup is read from its destination. Nothing in the cluster is changed.
"""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass

from cfs.core import levels
from cfs.core.api.admin import SiteStatusReply
from cfs.core.api.cluster import Node, NodeState, Role
from cfs.core.api.root import Status
from cfs.core.errors import CfsError
from cfs.core.ids import volume_of_key
from cfs.core.kv import Reader
from cfs.core.place import classes, stacking
from cfs.core.place.domains import SEPARATOR
from cfs.core.place.replicas import REPLICAS_MAX
from cfs.core.root import records
from cfs.core.root.machine import read_secret, read_volume_keys
from cfs.core.root.map import read_map
from cfs.core.root.settings import read_settings
from cfs.core.root.sites import SiteRole
from cfs.core.root.volume_removal import removed
from cfs.core.times import is_future
from cfs.fs.backup.manifest import Header
from cfs.fs.backup.writer import incompleteness
from cfs.fs.display import tolerance
from cfs.fs.membership.trusted_clock import SKEW_MS_MAX
from cfs.fs.recovery.format import find_master_key, read_manifest, root_state
from cfs.fs.recovery.port import Objects
from cfs.fs.root.cluster.health import conditions, kinds, skew, survival
from cfs.fs.root.cluster.health.detector import used_of
from cfs.fs.root.cluster.keys.master import fingerprint
from cfs.fs.root.runtime.vault import Vault
from cfs.net import native
from cfs.net.clocks import format_duration


class Result(enum.StrEnum):
    """The outcome of a production readiness check: pass, warn, fail or skip."""

    PASS = "pass"  # noqa: S105 - not a password
    WARN = "warn"
    FAIL = "fail"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The finding of a production readiness check, and the remedy."""

    result: Result
    detail: str
    fix: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """The facts about a cluster that the production readiness checks examine."""

    status: Status
    site: SiteStatusReply
    state: Reader
    """A reader of the cluster-wide state that the root Raft group currently stores."""
    now_ms: int
    backups: Objects | None
    saved_key: bytes | None
    backup_age_max_s: int
    lag_max_s: int
    full_backup: Callable[[], Header | None] = lambda: None
    """Checks the newest full backup at the destination and returns its header, if there is one."""


def evaluate(facts: Facts, skipped: Collection[str] = ()) -> dict[str, Verdict]:
    """Run the production readiness checks in order; a check fails if its input is unreadable."""
    verdicts = {}
    for name, check in CHECKS.items():
        try:
            verdicts[name] = Verdict(Result.SKIP, "skipped") if name in skipped else check(facts)
        except (CfsError, OSError) as error:
            verdicts[name] = Verdict(Result.FAIL, "could not be verified", str(error))
    return verdicts


def backup_obstacle(saved: Reader, current: Reader) -> str:
    """Return why a metadata backup cannot be restored into this cluster; empty if it can.

    `saved` holds the backup's records of the root Raft group.
    """
    then, now = read_map(saved), read_map(current)
    if then is None or now is None or then.cluster_id != now.cluster_id:
        return "belongs to another cluster"
    if then.authority != now.authority:
        return "predates a rotation of the CA"
    retired, gone = set(read_volume_keys(saved)) - set(read_volume_keys(current)), removed(current)
    if any(volume_of_key(version) not in gone for version in retired):
        return "predates a re-encryption of the data"
    return ""


def _health(facts: Facts) -> Verdict:
    status = facts.status
    if status.health != "ok":
        return Verdict(Result.FAIL, f"health is {status.health}", "\n".join(status.summary))
    count = sum(not node.parent for node in status.map.nodes)
    return Verdict(Result.PASS, f"health is ok, with {count} nodes")


def _quorum(facts: Facts) -> Verdict:
    status = facts.status
    left = min(survival.voters_left(status.map, status.nodes).values(), default=0)
    if left < 1:
        return Verdict(
            Result.FAIL,
            "the failure of one metadata node would stop the cluster",
            "run three metadata nodes: start those that are down, or add machines with "
            "cfs node token --role meta",
        )
    detail = f"every Raft group can lose {left} of its metadata nodes"
    if status.weaker:
        data = max(0, status.survives or 0)
        detail += f", and the data {data} of its storage nodes: {status.weaker} is the weaker"
    if status.weaker != "metadata" or left >= REPLICAS_MAX // 2:
        return Verdict(Result.PASS, detail)
    fix = "run five metadata nodes, and then cfs admin set meta_replicas 5"
    return Verdict(Result.WARN, detail, fix)


def _domains(facts: Facts) -> Verdict:
    cluster_map = facts.status.map
    profile = f"{cluster_map.profile.data}+{cluster_map.profile.parity}"
    if not cluster_map.profile.parity:
        return Verdict(
            Result.FAIL,
            f"profile {profile} stores data without redundancy",
            "add machines or disks, then run cfs admin profile set 2+1",
        )
    count = len({node.domain for node in _nodes(facts) if node.role == Role.STORAGE})
    is_stacked = stacking.is_stacked(cluster_map.placement)
    if count < cluster_map.profile.total and not is_stacked:
        return Verdict(
            Result.FAIL,
            f"profile {profile} needs {cluster_map.profile.total} failure domains, and has {count}",
            "add storage nodes on other machines: cfs node token --role storage",
        )
    for each in classes.all_classes(cluster_map):
        count_of_class = len(classes.domains_for(_nodes(facts), each, *NodeState))
        if count_of_class <= (copies := each.profile.parity + 1) and not is_stacked:
            return Verdict(
                Result.FAIL,
                f"one failure blocks the writes of the class {classes.shown(each.name)}: they "
                f"need {copies} failure domains, and it has {count_of_class}",
                "add storage nodes on another machine, or use a profile with less parity",
            )
    losses = tolerance.of_data(facts.status, facts.status.survives, facts.status.disks_survive)
    machines: dict[str, set[int]] = defaultdict(set)
    racks: dict[str, set[int]] = defaultdict(set)
    for node in _nodes(facts):
        machines[f"host {node.host}"].add(node.node_id)
        machines[f"domain {node.domain}"].add(node.node_id)
        parts = node.domain.split(SEPARATOR)
        for depth in range(1, len(parts)):
            racks[SEPARATOR.join(parts[:depth])].add(node.node_id)
    for result, units in ((Result.FAIL, machines), (Result.WARN, racks)):
        if critical := [n for n, ids in units.items() if not survival.tolerates(cluster_map, ids)]:
            return Verdict(
                result,
                f"single points of failure: {conditions.join_names(critical)}; the data can "
                f"lose {losses}",
                "spread the nodes over more machines, racks or zones, and give the nodes of one "
                "machine the same domain: cfs node set NAME --domain ZONE/RACK/HOST",
            )
    if shared := tolerance.shared_devices(facts.status):
        return Verdict(Result.FAIL, shared, "give each storage node devices of its own")
    disks = tolerance.disks_survived(facts.status) or 0
    detail = f"profile {profile} on {count} failure domains; any one may fail"
    return Verdict(Result.PASS, detail + f", or any {disks} disks" * (disks > 1))


def _clocks(facts: Facts) -> Verdict:
    processes = {node.node_id for node in facts.status.map.nodes if node.parent}
    nodes = [node for node in facts.status.nodes if node.node_id not in processes]
    if wrong := skew.skews(nodes):
        return Verdict(Result.FAIL, "the clocks of the nodes differ", "\n".join(wrong))
    silent = [
        node.name
        for node in nodes
        if not (node.heartbeat and node.heartbeat.now_ms)
        or (node.seen_ms_ago or 0) >= skew.SILENT_MS
    ]
    if silent:
        detail = f"no time was reported by {conditions.join_names(silent)}"
        return Verdict(Result.WARN, detail, "start or upgrade those nodes")
    return Verdict(Result.PASS, f"all clocks are within {SKEW_MS_MAX // 1000} s of the median")


def _certificates(facts: Facts) -> Verdict:
    if expiring := conditions.expiring(facts.state, facts.status.nodes, facts.now_ms):
        return Verdict(Result.FAIL, "node certificates are not being renewed", "\n".join(expiring))
    expiry: dict[str, int] = defaultdict(int)
    for row in records.get_all(facts.state, records.CertificateRecord, records.CERTIFICATE_PREFIX):
        if not row.revoked:
            member = f"{row.role} {row.name}"
            expiry[member] = max(expiry[member], row.expires_ms)
    if expired := [member for member, at_ms in expiry.items() if at_ms < facts.now_ms]:
        return Verdict(
            Result.WARN,
            f"expired, but still renewable: {conditions.join_names(expired)}",
            "revoke the members that will not return: cfs node revoke --name NAME",
        )
    left = format_duration((min(expiry.values(), default=facts.now_ms) - facts.now_ms) / 1000)
    return Verdict(Result.PASS, f"{len(expiry)} members; the first certificate expires in {left}")


def _keys(facts: Facts) -> Verdict:
    fix = (
        "save master.key of a metadata node off the cluster, or split it with cfs key split, and "
        "pass the copy or the shares with --master-key"
    )
    if facts.saved_key is None:
        if facts.backups is not None and find_master_key(facts.backups, facts.state):
            return Verdict(Result.PASS, f"the current master key is in {facts.backups.location}")
        return Verdict(Result.FAIL, "no saved master key was verified", fix)
    name = fingerprint(facts.saved_key)
    secret = read_secret(facts.state, records.SECRET_CA)
    if not Vault.can_unwrap(facts.saved_key, records.SECRET_CA, secret):
        return Verdict(Result.FAIL, f"the saved key {name} is not the current master key", fix)
    return Verdict(Result.PASS, "the saved master key decrypts the cluster's secrets")


def _backup(facts: Facts) -> Verdict:
    if (header := facts.full_backup()) is not None:
        return _full_backup(facts, header)
    fix = "run cfs backup create DEST and cfs backup schedule DEST, and pass DEST with --backup"
    if facts.backups is None:
        return Verdict(Result.FAIL, "no backup was verified", fix)
    manifest = read_manifest(facts.backups)
    if obstacle := backup_obstacle(root_state(facts.backups, manifest), facts.state):
        return Verdict(Result.FAIL, f"the newest backup {obstacle}", fix)
    age = _backup_age(facts, "backup", manifest["made_ms"], fix)
    if age.result != Result.PASS:
        return age
    detail = f"{age.detail}, but it holds only metadata: no backup of the file data was verified"
    return Verdict(Result.WARN if facts.site.peer else Result.FAIL, detail, fix)


def _full_backup(facts: Facts, header: Header) -> Verdict:
    fix = "run cfs backup create DEST, and cfs backup schedule DEST"
    if header.cluster_id != facts.status.map.cluster_id.hex():
        return Verdict(Result.FAIL, "the newest backup belongs to another cluster", fix)
    if problem := incompleteness(header):
        return Verdict(Result.FAIL, problem, fix)
    return _backup_age(facts, "full backup", header.taken_ms, fix)


def _backup_age(facts: Facts, kind: str, taken_ms: int, fix: str) -> Verdict:
    if is_future(taken_ms, facts.now_ms):
        return Verdict(Result.FAIL, f"the newest {kind} is dated in the future", fix)
    age_s = max(0, facts.now_ms - taken_ms) / 1000
    detail = f"the newest {kind} is {format_duration(age_s)} old"
    if age_s > facts.backup_age_max_s:
        limit = format_duration(facts.backup_age_max_s)
        return Verdict(Result.FAIL, f"{detail}; the limit is {limit}", fix)
    return Verdict(Result.PASS, detail)


def _space(facts: Facts) -> Verdict:
    fix = "delete data, or add disks or storage nodes"
    beats = {node.name: node.heartbeat for node in facts.status.nodes if node.heartbeat}
    if full := [name for name, beat in beats.items() if beat.full]:
        detail = f"the metadata disk is full on {conditions.join_names(full)}"
        return Verdict(Result.FAIL, detail, "free or add space there")
    disks = [
        (used_of(disk), name)
        for name, beat in beats.items()
        for disk in (beat.store.disks if beat.store else ())
        if disk.usable
    ]
    if not disks:
        return Verdict(Result.FAIL, "no storage node reports a disk", "start or add storage nodes")
    used, name = max(disks)
    detail = f"the fullest disk, on {name}, is {100 * used:.0f} % full"
    settings = read_settings(facts.state)
    if used >= settings.critical_share:
        return Verdict(Result.FAIL, detail, fix)
    problems = zip(facts.status.problem_kinds, facts.status.problems, strict=False)
    if tight := [text for kind, text in problems if kind == kinds.REBUILD_WOULD_NOT_FIT.name]:
        return Verdict(Result.WARN, f"{detail}, and a rebuild would not fit", "\n".join(tight))
    if used >= settings.warn_share:
        return Verdict(Result.WARN, detail, fix)
    return Verdict(Result.PASS, detail)


def _replication(facts: Facts) -> Verdict:
    site = facts.site
    if not site.peer:
        return Verdict(
            Result.WARN,
            "there is no second site, so a disaster loses all changes since a backup",
            "add a secondary with cfs site invite, or rely on cfs backup schedule",
        )
    if site.role == SiteRole.ASIDE:
        return Verdict(Result.FAIL, "the sites have diverged", "run cfs failback")
    if site.paused:
        return Verdict(Result.FAIL, "replication is paused", "run cfs site resume")
    if site.full:
        return Verdict(Result.FAIL, "the secondary is full", "add storage to the secondary")
    if site.behind_ms is None:
        return Verdict(Result.FAIL, "there is no recovery point yet", "see cfs site status")
    detail = f"the replication lag is {format_duration(site.behind_ms / 1000)}"
    if site.behind_ms > 1000 * facts.lag_max_s:
        limit = format_duration(facts.lag_max_s)
        return Verdict(Result.FAIL, f"{detail}; the limit is {limit}", "see cfs site status")
    return Verdict(Result.PASS, detail)


def _versions(facts: Facts) -> Verdict:
    if mixed := conditions.versions(facts.status.nodes):
        return Verdict(Result.WARN, "the nodes run different releases", "\n".join(mixed))
    level, fixes = facts.status.map.level, {}
    if level < levels.newest():
        fixes[f"the feature level is {level} of {levels.newest()}"] = "run cfs admin upgrade finish"
    beats = [(node.name, node.heartbeat) for node in facts.status.nodes if node.heartbeat]
    slow = {name for name, beat in beats if not beat.native}
    slow |= {name for _, beat in beats for name in beat.python_clients}
    if slow:
        detail = f"the native engine is missing on {conditions.join_names(sorted(slow))}"
        fixes[detail] = f"{native.REMEDY}; see docs/install-from-source.md"
    if fixes:
        return Verdict(Result.WARN, "; ".join(fixes), "\n".join(fixes.values()))
    return Verdict(Result.PASS, f"all nodes run one release, at feature level {level}")


def _nodes(facts: Facts) -> list[Node]:
    return [node for node in facts.status.map.nodes if node.state != NodeState.OUT]


CHECKS: dict[str, Callable[[Facts], Verdict]] = {
    "health": _health,
    "quorum": _quorum,
    "domains": _domains,
    "clocks": _clocks,
    "certificates": _certificates,
    "keys": _keys,
    "backup": _backup,
    "space": _space,
    "replication": _replication,
    "versions": _versions,
}
