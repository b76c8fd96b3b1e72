"""Adds up the load and the stored bytes of each volume, from the reports of all nodes.

Nothing is stored or done periodically. A new root leader starts without debts, and asks each
storage node for its stored bytes. A node that is down counts with its last report until it is out.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.loads import GetStanding, Load, ReportLoad, Standing, Standings
from cfs.core.api.methods import ROOT_LOAD, ROOT_STANDING
from cfs.core.api.quota import UNLIMITED, VOLUME, Domain
from cfs.core.api.volumes import Limits, Volume
from cfs.core.errors import Refused
from cfs.core.place import classes
from cfs.core.root import quotas, volumes
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.namespace.quotas import Quotas
from cfs.fs.root.runtime.replica import RootReplica
from cfs.net.handlers import Context, Handler, handles
from cfs.net.meter import Debt

CREDIT_S = 1.5
"""The unused time that a limit may spend later. It evens out reports and write-back."""
QUOTA_FACTOR = 4
QUOTA_SPARE_BYTES = 8 << 30
"""The default limit of stored bytes: this beyond `QUOTA_FACTOR` times the quota's raw size.

That leaves room for snapshots, and for overwritten data until it is collected.
"""
OVERDRAWN_GRACE_S = 60.0
"""How long the storage nodes still accept the dirty data of an overdrawn volume's clients."""
_SERVING = (NodeState.IN, NodeState.DRAINING)


@dataclass(slots=True)
class VolumeLoad:
    """A volume's raw space, and the work for its tenants since this leader's election."""

    stored_bytes: int = 0
    operations: int = 0
    bytes: int = 0
    throttled: int = 0


@dataclass(slots=True)
class _Debts:
    limits: Limits
    operations: Debt = field(default_factory=Debt)
    bytes: Debt = field(default_factory=Debt)


class VolumeLoads:
    """The root leader's account of all volumes."""

    def __init__(self, replica: RootReplica, view: ClusterView, usage: Quotas) -> None:
        self._usage = usage
        self._replica = replica
        self._view = view
        self._term = self._epoch = -1
        self._loads: defaultdict[int, VolumeLoad] = defaultdict(VolumeLoad)
        self._debts: dict[int, _Debts] = {}
        self._stored: dict[int, Counter[int]] = {}
        """The bytes of each volume, by storage node."""
        self._unreported: set[int] = set()
        self.handlers: Mapping[str, Handler] = {
            **handles(ROOT_LOAD, self._report),
            **handles(ROOT_STANDING, self._get),
        }

    def of(self, number: int) -> VolumeLoad:
        """Return a volume's figures; they are zero unless this node is the root leader."""
        if not self._replica.leads:
            return VolumeLoad()
        self._follow()
        return self._loads.get(number) or VolumeLoad()

    def limits_of(self, volume: Volume) -> Limits:
        """Return a volume's limits, with the default for stored bytes if it has a quota."""
        if volume.limits.stored_bytes:
            return volume.limits
        quota = quotas.find(self._replica.state, Domain(VOLUME, volume.number))
        if quota is None or quota.bytes_hard == UNLIMITED:
            return volume.limits
        raw = math.ceil(quota.bytes_hard * classes.expansion(self._view.map))
        stored = min(quotas.LIMIT_MAX, QUOTA_FACTOR * raw + QUOTA_SPARE_BYTES)
        return replace(volume.limits, stored_bytes=stored)

    def _report(self, context: Context, request: ReportLoad, _payload: Any) -> Standings:
        self._follow()
        node, peer = self._view.node(request.node_id), context.peer
        if node is None or (node.member_name, node.role) != (peer.name, peer.role):
            raise Refused(f"{peer.role} {peer.name} is not node {request.node_id}")
        counts = node.role == Role.STORAGE and node.state != NodeState.OUT
        if counts and request.is_whole:
            self._forget(node.node_id)
            self._stored[node.node_id] = Counter()
            self._unreported.discard(node.node_id)
        if (held := self._stored.get(node.node_id)) is not None:
            for number, stored in request.stored.items():
                self._loads[number].stored_bytes += stored - held[number]
                held[number] = stored
        return Standings(
            volumes={
                number: self._charge(number, load, is_node=True)
                for number, load in request.loads.items()
            },
            wants_whole=counts and held is None,
        )

    def _get(self, context: Context, request: GetStanding, _payload: Any) -> Standing:
        self._follow()
        if not context.peer.scope.covers(request.volume):
            return Standing()
        return self._charge(request.volume, Load())

    def _charge(self, number: int, load: Load, *, is_node: bool = False) -> Standing:
        """Add work to a volume's totals and debts, and return its standing."""
        volume = volumes.find(self._replica.state, number) if 0 < number < 1 << 16 else None
        if volume is None:
            return Standing()
        total, now = self._loads[number], trio.current_time()
        total.operations += load.operations
        total.bytes += load.bytes
        total.throttled += load.throttled
        debts = self._debts.get(number)
        if debts is None or debts.limits != volume.limits:
            debts = self._debts[number] = _Debts(volume.limits)
        else:  # work under other limits is no debt
            debts.operations.charge(load.operations, debts.limits.operations_per_s, now - CREDIT_S)
            debts.bytes.charge(load.bytes, debts.limits.bytes_per_s, now - CREDIT_S)
        limits, since = self.limits_of(volume), self._usage.overdrawn.get(number, math.inf)
        if now >= since + OVERDRAWN_GRACE_S * is_node:  # a client shows its limit in `df`
            limits = replace(limits, stored_bytes=1 if is_node else max(1, total.stored_bytes))
        return Standing(
            limits=limits,
            operations_debt_s=debts.operations.seconds(now),
            bytes_debt_s=debts.bytes.seconds(now),
            stored_bytes=total.stored_bytes,
            is_partial=bool(self._unreported),
        )

    def _follow(self) -> None:
        """Start over in a new term, and drop the nodes that are out. Raises NotLeader."""
        term, cluster_map = self._replica.require().term, self._view.map
        if term != self._term:
            self._term, self._epoch = term, -1
            self._loads.clear()
            self._debts.clear()
            self._stored.clear()
        if cluster_map.epoch != self._epoch:
            self._epoch = cluster_map.epoch
            states = {n.node_id: n.state for n in cluster_map.nodes if n.role == Role.STORAGE}
            for node_id in list(self._stored):
                if states.get(node_id, NodeState.OUT) == NodeState.OUT:
                    self._forget(node_id)
            serving = {node_id for node_id, state in states.items() if state in _SERVING}
            self._unreported = serving - self._stored.keys()

    def _forget(self, node_id: int) -> None:
        for number, stored in self._stored.pop(node_id, Counter()).items():
            self._loads[number].stored_bytes -= stored
