"""The job that balances the data between the disks of storage nodes, and the worker that starts it.

Each node chooses and moves the fragments itself (`cfs.fs.store.balancer`), so no placement group
changes. The job sets the pace, and repeats a node's passes until one moves nothing. The moves
follow from the disks' present contents, so the job needs no stored cursor.

The heartbeats give only an estimate: storage classes may keep a node uneven. The imbalance that a
job has left is therefore accepted for a while, unless the node's disks or stacks change.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

import trio

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Role, StorageClass
from cfs.core.api.disks import BalancedDisks, BalanceDisks
from cfs.core.api.methods import STORE_BALANCE_DISKS
from cfs.core.api.store import StoreStat
from cfs.core.errors import CfsError, Retryable, Unavailable
from cfs.core.place import balance, classes, stacking
from cfs.core.place.balance import Imbalance
from cfs.core.root import records
from cfs.core.root.rates import default_rate
from cfs.core.root.records import JobState, NodeRecord
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import Detector, disks_lacking, lacks_fragments
from cfs.fs.root.runtime.feature import Duty, Feature
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.runtime import Runtime
from cfs.fs.root.storage.placement.repair_scheduler import STARTED_BY, RepairScheduler
from cfs.net.periodic import run_periodically
from cfs.net.tasks import open_tasks
from cfs.net.workers import Worker

KIND = "balance-disks"
POLL_S = 2.0
"""How often the nodes are compared. Their heartbeats show a step within this time."""
STEP_BYTES_MAX = 32 << 20
STEP_TIMEOUT_S = 60.0
SCAN_PAUSE_S = 0.02
"""The pause after a step that has only read an index."""
PASSES_MAX = 8
"""A node whose clients keep upsetting the balance is left alone after so many passes."""
REQUESTED_SHARE = 0.02
"""The deviation of a disk that a rebalance corrects, whatever `uneven_share` says."""
ACCEPTED_S = 6 * 3600
"""How long a remaining imbalance starts no job, which would read the node's indexes again."""


class Outcome(NamedTuple):
    """The result of some passes over a node's disks."""

    moved: int = 0
    is_complete: bool = True
    error: str = ""
    """Why the last pass skipped a fragment, if it did."""


class _Accepted(NamedTuple):
    """The imbalance of a node at the end of a job."""

    disks: object = None
    imbalance: Imbalance = Imbalance()
    until: float = 0.0


class DiskBalance:
    """The feature that balances the disks of each storage node."""

    def __init__(self, runtime: Runtime, detector: Detector, scheduler: RepairScheduler) -> None:
        self._replica, self._view = runtime.replica, runtime.view
        self._jobs, self._calls = runtime.jobs, runtime.calls
        self._detector, self._scheduler = detector, scheduler
        self._accepted: dict[int, _Accepted] = {}
        self._depths: tuple[int, dict[StorageClass, dict[int, int]]] = (-1, {})
        self._is_taken_over = self._is_due = False
        self._worker = Worker("disk-balancer")
        kind = JobKind(
            name=KIND,
            run=self._run,
            key=lambda _spec: KIND,
            check=self._check,
            rate=lambda: default_rate(self._replica.state, "move_rate"),
        )
        self.feature = Feature(jobs=[kind], workers=[Duty(self._worker, self._watch)])

    def plan(self) -> dict[str, int]:
        """Return the bytes that a rebalance would move between the disks of each node, by name."""
        return {node.name: each.misplaced for node, each in self._uneven(REQUESTED_SHARE).items()}

    async def rebalance(self, context: JobContext) -> None:
        """Balance all nodes for the job `rebalance`, in place of the automatic job."""
        self._is_taken_over = True
        try:
            await self._balance_all(context, lambda: REQUESTED_SHARE, lambda: True)
        finally:
            self._is_taken_over = False

    async def balance(
        self, node: Node, context: JobContext, goes_on: Callable[[], bool] = lambda: True
    ) -> Outcome:
        """Balance the disks of one node, while `goes_on` says so. Raises CfsError."""
        total, last = 0, Outcome()
        for number in range(PASSES_MAX if self._is_supported else 0):
            depth = 0 if number else max(self._depths_of(node).values())
            last = await self._pass(node, context, goes_on, depth)
            total += last.moved
            if not last.is_complete or (number and not last.moved):
                break
        return last._replace(moved=total)

    async def _watch(self) -> None:
        self._accepted.clear()
        await run_periodically(
            self._start_if_due,
            POLL_S,
            wait_first=True,
            rests=lambda: not self._is_due,
            worker=self._worker,
            failure_event="disk_balance_not_judged",
        )

    async def _start_if_due(self) -> None:
        state = self._replica.state
        share = read_settings(state).uneven_share
        uneven = self._uneven(share) if share and not self._is_taken_over else {}
        self._is_due = bool(uneven)
        if uneven:
            is_urgent = any(each.wastes_space for each in uneven.values())
            with suppress(Retryable):  # the cluster has changed meanwhile
                rate = default_rate(state, "move_rate" if is_urgent else "quiet_rate")
                await self._scheduler.start(KIND, {}, rate=rate)

    def _check(self, _spec: dict[str, Any]) -> None:
        levels.require(levels.DISK_BALANCE, self._replica.require().level, "balancing disks")

    async def _run(self, job: Job, context: JobContext) -> dict[str, Any]:
        def share() -> float:
            automatic = read_settings(self._replica.state).uneven_share
            return automatic if job.started_by == STARTED_BY and automatic else REQUESTED_SHARE

        postponed = await self._balance_all(context, share, lambda: not self._is_taken_over)
        return {"bytes": context.done, "nodes_left": postponed}

    async def _balance_all(
        self, context: JobContext, share: Callable[[], float], goes_on: Callable[[], bool]
    ) -> int:
        """Balance all uneven nodes at once, including those that become uneven meanwhile.

        Returns the number of nodes that were interrupted, and are left to a later job.
        """
        unfinished: set[int] = set()
        active: dict[int, Node] = {}
        errors: list[CfsError] = []

        async def work(node: Node) -> None:
            try:
                if await self._finish(node, context, goes_on):
                    unfinished.remove(node.node_id)
            except CfsError as error:
                errors.append(error)
                context.last_error = f"{node.name}: {error}"
                await trio.sleep(POLL_S)
            finally:
                del active[node.node_id]

        async with open_tasks() as tasks:
            while True:
                for node in self._uneven(share()) if goes_on() else ():
                    if node.node_id not in active and (active or not errors):
                        active[node.node_id] = node
                        unfinished.add(node.node_id)
                        tasks.start_soon(work, node)
                if not active:
                    break
                names = sorted(node.name for node in active.values())
                subject = names[0] if len(names) == 1 else f"{len(names)} nodes"
                context.message = f"balancing the disks of {subject}"
                left = sum(self._imbalance(node).misplaced for node in active.values())
                context.total = context.done + left
                await trio.sleep(POLL_S / 2)
        if errors and goes_on() and self._uneven(share()):
            raise errors.pop()
        context.total = context.done
        return len(unfinished)

    async def _finish(self, node: Node, context: JobContext, goes_on: Callable[[], bool]) -> bool:
        """Balance one node; return False if other work has interrupted that. Raises CfsError."""

        def is_wanted() -> bool:
            key = records.number_key(records.NODE_PREFIX, node.node_id)
            record = records.get(self._replica.state, NodeRecord, key)
            return goes_on() and record is not None and self._is_ready(record)

        disks = self._disks_of(node)  # the passes may miss a disk that arrives later
        outcome = await self.balance(node, context, is_wanted)
        await trio.sleep(POLL_S)
        if outcome.error:
            raise Unavailable(f"some data cannot be moved yet: {outcome.error}")
        if outcome.is_complete:
            until = trio.current_time() + ACCEPTED_S
            self._accepted[node.node_id] = _Accepted(disks, self._imbalance(node), until)
        return outcome.is_complete

    async def _pass(
        self, node: Node, context: JobContext, goes_on: Callable[[], bool], depth: int
    ) -> Outcome:
        step, moved, error = BalancedDisks(), 0, ""
        while goes_on():
            request = BalanceDisks(
                bytes_max=min(context.rate or STEP_BYTES_MAX, STEP_BYTES_MAX),
                depth=depth,
                after=step.after,
            )
            step, _ = await self._calls.call(
                node.node_id, STORE_BALANCE_DISKS, request, timeout_s=STEP_TIMEOUT_S
            )
            if not step.after:
                return Outcome(moved, error=error)
            moved, error = moved + step.moved, step.error or error
            context.advance(step.moved)
            context.last_error = step.error or context.last_error
            await context.pace(step.moved)
            await context.pace_node(node.node_id, step.moved)
            await trio.sleep(0 if step.moved else SCAN_PAUSE_S)
        return Outcome(moved, is_complete=False)

    @property
    def _is_supported(self) -> bool:
        return self._replica.require().level >= levels.DISK_BALANCE

    def _uneven(self, share: float) -> dict[Node, Imbalance]:
        """Return the nodes that waste space, or have a disk that deviates by more than a share."""
        uneven = {}
        for record in self._replica.nodes() if self._is_supported else ():
            node = record.node
            if node.role != Role.STORAGE or not (now := self._imbalance(node)).misplaced:
                continue
            disks, accepted, until = self._accepted.get(node.node_id, _Accepted())
            applies = disks == self._disks_of(node) and trio.current_time() < until
            new = now.beyond(accepted) if applies else now
            if (new.wastes_space or new.deviation > share) and self._is_ready(record):
                uneven[node] = now
        return uneven

    def _is_ready(self, record: NodeRecord) -> bool:
        """Return whether a node's disks may be balanced now. A drain or a repair comes first.

        A repair that fails may need the space, and so may clients while a disk is missing. But if
        every device is due a fragment of each segment, the repair itself evens them out.
        """
        node = record.node
        store = self._store_of(node)
        if store is None or node.state != NodeState.IN or any(d.draining for d in store.disks):
            return False
        is_incomplete = disks_lacking(record, store) or lacks_fragments(record, store)
        if is_incomplete and len(balance.spaces_of(store.disks)) <= max(
            self._depths_of(node).values()
        ):
            return False
        for job in self._jobs.active("repair"):
            if job.spec.get("node") == node.name and job.state == JobState.RUNNING:
                return bool(job.last_error) and self._imbalance(node).wastes_space
        return not disks_lacking(record, store) or self._imbalance(node).wastes_space

    def _store_of(self, node: Node) -> StoreStat | None:
        beat = self._detector.beats.get(node.node_id)
        return None if beat is None else beat.heartbeat.store

    def _disks_of(self, node: Node) -> object:
        store = self._store_of(node)
        disks = store.disks if store else ()
        takers = (d for d in disks if d.usable and not (d.slow_ms or d.draining))
        return {(d.disk_id, d.hardware) for d in takers}, node.labels, self._depths_of(node)

    def _imbalance(self, node: Node) -> Imbalance:
        """Return the imbalance of a node's disks, for the storage class in which it is worst."""
        store = self._store_of(node)
        disks = store.disks if store else ()
        imbalances = (
            balance.imbalance(balance.spaces_of(classes.disks_for(node, disks, each)), depth)
            for each, depth in self._depths_of(node).items()
        )
        return max(imbalances, key=lambda each: (each.wastes_space, each.deviation))

    def _depths_of(self, node: Node) -> dict[StorageClass, int]:
        """Return the most fragments of a segment that a node holds in each storage class."""
        cluster_map = self._view.map
        if self._depths[0] != cluster_map.epoch:
            lists = cluster_map.placement
            pools = classes.pools(cluster_map, len(lists))
            depths = {pool.storage_class: stacking.depths(lists[pool.part]) for pool in pools}
            self._depths = cluster_map.epoch, depths
        return {each: depths.get(node.node_id, 1) for each, depths in self._depths[1].items()}
