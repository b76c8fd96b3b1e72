"""Starts jobs automatically: repair of lost fragments, cleanup of returned nodes, re-encoding.

It runs on every poll of the root leader and is cheap when nothing has changed. A paused or failed
job is left to the operator, and a cancelled job is not restarted for `HELD_S`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.store import StoreStat
from cfs.core.errors import Refused, Retryable
from cfs.core.place import classes, stacking
from cfs.core.root import commands, jobs
from cfs.core.root.rates import Rate
from cfs.core.root.records import JobRecord, JobState, NodeRecord, get_counters
from cfs.core.root.settings import read_settings
from cfs.core.times import past_ms
from cfs.fs.root.cluster.health.detector import (
    Detector,
    disks_lacking,
    lacks_fragments,
    lists_no_lost_disk,
    vacancies,
)
from cfs.fs.root.runtime.jobs.runner import Jobs
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.mover import Mover
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

HELD_S = 600
RETRY_S = 60
"""The delay before retrying a background job that skipped some placement groups.

A change of the placement or of the disks retries a repair sooner.
"""
STARTED_BY = "cluster"
POLL_S = 0.5
STABLE_S = 5.0
"""How long all nodes must be up before data is re-encoded to the current erasure profile.

Clients avoid a recently missing node for some seconds.
"""
FRESH_S = 2.0
"""Maximum age of a heartbeat whose list of disks is trusted."""


class _Summary(NamedTuple):
    """A summary of the placement groups, so that no poll has to read thousands of them."""

    epoch: int = -1
    members: frozenset[int] = frozenset()
    surpluses: frozenset[int] = frozenset()
    """How many more members the groups have than their profiles need."""
    has_moves: bool = False
    is_stacked: bool = False
    pairs: frozenset[int] = frozenset()
    """The nodes that hold both copies of some data."""


class RepairScheduler:
    """Detects the need for repair and maintenance, and starts those jobs."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        jobs: Jobs,
        mover: Mover,
        detector: Detector,
        clock: WallClock,
    ) -> None:
        self.worker = Worker("repair-scheduler")
        self._replica = replica
        self._jobs = jobs
        self._mover = mover
        self._detector = detector
        self._clock = clock
        self._missing: dict[int, float] = {}
        self._left: dict[int, object] = {}
        """For each repair job that skipped groups, the placement and the disks at its end."""
        self._started_with: dict[int, int] = {}
        """The disks at the start of each repair job; they can change before its end is seen."""
        self._disks: dict[int, tuple[bytes, ...]] = {}
        """The working disks that each storage node has last reported."""
        self._targets: set[tuple[int, int]] = set()
        """The group and the target of each move that this leader saw start, but not switch."""
        self._was_impaired = False
        self._stable_since: float | None = None
        self._is_waiting = False
        """Whether the last poll has found a job due, which may not have been able to start."""
        self._summary = _Summary()
        self._inherited: set[int] = set()
        """The jobs that had ended when this leader began. It does not know their `_left`."""

    async def run(self) -> None:
        """Start the jobs that become due, until cancelled."""

        async def step() -> None:
            with suppress(Retryable):  # the cluster has changed meanwhile
                await self.poll()

        self.begin()
        await run_periodically(
            step,
            POLL_S,
            rests=lambda: not self._is_waiting,
            worker=self.worker,
            failure_event="root_worker_failed",
        )

    def begin(self) -> None:
        """Reset the repair job scheduler when this node becomes the root Raft leader."""
        self._missing.clear()
        self._left.clear()
        self._started_with.clear()
        self._inherited = {j.number for j in jobs.read_jobs(self._replica.state) if jobs.is_over(j)}
        self._summary = _Summary()
        self._stable_since = None

    async def poll(self) -> None:
        """Start the automatic repair, cleanup and re-encoding jobs that are due."""
        self._is_waiting = False
        nodes = [r for r in self._replica.nodes() if r.node.role == Role.STORAGE]
        out = {r.node.node_id for r in nodes if r.node.state == NodeState.OUT}
        if out & self._placement().members:
            await self.start("repair", {})
        elif self._placement().has_moves and not self.moving():
            await self.start("repair", {})  # finish the moves of a cancelled job
        await self._follow_outages(nodes)
        await self._check_encoding(nodes)
        for record in nodes:
            if record.stray and self._can_tidy(record):
                await self.start("tidy", {"node": record.node.name})
            await self._check_disks(record)
            await self._note_sole_disks(record)
        placement = self._placement()
        if self._targets and not (placement.has_moves or out & placement.members or self.moving()):
            await self._tidy_targets(nodes)

    async def _tidy_targets(self, nodes: list[NodeRecord]) -> None:
        """Free what abandoned moves have copied, once the groups' members can verify it."""
        if any(record.node.state == NodeState.DOWN for record in nodes):
            return
        abandoned = {target for _, target in self._targets}
        for record in nodes:
            if record.node.node_id in abandoned and self._can_tidy(record):
                await self.start("tidy", {"node": record.node.name})
                self._targets = {pair for pair in self._targets if pair[1] != record.node.node_id}

    def _can_tidy(self, record: NodeRecord) -> bool:
        """Return whether a node runs, and none of its disks is expected back."""
        stats = self.store_of(record.node.node_id)
        if stats is None or record.node.state not in (NodeState.IN, NodeState.DRAINING):
            return False
        return not (stats.has_no_disk or disks_lacking(record, stats))

    def _lacks_disks(self, record: NodeRecord) -> bool:
        beat = self._detector.beats.get(record.node.node_id)
        stats = beat.heartbeat.store if beat is not None else None
        return stats is not None and bool(disks_lacking(record, stats))

    async def _follow_outages(self, nodes: list[NodeRecord]) -> None:
        """Mark the data for re-encoding after a member was offline or lacked disks.

        Clients may have replicated data until the end, when an earlier job had already passed.
        Under a profile such as 1+1, that is the regular form.
        """
        if any(
            r.node.state in (NodeState.DOWN, NodeState.OUT) or self._lacks_disks(r)
            for r in nodes
            if r.node.node_id in self._placement().members
        ):
            self._was_impaired = True
        elif self._was_impaired:
            is_due = self._replica.degraded() and not self._jobs.active("reencode")
            cluster = self._replica.cluster()
            is_coded = any(each.profile.data > 1 for each in classes.all_classes(cluster))
            if is_coded and not is_due and self._replica.require().level >= levels.SLOW_DISKS:
                await self._replica.propose(commands.MarkDegraded())
            self._was_impaired = False

    def _placement(self) -> _Summary:
        epoch = get_counters(self._replica.state).placement_epoch
        if self._summary.epoch != epoch:
            lists = [record.members for record in self._mover.lists()]
            members = frozenset(node for nodes in lists for node in nodes)
            widths = zip(lists, self._mover.widths(), strict=True)
            surpluses = frozenset(len(nodes) - width for nodes, width in widths)
            profiles = zip(
                lists, classes.profiles(self._replica.cluster(), len(lists)), strict=True
            )
            moves = self._mover.open_moves()
            seen = self._targets | {(g, move.target) for g, move in moves.items() if move.target}
            self._targets = {(g, n) for g, n in seen if g < len(lists) and n not in lists[g]}
            self._summary = _Summary(
                epoch,
                members,
                surpluses,
                bool(moves),
                stacking.is_stacked(lists),
                frozenset(nodes[0] for nodes, each in profiles if stacking.is_pair(nodes, each)),
            )
        return self._summary

    async def _check_encoding(self, nodes: list[NodeRecord]) -> None:
        """Re-encode data to the current profile once all nodes have been up for a while.

        Placement groups with more members than the profile needs are shortened afterwards.
        """
        now = trio.current_time()
        known = [r.node for r in nodes]
        serving = {node.node_id for node in known if node.state == NodeState.IN}
        stable = (
            all(
                len(classes.domains_for(known, c, NodeState.IN)) >= c.profile.total
                or (self._placement().is_stacked and self._placement().members <= serving)
                for c in classes.all_classes(self._replica.cluster())
            )
            and not any(r.node.state == NodeState.DOWN for r in nodes)
            and not any(r.node.state != NodeState.OUT and self._lacks_disks(r) for r in nodes)
            and all(surplus >= 0 for surplus in self._placement().surpluses)
            and not self.moving()
        )
        wide = any(surplus > 0 for surplus in self._placement().surpluses)
        if not stable or not (self._replica.degraded() or wide):
            self._stable_since = None
            return
        self._is_waiting = True
        if self._stable_since is None:
            self._stable_since = now
        elif now - self._stable_since >= STABLE_S:
            await self.start("reencode" if self._replica.degraded() else "shorten", {})

    async def _check_disks(self, record: NodeRecord) -> None:
        """Track a storage node's disks, and start a repair if it has lost data.

        New disks are recorded, also while others are missing or if they have failed already,
        because they take data at once. The exception is a disk during its drain, which ends by
        removing the record. A missing disk is repaired after the grace period. One that returns
        later may have fragments of groups that have left the node.
        """
        node = record.node
        now = trio.current_time()
        stats = self.store_of(node.node_id)
        if stats is None or node.state not in (NodeState.IN, NodeState.DRAINING):
            self._missing.pop(node.node_id, None)
            return
        struck = {d.disk_id for d in stats.disks if d.draining}.difference(record.disks)
        disks = tuple(disk for disk in stats.usable_disks if disk not in struck)
        self._disks[node.node_id] = disks
        active = self._detector.active_disks.pop(node.node_id, set())
        if failed := sorted(active.difference(record.disks, disks, struck)):
            await self._replica.propose(
                commands.SetDisks(
                    node_id=node.node_id,
                    disks=(*record.disks, *failed),
                    mended_ms=record.mended_ms,
                    added=record.added_disks,
                )
            )
            return
        if all(d in disks for d in record.disks):
            self._missing.pop(node.node_id, None)
            if len(disks) > record.disk_count:
                if any(
                    d.stored
                    for d in stats.disks
                    if d.disk_id not in record.disks[: record.disk_count]
                ):
                    await self.start("tidy", {"node": node.name})
                await self._replica.propose(
                    commands.SetDisks(node_id=node.node_id, disks=disks, mended_ms=record.mended_ms)
                )
            elif lacks_fragments(record, stats) or self._is_comparison_due(record):
                await self.start("repair", {"node": node.name})
            return
        await self._add_beside_missing(record, stats, [d for d in disks if d not in record.disks])
        since = self._missing.setdefault(node.node_id, now)
        overdue = now - since >= read_settings(self._replica.state).grace_s
        awaited = set(record.disks).difference(disks, vacancies(len(record.disks)))
        if len(awaited) <= record.added_disks < len(disks) and lists_no_lost_disk(stats):
            awaited.clear()  # the node has new disks in their place, and does not look for them
        overdue = (overdue or not awaited) and node.node_id not in self._detector.in_maintenance
        if overdue or (disks and lacks_fragments(record, stats)):
            await self.start("repair", {"node": node.name})

    async def _add_beside_missing(
        self, record: NodeRecord, stats: StoreStat, new: list[bytes]
    ) -> None:
        """Record the new disks of a node that lacks others.

        Below level 13, a replacement would then count as an addition, and be filled only up to
        `critical_share`. Its noted loss keeps the node in doubt until the repair records it.
        """
        is_counted = self._replica.require().level >= levels.DISK_DETAILS
        if new and (is_counted or not lacks_fragments(record, stats)):
            await self._replica.propose(
                commands.SetDisks(
                    node_id=record.node.node_id,
                    disks=(*record.disks, *new),
                    mended_ms=record.mended_ms,
                    added=(record.added_disks + len(new)) * is_counted,
                )
            )

    async def _note_sole_disks(self, record: NodeRecord) -> None:
        """Record the last working disk of a mirrored pair, once it has stored single copies."""
        node_id = record.node.node_id
        if node_id not in self._placement().pairs or (stats := self.store_of(node_id)) is None:
            return
        working = [disk for disk in stats.disks if disk.usable and not disk.hung]
        is_alone = len({disk.hardware for disk in working}) == 1
        if is_alone and self._replica.require().level >= levels.SINGLE_COPIES:
            for disk in working:
                is_noted = disk.lost_ms not in (0, record.mended_ms)
                if is_noted and disk.disk_id not in record.sole_disks:
                    await self._replica.propose(
                        commands.NoteSoleDisk(node_id=node_id, disk_id=disk.disk_id)
                    )

    def _is_comparison_due(self, restarted: NodeRecord) -> bool:
        """Return whether a node has stopped uncleanly, and no member or disk is expected back.

        After a power failure, a comparison would wait for them, or take their fragments for lost.
        """
        if not restarted.is_unconfirmed:
            return False
        now, grace_s = trio.current_time(), read_settings(self._replica.state).grace_s
        return not any(
            self.store_of(node_id) is None
            or (self._lacks_disks(record) and now - self._missing.get(node_id, now) < grace_s)
            for record in self._replica.nodes()
            if (node_id := record.node.node_id) in self._placement().members
            and record.node.state != NodeState.OUT
        )

    def store_of(self, node_id: int) -> StoreStat | None:
        """Return a node's disk statistics, or None without a recent heartbeat."""
        beat = self._detector.beats.get(node_id)
        if beat is None or trio.current_time() - beat.at > FRESH_S:
            return None
        return beat.heartbeat.store

    def moving(self) -> bool:
        """Return whether any background job is moving data between nodes."""
        return any(self._jobs.active(kind) for kind in ("repair", "drain", "rebalance", "shorten"))

    async def start(self, kind: str, spec: dict[str, Any], *, rate: Rate | None = None) -> None:
        """Start an automatic job, unless it is running or an operator recently cancelled it."""
        self._is_waiting = True
        previous = [
            j for j in jobs.read_jobs(self._replica.state) if j.kind == kind and j.spec == spec
        ]
        if any(not jobs.is_over(j) for j in previous):
            return
        if any(map(self._delays_next, previous)):
            return
        disks = hash(tuple(self._disks.items()))
        try:
            number = await self._jobs.start(kind, spec, started_by=STARTED_BY, rate=rate)
        except Refused as error:
            LOG.info("job_not_started", kind=kind, error=str(error))
        else:
            if kind == "repair":
                self._started_with[number] = disks

    def _delays_next(self, job: JobRecord) -> bool:
        """Return whether a background job ended too recently to restart it automatically."""
        now_ms = self._clock.time_ns() // 1_000_000
        age_s = (now_ms - past_ms(job.updated_ms, now_ms)) / 1000
        if job.state == JobState.CANCELLED:
            return age_s < HELD_S
        if not job.result.get("groups_left") or age_s >= RETRY_S:
            return False
        if job.kind != "repair":
            return True
        disks = hash(tuple(self._disks.items()))
        if self._started_with.get(job.number, disks) != disks:
            return False
        basis = get_counters(self._replica.state).placement_epoch, disks
        return (
            job.number not in self._inherited and self._left.setdefault(job.number, basis) == basis
        )
