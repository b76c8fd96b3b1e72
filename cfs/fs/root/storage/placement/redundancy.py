"""The jobs that keep placement groups complete and balanced.

    repair      moves positions off nodes that are out, most endangered groups first; with `node`,
                rebuilds that node's lost fragments, in place as far as its disks have room
    drain       empties a node: a storage node of its positions and of every fragment in use, a
                metadata node of its replicas
    rebalance   moves as few positions as possible from overloaded to underloaded nodes, and then
                balances the disks of each (`cfs.fs.root.storage.disk_balance`)
    tidy        drops a returned node's obsolete fragments after verifying them on their new nodes

Each job gets its moves from `Plans`, based on the current state, and runs them through the `Mover`
in `batches` until none are left. There is no cursor, so any leader can resume.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from hashlib import blake2b
from typing import Any

import trio

from cfs.core.api.cluster import Node, NodeState, Role, ShardPlacement
from cfs.core.api.store import StoreStat
from cfs.core.errors import Malformed, NotFound, Refused, Unavailable
from cfs.core.place import classes, planner, stacking
from cfs.core.place.planner import Moves
from cfs.core.place.replicas import REPLICAS
from cfs.core.root import commands, records
from cfs.core.root.commands import Replacement
from cfs.core.root.processes import require_node
from cfs.core.root.rates import Rate, default_rate
from cfs.core.root.records import NodeRecord, PlacementRecord
from cfs.core.root.settings import read_settings
from cfs.fs.root.cluster.health.detector import Detector, disks_lacking, lacks_fragments, vacancies
from cfs.fs.root.cluster.health.shortfalls import read_shortfalls
from cfs.fs.root.cluster.health.supply import Supply
from cfs.fs.root.runtime.jobs.jobs import Job, JobContext, JobKind
from cfs.fs.root.runtime.jobs.progress import amount
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.batches import (
    BATCH_GROUPS,
    most_endangered,
    next_batch,
    targets_for,
)
from cfs.fs.root.storage.placement.fragments import Fragments, batched
from cfs.fs.root.storage.placement.mover import Mover, require_complete
from cfs.fs.root.storage.placement.plans import Plans
from cfs.net.ports import Threads

WAIT_S = 0.5
REPORTED_S = 2.0
"""How long the heartbeats may take to show the space that a batch has used."""
DOWN_WAIT_S = 60.0
"""How long the job that drains a node waits for a down node to come back.

The node may only have been marked down under load.
"""

REPLACE_ADVICE = (
    ": start it, or add a replacement node if there is none yet; its data is rebuilt "
    "on other nodes once it has been down for grace_s or after cfs node out (see cfs admin jobs), "
    "and then it can be removed"
)
"""The advice for a node that is offline and therefore cannot be drained."""


class Redundancy:
    """Implements the jobs that repair, drain, rebalance and delete misplaced fragments (tidy).

    The caller registers `kinds`.
    """

    def __init__(
        self,
        *,
        replica: RootReplica,
        mover: Mover,
        fragments: Fragments,
        plans: Plans,
        detector: Detector,
        threads: Threads,
        store_of: Callable[[int], StoreStat | None],
        balance_disks: Callable[[JobContext], Awaitable[None]],
    ) -> None:
        self._balance_disks = balance_disks
        self._replica = replica
        self._mover = mover
        self._fragments = fragments
        self._plans = plans
        self._detector = detector
        self._threads = threads
        self._store_of = store_of

        def repair_rate() -> Rate:
            return default_rate(replica.state, "repair_rate")

        def move_rate() -> Rate:
            return default_rate(replica.state, "move_rate")

        self.kinds = (
            JobKind(name="repair", run=self.repair, key=_key_of("repair"), rate=repair_rate),
            JobKind(
                name="drain",
                run=self.drain,
                key=_key_of("drain"),
                check=self.check_drain,
                rate=move_rate,
            ),
            JobKind(
                name="rebalance", run=self.rebalance, key=lambda _spec: "rebalance", rate=move_rate
            ),
            JobKind(name="tidy", run=self.tidy, key=_key_of("tidy"), rate=move_rate),
        )

    # --- jobs

    async def repair(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Rebuild the data of nodes that are out, or one node's lost fragments."""
        if "node" in job.spec:
            return await self._refill(job, context)

        def plan() -> Moves:
            return self._plans.leaving({n.node_id for n in self._storage(NodeState.OUT)})

        moved = await self._move_all(context, plan, by_risk=True)
        out = self._storage(NodeState.OUT)
        left = sum(any(n.node_id in r.members for n in out) for r in self._mover.lists())
        return {"groups": moved, "bytes": context.done, "groups_left": left}

    async def drain(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Move all data or metadata replicas off a node."""
        node = self._find(job.spec)
        while self._record(job.spec).resting == NodeState.IN:
            await self._await_nodes(job.spec, context)
            change = commands.StateChange(node.node_id, NodeState.IN, NodeState.DRAINING)
            await self._replica.propose(commands.SetStates(changes=(change,)))
        if node.role == Role.META:
            return await self._drain_meta(node, context)

        def plan() -> Moves:
            return self._plans.leaving({node.node_id})

        moved = await self._move_all(context, plan)
        self._require_draining(node)
        left = sum(node.node_id in r.members for r in self._mover.lists())
        if left:
            raise Unavailable(
                f"{left} groups cannot leave {node.name}, as no other failure domain has "
                "room for them: start the nodes that are down, or add storage"
            )
        await self._evict_misplaced(node, context)
        if (segment := await self.needed_segment(node)) is not None:
            raise Unavailable(
                f"{node.name} still has a fragment of segment {segment.hex()} that is not verified "
                "elsewhere: start the nodes that are down, or run cfs admin scrub --deep and "
                "resolve any loss in cfs admin findings"
            )
        return {"node": node.name, "groups": moved, "bytes": context.done}

    async def rebalance(self, _job: Job, context: JobContext) -> dict[str, Any]:
        """Even out the placement groups of the storage nodes, and then the data on their disks."""
        moved = await self._move_all(context, self._plans.even)
        await self._balance_disks(context)
        return {"groups": moved, "bytes": context.done}

    async def tidy(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Drop a node's fragments of the placement groups that it no longer belongs to.

        A failed disk can drop nothing. It is tidied if it returns.
        """
        node = self._find(job.spec)
        remaining = await self._evict_misplaced(node, context, only_sound=True)
        if remaining:
            raise Unavailable(
                f"{remaining} fragments on {node.name} are not verified elsewhere yet"
            )
        await self._replica.propose(commands.MarkNodeCleaned(node_id=node.node_id))
        return {"node": node.name, "bytes": context.done}

    async def needed_segment(self, node: Node) -> bytes | None:
        """Return a segment that files use and of which a running node has a fragment, if any."""
        return await self._fragments.used_on(
            node.node_id, read_shortfalls(self._replica.state).accepted
        )

    async def _evict_misplaced(
        self, node: Node, context: JobContext, *, only_sound: bool = False
    ) -> int:
        """Move a node's fragments of other groups to their members; return how many remain."""
        lists = self._mover.lists()
        parties = {n: (r.move.source, r.move.target) for n, r in enumerate(lists) if r.move}
        is_stacked = stacking.is_stacked(
            [r.members for r in lists]
        )  # it may have left only in part
        others = [
            n
            for n, r in enumerate(lists)
            if (is_stacked or node.node_id not in r.members)
            and node.node_id not in parties.get(n, ())
        ]
        foreign = sorted(await self._fragments.occupied(node.node_id, others))
        remaining = 0
        for groups in batched(foreign, BATCH_GROUPS):
            members = {g: lists[g].members for g in groups}
            context.message = f"verifying fragments of {len(foreign)} groups on {node.name}"
            remaining += await self._fragments.evict(
                context, node.node_id, members, only_sound=only_sound
            )
        return remaining

    # --- drain preconditions

    def check_drain(self, spec: dict[str, Any]) -> None:
        """Raise Refused if too few nodes would remain after the drain, or too little room.

        A node that went down only recently counts as in, because the job waits for it.
        """
        recently_down = {n.node_id for n in self._down() if self._silent_s(n) < DOWN_WAIT_S}
        record = self._record(spec)
        self._check_left(record.node, recently_down)
        if record.resting == NodeState.IN and not self._down():  # else the room is unknown
            self._check_room(record.node)

    def _check_room(self, node: Node) -> None:
        for supply in self._plans.supplies():
            if supply.has_shared_file_systems:  # a move may free as much as it takes
                continue
            if positions := supply.shortage({node.node_id: 0}).room:
                raise Refused(
                    f"the other machines have no room for about "
                    f"{amount(round(positions * supply.position_bytes))} of the data of "
                    f"{node.name}{supply.in_class}: add storage first, delete data, or raise "
                    "critical_share"
                )

    async def _await_nodes(self, spec: dict[str, Any], context: JobContext) -> None:
        """Wait until a drain may begin. Raises Refused if required nodes stay down."""
        deadline = trio.current_time() + DOWN_WAIT_S
        while True:
            try:
                return self._check_left(self._find(spec), ())
            except Refused:
                down = ", ".join(f"{n.name} (for {self._silent_s(n):.0f} s)" for n in self._down())
                left_s = deadline - trio.current_time()
                if not down or left_s <= 0:
                    raise
            context.message = f"waiting {left_s:.0f} s more for nodes that are down: {down}"
            await trio.sleep(WAIT_S)

    def _check_left(self, node: Node, counted: Collection[int]) -> None:
        """Raise Refused if too few nodes would remain in service without `node`.

        The nodes in `counted` are treated as in service.
        """
        require_node(node)
        states = (NodeState.IN, NodeState.DRAINING)
        if node.state not in states and node.node_id not in counted:
            raise Refused(f"{node.name} is {node.state}{REPLACE_ADVICE}")
        left = [
            r.node
            for r in self._replica.nodes()
            if r.node.role == node.role
            and not r.node.parent
            and (r.node.state == NodeState.IN or r.node.node_id in counted)
            and r.node.node_id != node.node_id
        ]
        down = [n.name for n in self._down() if n.role == node.role and n.node_id != node.node_id]
        advice = f"; down: {', '.join(down)}: start those nodes, or " if down else ": "
        if node.role == Role.META:
            if len(left) < REPLICAS:
                raise Refused(
                    f"without {node.name}, {len(left)} metadata nodes are available, "
                    f"and {REPLICAS} are needed to survive the loss of one{advice}add a "
                    "metadata node first"
                )
            if len(left) < (wanted := read_settings(self._replica.state).meta_replicas):
                raise Refused(
                    f"without {node.name}, {len(left)} metadata nodes are available, and "
                    f"meta_replicas is {wanted}{advice}add a metadata node first, or run "
                    f"cfs admin set meta_replicas {REPLICAS}"
                )
            return
        for supply in self._plans.supplies():
            each, needed = supply.storage_class, supply.width
            domains = len({n.domain for n in left if classes.weight_in(n, each)})
            if domains >= needed or (each.disks and not classes.weight_in(node, each)):
                continue
            if supply.is_stacked and needed > each.profile.total:
                raise Refused(
                    f"the data{supply.in_class} is being converted to a narrower profile: wait "
                    "until that has ended (cfs admin jobs)"
                )
            if supply.is_stacked and _stacks_fit(supply, left):
                continue
            subject = f"the storage class {each.name}" if each.name else "the profile"
            is_earlier = needed > each.profile.total
            requirement = "groups of an earlier profile need" if is_earlier else f"{subject} needs"
            raise Refused(
                f"without {node.name}, {domains} failure domains are available, and "
                f"{requirement} {needed}{advice}add storage nodes first (cfs node add)"
            )

    def _down(self) -> list[Node]:
        """List the nodes that are down and were in service before."""
        return [
            r.node
            for r in self._replica.nodes()
            if r.node.state == NodeState.DOWN and r.resting == NodeState.IN
        ]

    def _silent_s(self, node: Node) -> float:
        return self._detector.silent_s(trio.current_time(), node.node_id)

    def _storage(self, state: NodeState) -> list[Node]:
        nodes = [r.node for r in self._replica.nodes()]
        return [n for n in nodes if n.role == Role.STORAGE and n.state == state]

    def _find(self, spec: dict[str, Any]) -> Node:
        return self._record(spec).node

    def _record(self, spec: dict[str, Any]) -> NodeRecord:
        wanted = spec.get("node")
        if wanted is None:
            raise Malformed("no node was specified: give its name or number")
        for record in self._replica.nodes():
            if wanted in (record.node.node_id, record.node.name):
                return record
        raise NotFound(f"there is no node {wanted!r}; see cfs node list")

    # --- execution

    async def _move_all(
        self, context: JobContext, plan: Callable[[], Moves], *, by_risk: bool = False
    ) -> int:
        """Execute planned moves in batches until none is left; count the placement groups moved.

        With `by_risk`, the most endangered groups share their batch, and thus the rate, with no
        others.
        """
        moved = moved_before_plan = 0
        settles_all = not by_risk
        moves: Moves = []
        basis: object = None
        planned: list[PlacementRecord] = []
        while True:
            await self._mover.settle(
                context, 0 if settles_all else max(self._mover.risks(), default=0)
            )
            busy = self._mover.open_moves()
            if not moves or basis != self._plans.basis():  # a new failure changes the priorities
                if moved > moved_before_plan and self._plans.is_tight():
                    await trio.sleep(REPORTED_S)
                basis, planned = self._plans.basis(), self._mover.lists()
                # In a thread: it takes up to a second, and Raft shares this loop.
                moves, moved_before_plan = await self._threads.run(plan), moved
            moves = [m for m in moves if m[0] not in busy]
            if not moves and busy and not settles_all:
                settles_all = True  # only suspended moves are left
                continue
            if not moves:
                if busy:
                    raise Unavailable(
                        f"{len(busy)} groups wait for nodes that are down; start them"
                    )
                context.total = context.done
                return moved
            weights = self._plans.bytes_per_group({source for _, source, _ in moves})
            context.total = context.done + sum(weights[source] for _, source, _ in moves)
            context.message = f"{len(moves)} groups to move"
            lost = {node.node_id for node in self._storage(NodeState.OUT)}
            targets = targets_for(context.rate, self._fragments.throttle.rate())
            risk, urgent, later = (
                most_endangered(moves, self._mover.risks()) if by_risk else (0, moves, [])
            )
            batch, moves = next_batch(urgent, weights, lost, targets, self._plans.rooms())
            moves += later
            wanted = [Replacement(*move) for move in batch]
            if not await self._mover.move(context, wanted, planned, risk):
                moves = []  # another job has changed these groups since
                continue
            lists = self._mover.lists()
            moved += sum(
                lists[group].members.count(target) > planned[group].members.count(target)
                for group, _, target in batch
            )
            # Groups that cannot be moved yet must not hold up the rest of the plan.
            if moved == moved_before_plan and not (by_risk and moves):
                raise Unavailable(context.last_error or "no group could be moved")

    async def _refill(self, job: Job, context: JobContext) -> dict[str, Any]:
        """Rebuild the fragments that a node has lost, individually or with entire disks.

        The cursor holds the next group and a digest of the losses that the rebuild covers. Any
        further loss restarts it. Positions that no longer fit the node move to others first. If
        it still has too few devices, each gets a fragment of every segment, and the rest waits.
        """
        node = self._find(job.spec)
        if self._excess_of(node):
            await self._move_all(context, lambda: self._plans.shedding(node.node_id), by_risk=True)
        covered = self._losses_of(node)
        digest = blake2b(commands.encode(covered), digest_size=8).hexdigest().encode()
        groups = [n for n, r in enumerate(self._mover.lists()) if node.node_id in r.members]
        next_group, _, cursor_digest = job.cursor.partition(b" ")
        after = int(next_group) if cursor_digest == digest else 0
        average = self._plans.bytes_per_group([0])[0]
        context.total = context.done + average * sum(g >= after for g in groups)
        failed: dict[int, str] = {}
        left = [g for g in groups if g >= after]
        devices, vacant = self._shortage_of(node)
        if vacant and not self._can_rebuild_part(node, vacant):
            return {"node": node.name, "bytes": context.done, "groups_left": len(left)}
        while left:
            if not (count := await self._groups_that_fit(node)):
                return {"node": node.name, "bytes": context.done, "groups_left": len(left)}
            context.message = f"{len(left)} groups of {node.name} to check"
            batch, left = left[:count], left[count:]
            failed |= await self._mover.complete(context, node.node_id, batch, devices)
            if self._losses_of(node) != covered:
                raise Unavailable(f"the disks of {node.name} have changed: starting again")
            if not failed:
                context.advance(0, cursor=b"%d %s" % (batch[-1] + 1, digest))
        if failed and (awaited := self._awaited_by_precaution(node)):
            return {"node": node.name, "bytes": context.done, "postponed_for": awaited}
        require_complete(failed)
        await self._replica.propose(covered)
        context.total = context.done
        return {"node": node.name, "bytes": context.done}

    def _awaited_by_precaution(self, node: Node) -> str:
        """Name the members that are down, if a node is compared only for its unclean stop.

        The scheduler starts that comparison again when they are back or out.
        """
        record, stats = self._record({"node": node.node_id}), self._require_stats(node)
        if (
            not record.is_unconfirmed
            or disks_lacking(record, stats)
            or lacks_fragments(record, stats)
        ):
            return ""
        members = {member for each in self._mover.lists() for member in each.members}
        return ", ".join(down.name for down in self._down() if down.node_id in members)

    def _excess_of(self, node: Node) -> int:
        return sum(supply.excess(node.node_id) for supply in self._plans.supplies())

    def _shortage_of(self, node: Node) -> tuple[int | None, int]:
        """Return a node's devices and how many more its stacks need, or None and 0 if they fit."""
        supplies = (each for each in self._plans.supplies() if each.loads[node.node_id])
        counts = ((each.devices(node.node_id), each.depth(node.node_id)) for each in supplies)
        short = [(devices, depth - devices) for devices, depth in counts if devices < depth]
        return max(short, key=lambda pair: pair[1]) if short else (None, 0)

    def _can_rebuild_part(self, node: Node, vacant: int) -> bool:
        """Return whether a node may lack more fragments than the `vacant` places in its stacks.

        The notes of the last disk of a mirrored pair mark its single copies, and must stay.
        """
        record, stats = self._record({"node": node.node_id}), self._require_stats(node)
        lacking = disks_lacking(record, stats)
        is_in_doubt = lacks_fragments(record, stats) or record.is_unconfirmed
        is_pair = any(
            stacking.is_pair(members, each.storage_class.profile) and each.devices(members[0]) < 2
            for each in self._plans.supplies()
            for members in each.lists
            if members[:1] == (node.node_id,)
        )
        return lacking > vacant or (lacking == vacant and is_in_doubt and not is_pair)

    async def _groups_that_fit(self, node: Node) -> int:
        """Return how many groups a node can rebuild in one batch, and leave space for clients."""

        def fitting() -> int:
            supplies = (each for each in self._plans.supplies() if each.loads[node.node_id])
            counts = (each.refillable(node.node_id) for each in supplies)
            return min([BATCH_GROUPS, *(count for count in counts if count is not None)])

        if fitting() < BATCH_GROUPS:
            await trio.sleep(REPORTED_S)
        return fitting()

    def _losses_of(self, node: Node) -> commands.SetDisks:
        """Return the command that declares a node's present losses repaired."""
        stats, record = self._require_stats(node), self._record({"node": node.node_id})
        return commands.SetDisks(
            node_id=node.node_id,
            disks=(*sorted(stats.usable_disks), *vacancies(self._shortage_of(node)[1])),
            mended_ms=stats.lost_ms,
            verified=record.suspected,
            copied=record.sole_disks,
        )

    def _require_stats(self, node: Node) -> StoreStat:
        stats = self._store_of(node.node_id)
        if stats is None:
            raise Unavailable(f"{node.name} has sent no recent heartbeat")
        return stats

    async def _drain_meta(self, node: Node, context: JobContext) -> dict[str, Any]:
        """Wait until all Raft replicas have been moved off a metadata node.

        The placer and `members` move them.
        """
        while True:
            self._require_draining(node)
            state = self._replica.state
            groups = records.get_all(state, ShardPlacement, records.GROUP_PREFIX)
            processes = {
                r.node.node_id
                for r in self._replica.nodes()
                if r.node.main_id == node.node_id and r.node.state != NodeState.JOINING
            }
            planned = sum(not processes.isdisjoint(g.voters + g.learners) for g in groups)
            beats = [self._detector.beats.get(process) for process in processes]
            held = sum(len(beat.heartbeat.groups) for beat in beats if beat is not None)
            context.total = max(context.total, planned, held)
            context.done = context.total - max(planned, held)
            context.message = f"{held} replicas on {node.name}"
            if not all(beats):
                context.message = f"waiting for a heartbeat from every process of {node.name}"
            if all(beats) and not planned and not held:
                return {"node": node.name, "replicas": context.total}
            await trio.sleep(WAIT_S)

    def _require_draining(self, node: Node) -> None:
        now = self._find({"node": node.node_id})
        if now.state == NodeState.IN:
            raise Refused(f"{node.name} was set in again: the drain has stopped")


def _stacks_fit(supply: Supply, nodes: Collection[Node]) -> bool:
    """Return whether some nodes can hold all stacks, and survive as many machine failures."""
    staying = {node.node_id for node in nodes}
    targets = [target for target in supply.targets() if target.node_id in staying]
    domains, parity = planner.domains_of(targets, supply.width), supply.storage_class.profile.parity
    now, then = (max(depths.values(), default=1) for depths in (supply.depths, domains.slots))
    return domains.length == supply.width and parity // then >= parity // now


def _key_of(kind: str) -> Callable[[dict[str, Any]], str]:
    return lambda spec: f"{kind}/{spec.get('node', '')}"
