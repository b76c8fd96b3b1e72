"""Decides whether another storage node may overwrite a local fragment.

Stored fragments are immutable and acknowledged, so another node's claim that one is wrong is not
enough. Either the local checksums must show damage, or the root leader must have assigned the
segment's repair to that node (a deep scrub finds fragments that have valid checksums but are
inconsistent).

A root leader of an older release does not report the assignment; the other node is then trusted.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from cfs.core.api import root
from cfs.core.api.cluster import ClusterMap, Role
from cfs.core.api.methods import ROOT_MAP, Method, ReplyT, RequestT
from cfs.core.errors import Refused
from cfs.fs.store.committer import Committer

CALL_TIMEOUT_S = 5.0


class Leader(Protocol):
    """An RPC client for the cluster leader."""

    async def call(
        self, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
    ) -> ReplyT:
        """Call the cluster leader. Raises CfsError."""
        ...


class Replacements:
    """Authorises other nodes' requests to overwrite local fragments."""

    def __init__(self, *, leader: Leader, cluster_map: Callable[[], ClusterMap]) -> None:
        self._leader = leader
        self._cluster_map = cluster_map

    async def check(self, committer: Committer, segment: bytes, index: int, requester: str) -> None:
        """Raise Refused unless the requesting storage node may overwrite this local fragment."""
        disk = committer.disk
        entry, damage = await committer.read(disk.damage_of, segment, index)
        if entry is None or damage:
            return
        cluster_map = self._cluster_map()
        request = root.GetMap(have_epoch=cluster_map.epoch, repairing=segment)
        repairer = (await self._leader.call(ROOT_MAP, request, timeout_s=CALL_TIMEOUT_S)).repairer
        nodes = [
            n.node_id for n in cluster_map.nodes if n.role == Role.STORAGE and n.name == requester
        ]
        if repairer != root.NOT_REPORTED and repairer not in nodes:
            raise Refused(
                f"fragment {segment.hex()}.{index} is intact on {disk.name}, and the "
                f"root leader has not asked {requester} to repair it: run cfs admin scrub "
                "--deep"
            )
