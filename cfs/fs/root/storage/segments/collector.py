"""The garbage collector: frees unreferenced segments in rounds, run by the root Raft leader.

A round's entire state is its record in the root group, from which a new leader resumes:

    CONDEMNING   condemn the segments in every shard; if all count zero live bytes, confirm through
                 every shard's log that the round still stands; then record DELETING, else
                 WITHDRAWING
    WITHDRAWING  withdraw the condemnation in every shard, then close the round
    DELETING     delete on every storage node that is in, until each has replied; notify every shard
                 that the segments are collected; close, or record OWED if nodes are missing
    OWED         delete on the missing nodes when they return, then close

Before a round opens, its segments are removed from the dedupe index, and clients get `GRACE_S` to
commit references that they already found there. Otherwise they could find a segment just before it
is condemned, be refused, and upload again. Safety does not depend on this. While disks are nearly
full, passes run back to back without the grace period, so that writers do not wait for free space.

Safety: nothing is deleted before DELETING is in the root log, nothing is withdrawn before
WITHDRAWING is, and the root state machine lets a round enter only one of the two. Shards accept
rounds in order, so only one round at a time is in a phase before OWED.

After a restore, the newest segments look like garbage. While their chunks are being relinked
(`relinker`), and until the hold is released (`cfs.core.root.restore_hold`), no candidates are
gathered and open condemnations are withdrawn. Segments that a metadata backup needs (`retained`)
count as referenced.

An orphan is known only by the absence of references, which damage can cause too. So the shards are
verified between finding orphans and collecting them, and nothing is freed while one is damaged.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable
from itertools import islice
from typing import TypeVar

import trio

from cfs.core.api import store
from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.methods import STORE_DELETE
from cfs.core.errors import CfsError, Corrupt, Refused
from cfs.core.ids import ShardId, group_of
from cfs.core.levels import DISTRIBUTED_JOBS
from cfs.core.meta import commands as shard_commands
from cfs.core.meta import results
from cfs.core.root import commands, rounds
from cfs.core.root.rates import growth
from cfs.core.root.records import Phase, RoundRecord
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import CONCURRENT_QUERIES, Shards, Sweep
from cfs.fs.root.storage.segments.legacy_orphans import LegacyOrphanScan
from cfs.fs.root.storage.segments.orphan_search import OrphanSearch
from cfs.net.log import LOG
from cfs.net.periodic import pause_or_rest
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all
from cfs.net.workers import Worker

_R = TypeVar("_R")

SEGMENTS_PER_ROUND = 512
"""The number of data segments per garbage collection round in a small cluster.

That is 2 GB of data, and about 10 ms for a shard to apply one entry. Rounds grow with the cluster,
up to `commands.ROUND_SEGMENTS_MAX`.
"""
PASS_ROUNDS_MAX = 64
"""The most rounds in one pass, which share a grace period."""
OWED_MAX = (rounds.OPEN_ROUNDS_MAX - 2) * SEGMENTS_PER_ROUND
"""The most segments whose deletion is remembered for nodes that are down, counting full rounds.

From feature level 5, collection then goes on, and what those nodes miss is later found as orphans.
"""
ORPHANS_MIN = 64
"""The number of orphans that a pass accepts even if other candidates have filled it."""
PERIOD_S = 10.0
HURRY_S = 1.0
"""The pause between garbage collection passes while disks are nearly full."""
MORE_S = 0.5
"""The pause after a garbage collection pass that freed something, as more may follow."""
QUEUED_MAX = 4096
SWEEP_EVERY = 6
"""The number of garbage collection passes between full scans of the storage nodes."""
RETRY_S = 1.0
GRACE_S = 5.0
"""How long garbage collection waits for clients to commit references to deduplicated chunks.

A client normally commits within this time of an index lookup; see also `dedupe.RECENT_S`.
"""
HOLD_WAIT_S = 300.0
HOLD_POLL_S = 0.2
"""How long a pass waits for a suspension to end, and how often it looks.

A secondary site suspends collection during each replication pass. The gaps between them can be
shorter than `GRACE_S`, so a pass that gave up would never free anything there.
"""
VERIFY_PAUSES = 10
"""The pause after a verification of the shards, as a multiple of its duration."""
COMMAND_S = 15.0
DELETE_S = 30.0
HELD = "nothing is freed for now; cfs status and cfs admin jobs show why"


class Collector:
    """The garbage collection worker."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        shards: Shards,
        calls: Calls,
        sweep: Sweep,
        orphans: OrphanSearch,
        worker: Worker,
        period_s: float = PERIOD_S,
        nearly_full: Callable[[], bool] = lambda: False,
        held: Callable[[], bool] = lambda: False,
        kept: Callable[[], Collection[bytes]] = tuple,
        on_collected: Callable[[Iterable[bytes]], None] = lambda _segments: None,
        verify: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
        spares_orphans: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the garbage collector of stored data segments.

        `held` returns True while collection must be suspended. `on_collected` is called with the
        segments that a round has permanently deleted. `kept` is `Retained.segments`, and `verify`
        is `Replicas.require_intact`. `spares_orphans` suspends only the collection of orphans.
        """
        self._replica = replica
        self._view = view
        self._shards = shards
        self._calls = calls
        self._sweep = sweep
        self._legacy_scan = LegacyOrphanScan(view=view, calls=calls, references=sweep)
        self._orphans = orphans
        self._worker = worker
        self._period_s = period_s
        self._nearly_full = nearly_full
        self._held = held
        self._kept = kept
        self._spares_orphans = spares_orphans
        self._verify = verify
        self._verify_at = 0.0
        self._damage = ""
        self._on_collected = on_collected
        self._wake = trio.Event()
        self._round_size = SEGMENTS_PER_ROUND
        self._freed = 0
        self._queued: dict[bytes, None] = {}

    def wake(self) -> None:
        """Start the next garbage collection pass, and a search for orphans, now."""
        self._wake.set()
        if self._nodes_search:
            self._orphans.request(urgent=True)

    def free(self, segments: Iterable[bytes]) -> None:
        """Queue data segments to be garbage-collected if unreferenced, regardless of their age.

        The queue is bounded, and a failed pass drops its entries, so a caller that waits for the
        segments must queue them again.
        """
        self._queued.update(dict.fromkeys(islice(segments, QUEUED_MAX - len(self._queued))))

    async def collectable(self, segments: list[bytes]) -> list[bytes]:
        """Return the segments that a pass would free now; none while collection is suspended."""
        return [] if self._held() else await self._garbage(segments)

    async def run(self) -> None:
        """Run garbage collection periodically until cancelled.

        A failed round resumes from its record.
        """
        async with open_tasks() as tasks:
            tasks.start_soon(self._orphans.run)
            await self._run_passes()

    async def _run_passes(self) -> None:
        passes, sweep_at = 0, 0.0
        while True:
            woken = self._wake.is_set()
            self._wake = trio.Event()
            pause_s = self._period_s
            try:
                freed = self._freed
                is_late = trio.current_time() >= sweep_at  # in case every pass frees something
                is_midway = self._legacy_scan.midway and not self._nodes_search
                due = woken or is_late or passes % SWEEP_EVERY == 0 or is_midway
                await self.collect(sweep=due)
                if due:
                    sweep_at = trio.current_time() + SWEEP_EVERY * self._period_s
                self._worker.last_error = ""
                if self._freed > freed:
                    pause_s = MORE_S
                else:
                    passes += 1
            except CfsError as error:
                self._worker.last_error = str(error)
                LOG.info("collect_failed", error=str(error))
                pause_s = RETRY_S
            self._worker.state = "waiting" if self._held() else "idle"
            await self._sleep(pause_s)

    async def _sleep(self, pause_s: float) -> None:
        """Sleep between garbage collection passes, until woken or for `pause_s`.

        With nearly full disks, or orphans to collect, it lasts at most `HURRY_S`.
        """
        until = trio.current_time() + pause_s
        while not self._wake.is_set() and trio.current_time() < until:
            with trio.move_on_at(until), pause_or_rest(HURRY_S, rests=lambda: not self._hurries()):
                await self._wake.wait()
            if self._hurries():
                return

    def _hurries(self) -> bool:
        return self._nearly_full() or self._orphans.has_results

    async def collect(self, *, sweep: bool) -> None:
        """Run one garbage collection pass: finish interrupted work, then free new garbage.

        Open rounds are finished first, followed by new ones if there is garbage.
        """
        for record in rounds.read_rounds(self._replica.state):
            await self._drive(record)
        if self._held():
            self._worker.progress = HELD
            return
        if self._worker.progress == HELD:
            self._worker.progress = ""
        self._worker.state = "gathering"
        candidates = await self._gather(self._begin_pass(), sweep=sweep)
        if candidates:
            await self._withhold(candidates)
        for start in range(0, len(candidates), self._round_size):
            if not await self._wait_for_release():
                return
            batch = candidates[start : start + self._round_size]
            await self._collect_batch(await self._garbage(batch))

    async def _wait_for_release(self) -> bool:
        """Wait a limited time while collection is suspended; return whether it may go on."""
        with trio.move_on_after(HOLD_WAIT_S):
            while self._held():
                self._worker.state = "waiting"
                await trio.sleep(HOLD_POLL_S)
        return not self._held()

    def _begin_pass(self) -> int:
        """Return the number of segments that the next pass may collect."""
        absent = not all(self._reachable(n) or self._is_gone(n) for n in self._storage_nodes())
        if absent and not self._nodes_search:
            return SEGMENTS_PER_ROUND  # rounds stay open for that node, and their number is limited
        size = int(SEGMENTS_PER_ROUND * growth(self._replica.state))
        self._round_size = min(size, commands.ROUND_SEGMENTS_MAX)
        return PASS_ROUNDS_MAX * self._round_size

    async def _collect_batch(self, candidates: list[bytes]) -> None:
        """Free the segments of one round, retrying without those that turn out to be in use."""
        while candidates:
            number = await self._replica.propose(commands.OpenRound(segments=tuple(candidates)))
            record = RoundRecord(
                number=number, phase=Phase.CONDEMNING, segments=tuple(candidates), pending=()
            )
            free = await self._drive(record)
            # The list shrinks each time, because referenced segments are left out of the next
            # round.
            candidates = free if len(free) < len(candidates) else []

    async def _gather(self, limit: int, *, sweep: bool) -> list[bytes]:
        """Return about `limit` candidates for garbage collection that no shard refers to now.

        Queued segments come first, then the shards' candidates, then orphans.
        """
        queued = list(self._queued)[:limit]
        for segment in queued:
            del self._queued[segment]
        free = dict.fromkeys(await self._garbage(queued))
        for _ in range(PASS_ROUNDS_MAX):
            if len(free) >= limit:
                break
            page = await self._sweep.noted(min(self._round_size, limit - len(free)))
            # A candidate stays listed while another shard refers to it. Stop at a page of those.
            if not (new := await self._garbage([s for s in page if s not in free])):
                break
            free.update(dict.fromkeys(new))
        orphans: list[bytes] = []
        if trio.current_time() >= self._verify_at:
            if not self._spares_orphans():
                found = await self._find_orphans(max(ORPHANS_MIN, limit - len(free)), sweep=sweep)
                orphans = await self._garbage(found)
            if self._damage or any(orphan not in free for orphan in orphans):
                await self._verify_shards()
        if self._damage:
            raise Corrupt(self._damage)
        return list(free | dict.fromkeys(orphans))

    async def _verify_shards(self) -> None:
        began = trio.current_time()
        try:
            await self._verify()
            self._damage = ""
        except Corrupt as error:
            self._damage = str(error)
        now = trio.current_time()
        least_s = SWEEP_EVERY * self._period_s if self._damage else 0
        self._verify_at = now + max(least_s, VERIFY_PAUSES * (now - began))

    async def _garbage(self, segments: list[bytes]) -> list[bytes]:
        unreferred = await self._sweep.unreferred(segments)
        kept = self._kept()
        return [segment for segment in unreferred if segment not in kept]

    async def _find_orphans(self, limit: int, *, sweep: bool) -> list[bytes]:
        if not self._nodes_search:
            return await self._legacy_scan.orphans(limit) if sweep else []
        if sweep:
            self._orphans.request(urgent=False)
        return self._orphans.take(limit)

    async def _drive(self, record: RoundRecord) -> list[bytes]:
        """Take one batch of data segments through the remaining phases of garbage collection.

        If it is withdrawn, return its unreferenced segments.
        """
        number = record.number
        self._worker.progress = (
            f"round {number}: {len(record.segments)} segments, {self._freed} freed so far"
        )
        free: list[bytes] = []
        phase = record.phase
        if phase == Phase.CONDEMNING:
            free = [] if self._held() else await self._condemn(record)
            is_free = bool(free) and len(free) == len(record.segments) and not self._held()
            if is_free and await self._is_confirmed(record):
                await self._advance(number, Phase.DELETING, self._storage_nodes())
                phase, free = Phase.DELETING, []
            else:
                await self._advance(number, Phase.WITHDRAWING)
                phase = Phase.WITHDRAWING
        if phase == Phase.WITHDRAWING:
            self._worker.state = "withdrawing"
            await self._on_all_shards(shard_commands.Withdraw(round=number), results.Done)
            await self._replica.propose(commands.CloseRound(number=number))
        elif phase == Phase.DELETING:
            await self._delete(number)
            await self._notify_collected(record)
            await self._settle(number)
        else:
            await self._delete_owed(number)
        return free

    # --- phases

    async def _withhold(self, segments: list[bytes]) -> None:
        """Remove segments from the dedupe index (best effort) and wait for the grace period."""
        self._worker.state = "withholding"
        await self._sweep.withhold(segments)
        if not self._nearly_full():
            await trio.sleep(GRACE_S)

    async def _condemn(self, record: RoundRecord) -> list[bytes]:
        self._worker.state = "condemning"
        command = shard_commands.Condemn(round=record.number, segments=record.segments)
        answers = await self._on_all_shards(command, results.Condemned)
        kept = self._kept()  # a rewrite records its segments before it drops their references
        return [
            segment
            for position, segment in enumerate(record.segments)
            if segment not in kept and all(answer.live[position] == 0 for answer in answers)
        ]

    async def _is_confirmed(self, record: RoundRecord) -> bool:
        answers = await self._on_all_shards(
            shard_commands.CountCondemned(round=record.number), results.CondemnedCount
        )
        return all(answer.count == len(record.segments) for answer in answers)

    async def _delete(self, number: int) -> None:
        """Delete garbage segments on every node in service, retrying until all have replied."""
        self._worker.state = "deleting"
        while True:
            record = self._record(number)
            due = [n for n in record.pending if self._reachable(n)]
            if not due:
                return
            done = await self._delete_on(record, due)
            if done:
                await self._replica.propose(commands.RoundDeleted(number=number, nodes=tuple(done)))
            if len(done) < len(due):
                await trio.sleep(RETRY_S)

    async def _delete_owed(self, number: int) -> None:
        record = self._record(number)
        due = [n for n in record.pending if self._reachable(n)]
        done = await self._delete_on(record, due) if due else []
        # A node that has left the map owes nothing, and one that is out may never return. If it
        # does, its leftover fragments are orphans, which are found and deleted like any others.
        done += [n for n in record.pending if self._is_gone(n)]
        if done:
            await self._replica.propose(commands.RoundDeleted(number=number, nodes=tuple(done)))
        await self._settle(number)

    async def _delete_on(self, record: RoundRecord, nodes: list[int]) -> list[int]:
        request = store.DeleteSegments(segments=record.segments, round_number=record.number)
        done: list[int] = []

        async def delete(node: int) -> None:
            try:
                await self._calls.call(node, STORE_DELETE, request, timeout_s=DELETE_S)
                done.append(node)
            except CfsError as error:
                self._worker.last_error = f"round {record.number}: node {node}: {error}"

        async with open_tasks() as nursery:
            for node in nodes:
                nursery.start_soon(delete, node)
        return done

    async def _notify_collected(self, record: RoundRecord) -> None:
        self._worker.state = "telling shards"
        command = shard_commands.Collected(round=record.number, segments=record.segments)
        answers = await self._on_all_shards(command, results.Gone)
        lost = {segment for answer in answers for segment in answer.live}
        if lost:
            LOG.error("segments_deleted_in_use", round=record.number, count=len(lost))
            raise Refused(
                f"round {record.number} deleted {len(lost)} segments that a shard refers to: "
                "run cfs admin fsck and report this"
            )
        self._freed += len(record.segments)
        self._orphans.discard(record.segments)
        for segment in record.segments:  # a job that waits for them has queued them again
            self._queued.pop(segment, None)
        self._on_collected(record.segments)

    async def _settle(self, number: int) -> None:
        record = self._record(number)
        if not record.pending:
            await self._replica.propose(commands.CloseRound(number=number))
        elif record.phase != Phase.OWED and self._may_owe():
            await self._advance(number, Phase.OWED)
        elif record.phase != Phase.OWED:
            await self._replica.propose(commands.RoundDeleted(number=number, nodes=record.pending))
            await self._replica.propose(commands.CloseRound(number=number))

    def _may_owe(self) -> bool:
        """Return whether all open rounds may stay open until their nodes return."""
        if not self._nodes_search:
            return True
        sizes = (len(record.segments) for record in rounds.read_rounds(self._replica.state))
        return sum(max(size, SEGMENTS_PER_ROUND) for size in sizes) <= OWED_MAX

    # --- lookups and remote calls

    @property
    def _nodes_search(self) -> bool:
        """Whether the storage nodes search for orphans themselves."""
        return self._view.map.level >= DISTRIBUTED_JOBS

    def _record(self, number: int) -> RoundRecord:
        if record := rounds.read_round(self._replica.state, number):
            return record
        raise Refused(f"round {number} was closed by another leader")

    def _storage_nodes(self) -> tuple[int, ...]:
        return tuple(n.node_id for n in self._view.map.nodes if n.role == Role.STORAGE)

    def _reachable(self, node_id: int) -> bool:
        node = self._view.node(node_id)
        return node is not None and node.state in (NodeState.IN, NodeState.DRAINING)

    def _is_gone(self, node_id: int) -> bool:
        node = self._view.node(node_id)
        return node is None or node.state == NodeState.OUT

    async def _advance(self, number: int, phase: Phase, pending: tuple[int, ...] = ()) -> None:
        await self._replica.propose(
            commands.AdvanceRound(number=number, phase=phase, pending=pending)
        )

    async def _on_all_shards(self, command: shard_commands.Command, kind: type[_R]) -> list[_R]:
        """Apply a command on every shard. Raises the first failure after all have finished."""
        answers: list[_R] = []

        async def call_shard(shard: int) -> None:
            group = group_of(ShardId(shard))
            result = await self._shards.command(group, command, timeout_s=COMMAND_S)
            assert isinstance(result, kind)
            answers.append(result)

        processes = sum(node.role == Role.META for node in self._view.map.nodes)
        at_once = max(CONCURRENT_QUERIES, processes // 2)
        await run_all(call_shard, range(self._view.map.shard_count), at_once=at_once)
        return answers
