"""Reduces the cluster status to what a member that does not reach all volumes may know.

The texts of problems, jobs and gateways can name any volume's paths and clients. A member of the
default volume gets them only where they are known to concern nothing but the nodes. A tenant gets
the health and the nodes' states, which it would notice anyway, and its own volume's usage.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cfs.core.api.gateways import GatewayStatus
from cfs.core.api.root import FreeSpace, NodeStatus, Status
from cfs.fs.root.cluster.health import causes
from cfs.fs.root.runtime.problems import Problem

_ASK = "an administrator's cfs status has the details"


def for_default_volume(status: Status, problems: Iterable[Problem]) -> Status:
    """Return the status without the names of volumes, or of their paths and members."""
    reduced = [Problem(problem.kind, _for_clients(problem), problem.link) for problem in problems]
    shown = {str(problem): problem.kind for problem in reduced}
    condensed = causes.lines(status.map, reduced)
    return replace(
        status,
        nodes=tuple(map(_without_clients, status.nodes)),
        problems=tuple(shown),
        problem_kinds=tuple(kind.name for kind in shown.values()),
        causes=tuple(condensed),
        cause_kinds=tuple(condensed.values()),
        workers=tuple(
            replace(worker, progress="", last_error=worker.last_error and f"it failed; {_ASK}")
            for worker in status.workers
        ),
        gateways=tuple(map(_without_shares, status.gateways)),
    )


def for_tenant(
    status: Status, volume: str, problems: Sequence[Problem], *, logical_bytes: int, inodes: int
) -> Status:
    """Return a status that has only the nodes' states, the health, and the state of one volume."""
    return Status(
        map=status.map,
        leader=status.leader,
        nodes=tuple(replace(node, heartbeat=None) for node in status.nodes),
        logical_bytes=logical_bytes,
        inodes=inodes,
        inline_bytes=0,
        health=status.health,
        survives=status.survives,
        disks_survive=status.disks_survive,
        meta_survives=status.meta_survives,
        problems=tuple(map(str, problems)),
        problem_kinds=tuple(problem.kind.name for problem in problems),
        volume=volume,
    )


def space_for_tenant(space: FreeSpace) -> FreeSpace:
    """Return the space without the inodes, and too coarse to show the size of another's write."""
    classes = tuple(replace(each, free=_coarse(each.free)) for each in space.classes)
    return replace(space, free=_coarse(space.free), inodes=0, classes=classes)


def _for_clients(problem: Problem) -> str:
    return str(problem) if problem.kind.shown_to_clients else f"{problem.kind.fact}; {_ASK}"


def _coarse(free: int) -> int:
    """Round down to ten significant bits, so that a nearly full cluster is still shown exactly."""
    shift = max(0, free.bit_length() - 10)
    return free >> shift << shift


def _without_clients(node: NodeStatus) -> NodeStatus:
    if node.heartbeat is None:
        return node
    heartbeat = replace(node.heartbeat, older_mounts=(), native_clients=(), python_clients=())
    return replace(node, heartbeat=heartbeat)


def _without_shares(gateway: GatewayStatus) -> GatewayStatus:
    services = tuple(
        replace(service, clients=(), missing=(), domain=None, error=service.error and _ASK)
        for service in gateway.services
    )
    return replace(gateway, services=services)
