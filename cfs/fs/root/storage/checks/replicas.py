"""Compares the replicas of metadata groups, both their applied state and their on-disk data.

Replicas that applied the same entries have the same digest. Each replica keeps the digests of its
latest applied indexes, so even a busy group has an index that all replicas share. A replica is
faulty if it differs from a majority of all voters or fails its own recount. With `repair` it is
rebuilt from its peers. Without a majority nothing is changed, and an operator must investigate.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

import msgspec
import trio

from cfs.core.api.cluster import NodeState, ShardPlacement
from cfs.core.api.methods import META_DIGEST, META_REBUILD
from cfs.core.api.scrub import DigestOf, DigestReply, Finding, RebuildReplica
from cfs.core.errors import CfsError, Corrupt, DeadlineExceeded, Unavailable
from cfs.core.place.replicas import REPLICAS
from cfs.core.root.findings import FindingRecord
from cfs.fs.membership.view import ClusterView
from cfs.net.log import LOG
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks

CALL_TIMEOUT_S = 300.0
RECOUNT_TIMEOUT_S = 4 * 3600.0
"""The timeout for a replica to read its entire state. A lost connection ends the call sooner."""
POLL_S = 0.2
POLLS_MAX = 25
REBUILT_S = 120.0


class Comparison(msgspec.Struct, kw_only=True):
    """The result of comparing one Raft group's replicas."""

    findings: list[Finding] = []
    silent: list[int] = []
    """Nodes that did not answer."""
    is_complete: bool = False
    """Whether the digests of all voters were compared at a common index."""


class Replicas:
    """Compares the replicas of a Raft group and rebuilds faulty ones."""

    def __init__(self, *, view: ClusterView, calls: Calls) -> None:
        self._view = view
        self._calls = calls

    async def compare(
        self, group: ShardPlacement, *, recount: bool, log: bool, repair: bool
    ) -> Comparison:
        """Compare one Raft group's replicas. With `log`, the nodes also verify their logs."""
        verdict = Comparison()
        replies = await self._digests(group, recount=recount, log=log, repair_log=repair)
        verdict.silent = [v for v in group.voters if v not in replies]
        for node, reply in replies.items():
            if reply.log_damage:
                detail = reply.log_damage + ("; rewritten" * reply.log_repaired)
                verdict.findings.append(self._finding("log", node, -1, detail, reply.log_repaired))
        wrong = {n: r.damage for n, r in replies.items() if r.damage}
        differing, agreed, count = await self._differing(group, replies)
        verdict.is_complete = count == len(group.voters)
        wrong = {**differing, **wrong}
        for node, detail in wrong.items():
            repaired = False
            outcome = detail
            healthy = agreed and node in group.voters
            if repair and healthy and len(group.voters) - len(wrong) > len(group.voters) // 2:
                try:
                    await self._rebuild(group, node)
                    repaired = True
                    outcome += "; rebuilt from its peers"
                except CfsError as error:
                    outcome += f"; cannot be rebuilt now: {error}"
            elif len(group.voters) == 1:
                outcome += f"; {_remedy(group)}" * repair
            elif not agreed:
                outcome += "; no majority of replicas agrees, nothing was changed"
            verdict.findings.append(self._finding("replica", node, group.group, outcome, repaired))
        return verdict

    async def require_intact(self) -> None:
        """Verify all records of the groups with too few replicas, repairing them from a mirror.

        Raises Corrupt, or Unavailable if a replica does not answer.
        """
        for group in (g for g in self._view.map.groups if len(g.voters) < REPLICAS):
            replies = await self._digests(group, recount=True, log=False, repair_log=True)
            for reply in replies.values():
                if reply.damage:
                    raise Corrupt(f"no space is freed, because {reply.damage}: {_remedy(group)}")
            if len(replies) < len(group.voters):
                raise Unavailable(f"a replica of group {group.group} cannot be verified now")

    async def _digests(
        self, group: ShardPlacement, *, recount: bool, log: bool, repair_log: bool
    ) -> dict[int, DigestReply]:
        replies: dict[int, DigestReply] = {}
        request = DigestOf(group=group.group, recount=recount, log=log, repair_log=repair_log)
        timeout_s = RECOUNT_TIMEOUT_S if recount else CALL_TIMEOUT_S

        async def fetch(node: int) -> None:
            try:
                replies[node] = await self._call_digest(node, request, timeout_s)
            except CfsError as error:
                LOG.info("digest_unknown", group=group.group, node=node, error=str(error))

        async with open_tasks() as nursery:
            for node in group.voters:
                if self._up(node):
                    nursery.start_soon(fetch, node)
        return replies

    async def _differing(
        self, group: ShardPlacement, replies: dict[int, DigestReply]
    ) -> tuple[dict[int, str], bool, int]:
        """Return the replicas that differ, whether a majority agrees, and the number compared."""
        nodes = sorted(replies)
        for _ in range(POLLS_MAX):
            common = set.intersection(*(set(replies[n].digests) for n in nodes)) if nodes else set()
            if common:
                break
            await trio.sleep(POLL_S)
            fresh = await self._digests(group, recount=False, log=False, repair_log=False)
            replies = {n: fresh[n] for n in nodes if n in fresh}
            nodes = sorted(replies)
        else:
            return {}, True, 0  # no common index: a replica is far behind, as the status shows
        if not common:
            return {}, True, 0
        index = max(common)
        votes = Counter(replies[n].digests[index] for n in nodes)
        winner, count = votes.most_common(1)[0]
        agreed = count > len(group.voters) // 2
        differing = {
            n: f"its state digest at {index} differs from that of {count} others"
            for n in nodes
            if len(votes) > 1 and (replies[n].digests[index] != winner or not agreed)
        }
        return differing, agreed, len(nodes)

    async def _rebuild(self, group: ShardPlacement, node: int) -> None:
        LOG.warning("replica_rebuild", group=group.group, node=node)
        request = RebuildReplica(group=group.group)
        await self._calls.call(node, META_REBUILD, request, timeout_s=CALL_TIMEOUT_S)
        peer = next(v for v in group.voters if v != node and self._up(v))
        with trio.move_on_after(REBUILT_S):
            while True:
                mine = await self._call_digest(node, DigestOf(group=group.group), CALL_TIMEOUT_S)
                theirs = await self._call_digest(peer, DigestOf(group=group.group), CALL_TIMEOUT_S)
                shared = set(mine.digests) & set(theirs.digests) - {0}
                if mine.applied and any(mine.digests[i] == theirs.digests[i] for i in shared):
                    return
                await trio.sleep(POLL_S)
        raise DeadlineExceeded(
            f"the replica was reset and has not caught up within {REBUILT_S:.0f} s"
        )

    async def _call_digest(self, node: int, request: DigestOf, timeout_s: float) -> DigestReply:
        reply, _ = await self._calls.call(node, META_DIGEST, request, timeout_s=timeout_s)
        assert isinstance(reply, DigestReply)
        return reply

    def _up(self, node: int) -> bool:
        member = self._view.node(node)
        return member is not None and member.state in (NodeState.IN, NodeState.DRAINING)

    def _finding(self, kind: str, node: int, group: int, detail: str, repaired: bool) -> Finding:  # noqa: FBT001
        member = self._view.node(node)
        name = member.name if member is not None else f"node {node}"
        key = f"{kind} {name}" + (f" group {group}" if group >= 0 else "")
        return Finding(kind=kind, key=key, where=name, detail=detail, repaired=repaired)


def _remedy(group: ShardPlacement) -> str:
    if len(group.voters) > 1:
        return "run cfs node rebuild-meta for the damaged node"
    return "stop all nodes there, move the node's directory away and run cfs node restore-meta"


def covers(group: ShardPlacement, names: Collection[str], finding: FindingRecord) -> bool:
    """Return whether comparing a group, whose voters have these names, can repeat a finding."""
    if finding.kind == "log":
        return finding.where in names
    return finding.kind == "replica" and finding.key.endswith(f" group {group.group}")
