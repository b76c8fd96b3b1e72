"""Decides whether an S3 gateway and its cluster can serve, for MinIO's health checks.

The cluster's abilities follow from the nodes that the root leader hears. Damage to single files and
reduced redundancy do not count: a load balancer would otherwise turn them into an outage.
"""

from __future__ import annotations

import ipaddress
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress

import trio

from cfs.core.api.cluster import NodeState
from cfs.core.api.root import Status
from cfs.core.errors import CfsError, NotFound
from cfs.fs.gateway.s3.api.minio_paths import Ability, Diagnosis
from cfs.fs.root.cluster.health import survival
from cfs.fs.root.cluster.maintenance.machines import find_machine

STATUS_S = 3.0
"""How long a check waits for the root leader: longer than an election takes."""
FRESH_S = 2.0
"""How long one status serves all checks, which any client can send."""
_SERVING = (NodeState.IN, NodeState.DRAINING)


class Health:
    """The health checks of the gateway with a member name.

    `stall` returns why its file operations are stalled, or "".
    """

    def __init__(
        self, name: str, stall: Callable[[], str], fetch: Callable[[], Awaitable[Status]]
    ) -> None:
        self._name = name
        self._stall = stall
        self._fetch = fetch
        self._status: Status | None = None
        self._fetched_at = -math.inf
        self._fetching = trio.Lock()

    async def diagnose(self, ability: Ability, leaving: bool) -> Diagnosis:  # noqa: FBT001 - a port
        """Implement `minio_paths.Diagnose`."""
        if (stall := self._stall()) or ability is Ability.SERVE:
            return Diagnosis(stall)
        status = await self._recent_status()
        if status is None:
            return Diagnosis("the cluster has no leader that this gateway can reach")
        failed = _failed(status) | (self._neighbours(status) if leaving else set())
        fault = _fault(status, ability, failed)
        profile = status.map.profile
        return Diagnosis(
            f"without this machine, {fault}" if fault and leaving else fault,
            profile.data if ability is Ability.READ else profile.parity + 1,
        )

    async def _recent_status(self) -> Status | None:
        async with self._fetching:
            if trio.current_time() >= self._fetched_at + FRESH_S:
                self._status = None
                with trio.move_on_after(STATUS_S), suppress(CfsError):
                    self._status = await self._fetch()
                self._fetched_at = trio.current_time()
            return self._status

    def _neighbours(self, status: Status) -> set[int]:
        """Return the nodes, with their shard processes, that run on the gateway's machine."""
        nodes = status.map.nodes
        here = {node.node_id for node in nodes if _is_loopback(node.host)}
        with suppress(NotFound):
            here |= {node.node_id for node in find_machine(self._name, nodes, ()).nodes}
        return {node.node_id for node in nodes if node.main_id in here}


def _failed(status: Status) -> set[int]:
    stores = survival.stores_of(status.nodes)
    return {node.node_id for node in status.map.nodes if node.state not in _SERVING} | {
        node_id for node_id, store in stores.items() if store and not store.usable_disks
    }


def _fault(status: Status, ability: Ability, failed: set[int]) -> str:
    cluster_map = status.map
    if any(
        2 * len(set(group.voters) - failed) <= len(group.voters) for group in cluster_map.groups
    ):
        return "the metadata has no quorum"
    if (survival.data_survives(cluster_map, failed) or 0) < 0:
        return "some data is unreadable"
    if ability is Ability.READ:
        return ""
    if cluster_map.follows:
        return "this site is a read-only secondary"
    return "" if survival.tolerates(cluster_map, failed) else "too few storage nodes take writes"


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
