"""Replaces members of placement groups in batches; `cfs.core.root.moves` defines the states.

    copying    list all members' fragments; the target copies or rebuilds those that it lacks
    switch     the member list names the target; storage nodes require the new map's epoch
    fence      every responding member has that map on disk and has finished older writes
    final      list again; the target fetches the fragments written meanwhile
    verify     the target reads back every fragment of the source, which drops those that match
    end

A list that is too long loses its last member in the same way, without a target. `switch` comes
first, because the other members may already hold all that the group needs; they fetch the rest
during verification. If a fragment cannot be verified, the node becomes a member again. If the node
is out, the move finishes without it.

Every state is stored in the root group, so another leader can resume at any point, and each step is
idempotent. One batch is in progress at a time. If a target goes down before the switch, the move is
abandoned. After the switch, the move waits, and is reversed once that node is out; the source drops
no fragment before it is verified elsewhere. If the source does not respond, its fragments are
rebuilt from the other members, and it is tidied when it returns.

The *risk* of a group is the number of its members that do not respond. Copying is suspended between
two windows when a batch of higher risk waits, or when another node goes out. Its moves stay open,
and keep what was copied.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple, Protocol

import trio

from cfs.core import levels
from cfs.core.api.cluster import NodeState
from cfs.core.api.moving import Fetch
from cfs.core.errors import Unavailable
from cfs.core.place import classes, repair
from cfs.core.root import commands, records
from cfs.core.root.commands import Replacement
from cfs.core.root.records import MoveRecord, PlacementRecord
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.storage.placement.fragments import Fragments, Wanted, in_write_order
from cfs.net.log import LOG
from cfs.net.tasks import run_all

SOURCES_AT_ONCE = 16
"""The number of nodes whose moved fragments are verified at once, each with its own listing."""

_Moves = dict[int, MoveRecord]
_Preempted = Callable[[], bool] | None


class _Slot(NamedTuple):
    """A position in a placement group whose node must receive the fragments that it lacks."""

    members: tuple[int, ...]
    position: int
    source: int = 0
    """The node that had the position before, or 0."""
    devices: int | None = None
    """The devices of the position's node, if they are too few for all its fragments."""


class Judge(Protocol):
    """Decides what is lost; see `cfs.fs.root.storage.checks.inventory`.

    Both methods return the placement groups that must wait for a node, each with the reason.
    """

    async def judge(
        self,
        context: JobContext,
        segments: Mapping[int, Sequence[bytes]],
        listed: Collection[int],
        *,
        were_read: bool = False,
        leaving: Collection[int] = (),
    ) -> dict[int, str]:
        """Record the loss of segments that the `listed` nodes cannot supply."""
        ...

    async def find_unlisted(
        self, context: JobContext, groups: Collection[int], listed: Collection[int]
    ) -> dict[int, str]:
        """Record the loss of the groups' segments that appear in no listing."""
        ...


class Mover:
    """Executes the moves of placement group members."""

    def __init__(self, *, replica: RootReplica, fragments: Fragments, judge: Judge) -> None:
        self._replica = replica
        self._fragments = fragments
        self._judge = judge
        self._lock = trio.Lock()
        self._risks: list[int] = []
        """The risk of each batch that holds the lock or waits for it."""
        self._lists: tuple[int, list[PlacementRecord]] = (-1, [])

    def lists(self) -> list[PlacementRecord]:
        """Return a copy of the member lists of all placement groups.

        They are cached until placement changes, because reading 1024 records takes milliseconds.
        """
        state = self._replica.state
        epoch = records.get_counters(state).placement_epoch
        if self._lists[0] != epoch:
            placements = records.get_all(state, PlacementRecord, records.PLACEMENT_PREFIX)
            self._lists = epoch, placements
        return list(self._lists[1])

    def widths(self) -> list[int]:
        """Return the number of members that each placement group's erasure profile needs."""
        cluster = self._replica.cluster()
        return [profile.total for profile in classes.profiles(cluster, cluster.group_count)]

    def open_moves(self) -> _Moves:
        """Return the moves in progress, by placement group."""
        lists = enumerate(self.lists())
        return {number: r.move for number, r in lists if r.move is not None}

    def risks(self) -> list[int]:
        """Return the number of unresponsive members of each placement group.

        A group that has any also counts the parity that it lacks compared with the strongest class.
        """
        nodes = (record.node.node_id for record in self._replica.nodes())
        silent = {node for node in nodes if not self._fragments.is_up(node)}
        lost = [sum(node in silent for node in record.members) for record in self.lists()]
        parities = [p.parity for p in classes.profiles(self._replica.cluster(), len(lost))]
        most = max(parities, default=0)
        return [n and n + most - parity for n, parity in zip(lost, parities, strict=True)]

    async def move(
        self,
        context: JobContext,
        wanted: Sequence[Replacement],
        planned: Sequence[PlacementRecord],
        risk: int = 0,
    ) -> int:
        """Start placement group moves, advance all unfinished ones, and return how many started.

        A group is skipped if another job has changed its members since `planned` was read. Groups
        below `risk` are not copied. Raises Unavailable when it yields to more endangered data.
        """
        async with self._turn(risk):
            placements = self.lists()
            fresh = [w for w in wanted if placements[w.group].members == planned[w.group].members]
            if fresh:
                await self._replica.propose(commands.BeginMoves(moves=tuple(fresh)))
            await self._advance(context, risk)
        return len(fresh)

    async def cut(self, context: JobContext, groups: Sequence[int]) -> int:
        """Remove the last member of each placement group that has too many; return the count."""
        async with self._lock:
            before = self.lists()
            await self._replica.propose(commands.CutLists(groups=tuple(groups)))
            await self._advance(context)
            after = self.lists()
        return sum(len(after[g].members) < len(before[g].members) for g in groups)

    async def settle(self, context: JobContext, risk: int = 0) -> None:
        """Advance all unfinished placement group moves as far as possible."""
        await self.move(context, (), (), risk)

    async def complete(
        self, context: JobContext, node: int, groups: Iterable[int], devices: int | None = None
    ) -> dict[int, str]:
        """Rebuild the fragments that a storage node is missing in the given placement groups.

        With `devices`, it ends with at most that many of each segment. Returns errors by group.
        """
        async with self._turn(1):
            return await self._complete(context, node, groups, self._preemption(1), devices)

    @asynccontextmanager
    async def _turn(self, risk: int) -> AsyncIterator[None]:
        self._risks.append(risk)
        try:
            async with self._lock:
                yield
        finally:
            self._risks.remove(risk)

    def _preemption(self, risk: int) -> Callable[[], bool]:
        """Return a test of whether copying that starts now should yield to more urgent work."""

        def out() -> set[int]:
            return {r.node.node_id for r in self._replica.nodes() if r.node.state == NodeState.OUT}

        before = out()
        return lambda: max(self._risks, default=0) > risk or not out() <= before

    async def _complete(
        self,
        context: JobContext,
        node: int,
        groups: Iterable[int],
        preempted: _Preempted = None,
        devices: int | None = None,
    ) -> dict[int, str]:
        placements = self.lists()
        lists = {g: placements[g].members for g in groups if node in placements[g].members}
        slots = {g: _Slot(members, members.index(node), 0, devices) for g, members in lists.items()}
        return await self._fill(context, slots, preempted=preempted, is_comparison=True)

    # --- one round over all open moves

    async def _advance(self, context: JobContext, risk: int = 0) -> None:
        await self._settle_targets()
        copying = {g: m for g, m in self.open_moves().items() if not m.switched}
        if copying and risk:
            risks = self.risks()
            copying = {g: m for g, m in copying.items() if risks[g] >= risk}
        if copying:
            context.message = f"copying {len(copying)} groups"
            failed = await self._copy(
                context, copying, self._replica.now_ms(), self._preemption(risk)
            )
            for group, reason in failed.items():
                context.last_error = f"placement group {group}: {reason}"
            if failed:
                await self._replica.propose(commands.EndMoves(groups=tuple(failed)))
            ready = tuple(g for g in copying if g not in failed)
            if ready:
                await self._replica.propose(commands.SwitchMoves(groups=ready))
        switched = {
            g: m
            for g, m in self.open_moves().items()
            if m.switched and self._fragments.is_up(m.target)
        }
        if switched:
            await self._finish(context, switched)
        leaving = {g: m for g, m in self.open_moves().items() if not m.target}
        if leaving:
            await self._finish_leaving(context, leaving)

    async def _settle_targets(self) -> None:
        """Abandon or reverse the placement group moves whose target node is unavailable."""
        abandoned: list[int] = []
        reverted: list[int] = []
        incomplete: set[int] = set()
        for group, move in self.open_moves().items():
            if not move.target or self._fragments.is_up(move.target):
                continue
            if not move.switched:
                abandoned.append(group)
            elif self._is_out(move.target) and self._fragments.is_up(move.source):
                reverted.append(group)
            elif self._is_out(move.target):
                abandoned.append(group)  # both nodes are unavailable: the repair starts over
                incomplete.add(move.target)  # it stays a member, and may return
        if abandoned:
            LOG.info("moves_given_up", groups=len(abandoned))
            if incomplete and self._replica.require().level >= levels.INVENTORIES:
                await self._replica.propose(commands.MarkUnverified(node_ids=tuple(incomplete)))
            groups = tuple(abandoned)
            await self._replica.propose(commands.EndMoves(groups=groups, unproven=groups))
        if reverted:
            LOG.info("moves_turned", groups=len(reverted))
            await self._replica.propose(commands.TurnMoves(groups=tuple(reverted)))

    async def _finish(self, context: JobContext, switched: _Moves) -> None:
        lists = self.lists()
        epoch = max(lists[g].epoch for g in switched)
        context.message = f"fencing {len(switched)} groups"
        parties = {n for g, m in switched.items() for n in (*lists[g].members, m.source)}
        await self._fragments.fence(parties, epoch)
        context.message = f"verifying {len(switched)} groups"
        failed = await self._copy(context, switched)
        by_source: dict[int, list[int]] = {}
        for group, move in switched.items():
            if group not in failed:
                by_source.setdefault(move.source, []).append(group)
        done: list[int] = []
        unproven: list[int] = []

        async def evict(source: int) -> None:
            members = {g: lists[g].members for g in by_source[source]}
            if await self._evict_source(context, source, members):
                unproven.extend(members)
            done.extend(members)

        await run_all(evict, by_source, at_once=SOURCES_AT_ONCE)
        if done:
            await self._replica.propose(
                commands.EndMoves(groups=tuple(done), unproven=tuple(unproven))
            )
        require_complete(failed)

    async def _finish_leaving(self, context: JobContext, leaving: _Moves) -> None:
        """Finish removing placement group members that have no replacement.

        The leaving members drop the fragments that are verified elsewhere.
        """
        lists = self.lists()
        out = {g: m for g, m in leaving.items() if self._is_out(m.source)}
        if out:
            await self._finish_without_source(context, out)
            leaving = {g: m for g, m in leaving.items() if g not in out}
        if not leaving:
            return
        silent = {m.source for m in leaving.values() if not self._fragments.is_up(m.source)}
        if silent:
            names = ", ".join(self._fragments.name_of(n) for n in sorted(silent))
            raise Unavailable(f"{names} is leaving placement groups but does not respond: start it")
        context.message = f"verifying the fragments of members that leave {len(leaving)} groups"
        parties = {n for g, m in leaving.items() for n in (*lists[g].members, m.source)}
        await self._fragments.fence(parties, max(lists[g].epoch for g in leaving))
        needed: list[int] = []
        for source in sorted({m.source for m in leaving.values()}):
            members = {g: lists[g].members for g, m in leaving.items() if m.source == source}
            if await self._fragments.evict(context, source, members):
                needed += sorted(await self._fragments.occupied(source, members))
        if needed:
            LOG.info("members_needed", groups=len(needed))
            await self._replica.propose(commands.TurnMoves(groups=tuple(needed)))
        done = tuple(g for g in leaving if g not in needed)
        if done:
            await self._replica.propose(commands.EndMoves(groups=done))

    async def _finish_without_source(self, context: JobContext, leaving: _Moves) -> None:
        """Rebuild missing fragments on the remaining members of placement groups that lost a node.

        The lost node is tidied if it returns.
        """
        lists = self.lists()
        context.message = f"completing {len(leaving)} groups that a lost node leaves"
        staying = {n for g in leaving for n in lists[g].members if self._fragments.is_up(n)}
        await self._fragments.fence(staying, max(lists[g].epoch for g in leaving))
        failed: dict[int, str] = {}
        for node in sorted(staying):
            failed |= await self._complete(context, node, leaving)
        done = tuple(g for g in leaving if g not in failed)
        if done:
            await self._replica.propose(commands.EndMoves(groups=done, unproven=done))
        require_complete(failed)

    async def _evict_source(
        self, context: JobContext, source: int, members: dict[int, tuple[int, ...]]
    ) -> bool:
        """Delete moved fragments from their old node once they are verified elsewhere.

        Returns whether any may remain.
        """
        if not self._fragments.is_up(source):
            return True
        return bool(await self._fragments.evict(context, source, members))

    async def _copy(
        self, context: JobContext, moves: _Moves, until_ms: int = 0, preempted: _Preempted = None
    ) -> dict[int, str]:
        """Copy missing fragments to each move's target node; return errors by placement group."""
        placements = self.lists()
        slots: dict[int, _Slot] = {}
        for group, move in moves.items():
            members = list(placements[group].members)
            members[move.position] = move.target
            slots[group] = _Slot(tuple(members), move.position, move.source)
        return await self._fill(context, slots, until_ms, preempted)

    async def _fill(
        self,
        context: JobContext,
        slots: Mapping[int, _Slot],
        until_ms: int = 0,
        preempted: _Preempted = None,
        *,
        is_comparison: bool = False,
    ) -> dict[int, str]:
        """Make nodes fetch the fragments that they lack; return errors by placement group.

        Segments written after a nonzero `until_ms` may be left to the pass after the switch.
        Otherwise, clients that write faster than the job copies would keep it from ending.
        """
        failed: dict[int, str] = {}
        listed = {node for slot in slots.values() for node in (*slot.members, slot.source)}
        after: bytes | None = b""
        while after is not None:
            if after and is_comparison and not (preempted and preempted()):
                await self._fragments.pause()
            parties = {g: (*s.members, s.source) for g, s in slots.items() if g not in failed}
            answering = {n for nodes in parties.values() for n in nodes if self._fragments.is_up(n)}
            listed &= answering
            skips_new = bool(after and until_ms)
            listing, after = await self._fragments.window(parties, after)
            wanted: dict[int, list[Wanted]] = {}
            unrecoverable: dict[int, list[bytes]] = {}
            for group in filter(listing.__contains__, parties):
                await trio.lowlevel.checkpoint()  # Raft shares this event loop
                segments = _written_by(listing[group], until_ms) if skips_new else listing[group]
                slot = slots[group]
                fetches, lost = _lacking(segments, slot, source_answers=slot.source in answering)
                target = slot.members[slot.position]
                wanted.setdefault(target, []).extend((group, fetch) for fetch in fetches)
                if lost:
                    unrecoverable[group] = lost
            wanted = {node: in_write_order(rows, listing) for node, rows in wanted.items()}
            del listing  # the next window would double the memory
            if unrecoverable:
                failed |= await self._judge.judge(context, unrecoverable, answering)
                wanted = {n: [w for w in rows if w[0] not in failed] for n, rows in wanted.items()}
            errors, unreadable = await self._fragments.fetch(context, wanted)
            failed |= errors
            if unreadable:
                leaving = [g for g in unreadable if until_ms and slots[g].source in answering]
                failed |= await self._judge.judge(
                    context, unreadable, answering, were_read=True, leaving=leaving
                )
            # Yielding only after some progress keeps a repair that is stuck from starving others.
            if after is not None and any(wanted.values()) and preempted and preempted():
                raise Unavailable("suspended while more endangered data is repaired")
        return failed | await self._judge.find_unlisted(context, slots.keys() - failed, listed)

    def _is_out(self, node_id: int) -> bool:
        node = next((r.node for r in self._replica.nodes() if r.node.node_id == node_id), None)
        return node is None or node.state == NodeState.OUT


def require_complete(failed: Mapping[int, str]) -> None:
    """Raise Unavailable if any placement group is incomplete.

    `failed` holds the errors by group.
    """
    if failed:
        group, reason = next(iter(failed.items()))
        raise Unavailable(f"{len(failed)} groups are incomplete, group {group}: {reason}")


def _lacking(
    segments: Mapping[bytes, repair.Copies], slot: _Slot, *, source_answers: bool
) -> tuple[list[Fetch], list[bytes]]:
    """Return the fragments that a slot's node must fetch, and the segments that lack too many."""
    fetches: list[Fetch] = []
    unrecoverable: list[bytes] = []
    members, position, source, devices = slot
    for segment, copies in segments.items():
        indexes = repair.lacking(copies, members, position, source, source_answers=source_answers)
        if devices is not None:
            del indexes[repair.room_in_stack(copies, members, members[position], devices) :]
        for index in indexes:
            if repair.is_unrecoverable(copies, index):
                unrecoverable.append(segment)
            else:
                fetches.append(repair.fetch_of(copies, index))
    return fetches, unrecoverable


def _written_by(
    segments: Mapping[bytes, repair.Copies], time_ms: int
) -> dict[bytes, repair.Copies]:
    """Return the segments that had a fragment at the given wall-clock time."""
    return {
        segment: copies
        for segment, copies in segments.items()
        if any(row.written_ms <= time_ms for _, row in copies.held)
    }
