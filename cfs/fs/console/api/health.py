"""Routes for the cluster's status, performance and events."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import zip_longest

import msgspec
from msgspec.structs import replace

from cfs.core.api import admin, root
from cfs.core.api.gateways import AddressStatus, GatewayStatus
from cfs.core.api.tier import TierSummary
from cfs.core.api.workers import WorkerStatus
from cfs.fs.console.performance import PerformanceSample
from cfs.fs.console.routing import Call, Input, Routes
from cfs.fs.display import tolerance
from cfs.fs.display.totals import totals, with_domains
from cfs.fs.root.reports.declarations import PROBLEM_KINDS
from cfs.fs.root.runtime.problems import Kind, Severity

routes = Routes()
_KINDS = {kind.name: kind for kind in PROBLEM_KINDS}
_UNKNOWN = Kind(
    name="unknown",
    severity=Severity.WARNING,
    fact="the cluster reports a problem",
    action="run cfs status",
)


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """A problem of the cluster, and the usual remedy for its kind."""

    kind: str
    severity: Severity
    message: str
    remedy: str


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """A data disk. Sizes are in bytes, without the reserved space."""

    name: str
    size: int
    free: int
    usable: bool
    draining: bool


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A node, with the figures of its last heartbeat."""

    name: str
    role: str
    state: str
    domain: str
    address: str
    root_leader: bool
    seen_ms_ago: int | None
    version: str = ""
    memory: int = 0
    stored: int = 0
    replicas: int = 0
    leads: int = 0
    disks: tuple[Disk, ...] = ()


class Worker(msgspec.Struct, frozen=True, kw_only=True):
    """A background worker of the root leader."""

    name: str
    state: str
    failing: bool
    detail: str


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster. `bytes` has the same totals as in `cfs status --json`."""

    cluster: str
    health: str
    level: int
    profile: str
    primary: str
    """The name of the primary site if this one is read-only."""
    storage_survives: int | None
    disks_survive: int | None
    """Set if storage nodes hold several fragments of a segment, on separate disks."""
    metadata_survives: int | None
    can_lose: str
    """These figures in words, as in `cfs status`; empty if they are unknown or negative."""
    remarks: list[str]
    """Sentences that qualify `can_lose`, as on nodes whose disks share a device."""
    weaker: str
    """`data` or `metadata`, whichever survives fewer failures; empty if they are equal."""
    metadata_replicas: int
    """The fewest replicas that the root group or a shard has been assigned."""
    problems: list[Problem]
    causes: list[Problem]
    """The problems condensed to one for each failed disk, node or machine, as in `cfs status`."""
    bytes: dict[str, int]
    nodes: list[Node]
    workers: list[Worker]
    gateways: list[GatewayStatus]
    service_addresses: tuple[AddressStatus, ...]
    tier: TierSummary | None


class Performance(msgspec.Struct, frozen=True, kw_only=True):
    """Recent samples, oldest first."""

    samples: tuple[PerformanceSample, ...]


@routes.query("/status", "viewer")
async def get_status(call: Call, _request: Input) -> Status:
    """Get health, problems, capacity, nodes and gateways."""
    status = await call.cluster.status()
    problems = [
        _problem(call, message, _KINDS.get(kind, _UNKNOWN))
        for message, kind in zip_longest(status.problems, status.problem_kinds, fillvalue="")
    ]
    return Status(
        cluster=status.map.name,
        health=status.health,
        level=status.map.level,
        profile=f"{status.map.profile.data}+{status.map.profile.parity}",
        primary=status.map.follows,
        storage_survives=status.survives,
        disks_survive=status.disks_survive,
        metadata_survives=status.meta_survives,
        can_lose=tolerance.describe(status),
        remarks=tolerance.remarks(status),
        weaker=status.weaker,
        metadata_replicas=min((len(group.voters) for group in status.map.groups), default=0),
        problems=sorted(problems, key=_rank),
        causes=sorted(_causes(call, status, problems), key=_rank),
        bytes=totals(status),
        nodes=[_node(node, domain, status.leader) for node, domain in with_domains(status)],
        workers=[_worker(call, worker) for worker in status.workers],
        gateways=[_gateway(call, gateway) for gateway in status.gateways],
        service_addresses=status.addresses,
        tier=status.tier,
    )


@routes.query("/performance", "viewer")
async def get_performance(call: Call, _request: Input) -> Performance:
    """Get up to ten minutes of throughput and latency.

    Sampling starts with the first request, and stops ten minutes after the last.
    """
    return Performance(samples=call.cluster.sampler.read())


@routes.query("/events", "operator")
async def list_events(call: Call, _request: Input) -> admin.Events:
    """List the latest cluster events."""
    return await call.command(admin.EventList())


def _problem(call: Call, message: str, kind: Kind) -> Problem:
    shown = message if kind.shown_to_viewers else call.private(message) or kind.fact
    return Problem(kind=kind.name, severity=kind.severity, message=shown, remedy=kind.action)


def _causes(call: Call, status: root.Status, problems: list[Problem]) -> Iterator[Problem]:
    """Yield the condensed lines. One that stands for several problems is as severe as the worst."""
    if not status.cause_kinds:
        yield from problems
        return
    lines = zip(status.problems, problems, strict=False)
    absorbed = [problem for line, problem in lines if line not in status.causes]
    for line, kind in zip(status.causes, status.cause_kinds, strict=True):
        cause = _problem(call, line, _KINDS.get(kind, _UNKNOWN))
        worst = cause if line in status.problems else min([cause, *absorbed], key=_rank)
        yield msgspec.structs.replace(cause, severity=worst.severity)


def _rank(problem: Problem) -> int:
    return list(Severity).index(problem.severity)


def _node(status: root.NodeStatus, domain: str, leader: int) -> Node:
    node = Node(
        name=status.name,
        role=status.role,
        state=status.state,
        domain=domain,
        address=status.address,
        root_leader=status.node_id == leader,
        seen_ms_ago=status.seen_ms_ago,
    )
    if (beat := status.heartbeat) is None:
        return node
    disks = tuple(
        Disk(
            name=disk.name,
            size=disk.size - disk.reserve,
            free=disk.free,
            usable=disk.usable,
            draining=disk.draining,
        )
        for disk in (beat.store.disks if beat.store else ())
    )
    return replace(
        node,
        version=beat.version,
        memory=beat.rss_anon,
        disks=disks,
        replicas=len(beat.groups),
        leads=sum(group.role == "leader" for group in beat.groups),
        stored=beat.store.allocated if beat.store else beat.meta_state_bytes,
    )


def _worker(call: Call, worker: WorkerStatus) -> Worker:
    state = worker.state if worker.state.isalpha() else call.private(worker.state) or "working"
    detail = call.private(worker.last_error or worker.progress)
    return Worker(name=worker.name, state=state, failing=bool(worker.last_error), detail=detail)


def _gateway(call: Call, gateway: GatewayStatus) -> GatewayStatus:
    def error(text: str) -> str:
        return text and (call.private(text) or "failing")

    services = tuple(replace(service, error=error(service.error)) for service in gateway.services)
    return replace(gateway, services=services, error=error(gateway.error))
