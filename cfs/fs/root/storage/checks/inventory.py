"""Decides, for the repairs and moves of placement groups, which segments are lost.

A repair compares the members' listings, which costs in proportion to the groups that it repairs.
A segment that has no fragment left is in no listing. That is possible only in an *exposed* group,
where more members are absent or unverified than the data has parity. So the shards' references are
read for exposed groups alone.

A node stops counting as absent in a group only through a repair or a move. The first of those to
end therefore still sees the group exposed, provided that every member has sent a heartbeat since it
was listed. No repair ends before a finding covers each segment that it could not rebuild.
"""

from __future__ import annotations

from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing

import trio

from cfs.core.api.cluster import NodeState
from cfs.core.api.garbage import unpack_bitmap
from cfs.core.errors import CfsError, Malformed, Unavailable
from cfs.core.ids import DEFAULT_VOLUME, volume_of_segment
from cfs.core.levels import Newer
from cfs.core.meta.chunk_search import MISSING
from cfs.core.place import classes
from cfs.core.place.group import placement_group_of
from cfs.core.place.repair import is_readable
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.cluster.health.census import Census
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Shards, Sweep
from cfs.fs.root.storage.checks import losses
from cfs.fs.root.storage.placement.fragments import Fragments
from cfs.fs.root.storage.segments.orphan_search import ReferenceWindows
from cfs.net.tasks import run_all

SEGMENTS_AT_ONCE = 16
DETAIL = "too few of its fragments are left to rebuild it: its data is lost"


class Inventory:
    """Finds and records the segments that a repair cannot rebuild; implements `mover.Judge`."""

    def __init__(
        self,
        *,
        replica: RootReplica,
        view: ClusterView,
        census: Census,
        fragments: Fragments,
        shards: Shards,
        sweep: Sweep,
        rescue: Callable[[bytes], Awaitable[None]] | None = None,
    ) -> None:
        self._replica = replica
        self._view = view
        self._census = census
        self._fragments = fragments
        self._shards = shards
        self._sweep = sweep
        self._rescue = rescue

    async def judge(
        self,
        context: JobContext,
        segments: Mapping[int, Sequence[bytes]],
        listed: Collection[int],
        *,
        were_read: bool = False,
        leaving: Collection[int] = (),
    ) -> dict[int, str]:
        """Record the loss of segments that the `listed` nodes cannot supply, by placement group.

        Returns the groups that must wait, with the reason. `were_read` means that enough fragments
        are listed, but too few of them are intact. A working member is about to leave each group in
        `leaving`, and would take the good blocks of its fragments out of the reach of readers.
        """
        garbage = await self._fragments.garbage([s for some in segments.values() for s in some])
        in_use = {group: sorted(set(some) - garbage) for group, some in segments.items()}
        silent = {group: self._silent(group, listed) for group, some in in_use.items() if some}
        # Only a node that is out may never return.
        given_up = [group for group, nodes in silent.items() if all(map(self._is_out, nodes))]
        lost = [segment for group in given_up for segment in in_use[group]]
        if lost := lost if were_read else await self._confirmed(lost):
            failed = await self._exposed(given_up, listed)
            if were_read:  # a node that is out may have what replaces the damaged fragments
                failed |= {g for g in given_up if any(map(self._is_out, self._view.map.holders(g)))}
            explained = {segment for group in failed for segment in in_use[group]}
            await losses.record(self._replica, explained & set(lost), DETAIL, is_explained=True)
            await losses.record(self._replica, set(lost) - explained, DETAIL)
            await self._sweep.withhold(lost)  # so that their data can be written again
            awaited = {segment for group in given_up if silent[group] for segment in in_use[group]}
            context.findings += len(set(lost) - awaited)  # the others come up at every retry
            context.last_error = f"segment {lost[0].hex()} has too few fragments left"
        accepted = self._census.shortfalls().accepted if silent else frozenset()
        waiting: dict[int, str] = {}
        for group in leaving:
            if reason := await self._prepare_leave(in_use[group], accepted):
                waiting[group] = reason
        for group, nodes in silent.items():
            needed = set(in_use[group]) - (accepted if group in given_up else set())
            if nodes and needed:
                names = ", ".join(map(self._fragments.name_of, nodes))
                advice = ", or see cfs admin findings" if group in given_up else ""
                waiting[group] = f"{len(needed)} segments need {names}: start it{advice}"
        return waiting

    async def _prepare_leave(self, segments: Sequence[bytes], accepted: Collection[bytes]) -> str:
        """Save the readable chunks of a group's lost segments; return any reason to wait.

        The lost chunks of a tenant hold up nothing, because it may have made them up.
        """
        if any(volume_of_segment(s) == DEFAULT_VOLUME and s not in accepted for s in segments):
            return "a damaged segment cannot be moved: see cfs admin findings"
        for segment in segments:
            try:
                if self._rescue is not None:
                    await self._rescue(segment)
            except Newer:
                continue
            except CfsError as error:
                return f"the readable part of a damaged segment is not copied yet: {error}"
        return ""

    async def find_unlisted(
        self, context: JobContext, groups: Collection[int], listed: Collection[int]
    ) -> dict[int, str]:
        """Judge the segments that no listing has shown; return the groups that must wait.

        Call this after the groups were listed. `listed` are the nodes that answered throughout.
        """
        exposed = await self._exposed(groups, listed)
        waiting: dict[int, str] = {}
        if not exposed:
            return waiting
        context.message = f"comparing {len(exposed)} groups with the files that refer to them"
        async with aclosing(self._without_fragments(exposed)) as batches:
            async for segments in batches:
                answering = [node for node in listed if self._fragments.is_up(node)]
                waiting |= await self.judge(context, segments, answering)
                if waiting.keys() == exposed:
                    break
        for group in sorted(exposed - waiting.keys()):  # no shard knows an uncommitted segment yet
            if down := [node for node in self._silent(group, listed) if not self._is_out(node)]:
                names = ", ".join(map(self._fragments.name_of, down))
                waiting[group] = f"recent writes may need {names}: start it"
        return waiting

    async def _exposed(self, groups: Collection[int], listed: Collection[int]) -> set[int]:
        """Return the groups in which more members are absent or unlisted than there is parity."""
        holders = {node for group in groups for node in self._view.map.holders(group)}
        unlisted = holders.difference(listed)
        if not unlisted and holders.isdisjoint(self._census.absent() | self._census.unconfirmed()):
            return set()
        await self._census.hear_from(holders)
        spares = self._census.spares(unlisted | self._census.unconfirmed())
        return {group for group in groups if spares.get(group, 0) < 0}

    async def _without_fragments(
        self, groups: set[int]
    ) -> AsyncGenerator[dict[int, list[bytes]], None]:
        """Yield, in batches by group, the referenced segments that the members do not list."""
        count, numbers = len(self._view.map.placement), classes.numbers(self._view.map)
        parties = {group: self._view.map.holders(group) for group in groups}
        references = ReferenceWindows(self._shards, self._view.map.shard_count)
        held: set[bytes] = set()
        listed_to: bytes | None = b""
        while True:
            try:
                window = await references.next()
            except Malformed as error:
                raise Unavailable(f"a shard leader is too old: upgrade it ({error})") from error
            found: dict[int, list[bytes]] = {}
            for block, bitmap in sorted(window.referenced.items()):
                await trio.lowlevel.checkpoint()  # Raft shares this event loop
                for segment in _segments_in(block, bitmap):
                    if (group := placement_group_of(segment, count, numbers)) not in groups:
                        continue
                    while listed_to is not None and listed_to < segment:
                        await self._fragments.pause()
                        listing, listed_to = await self._fragments.window(parties, listed_to)
                        held = {name for segments in listing.values() for name in segments}
                    if segment not in held and not segment.startswith(MISSING):
                        found.setdefault(group, []).append(segment)
            if found:
                yield found
            if not window.end:
                return

    async def _confirmed(self, segments: list[bytes]) -> list[bytes]:
        """List referenced segments again, and leave out those that were only being written.

        Once no more can be listed as findings, the others are taken on trust.
        """
        if not segments:
            return []
        known, room = self._census.shortfalls(), losses.room(self._replica.state)
        recorded = known.lost | known.accepted
        lost = [segment for segment in segments if segment in recorded]
        new: list[bytes] = []

        async def confirm(segment: bytes) -> None:
            if len(new) > room or not is_readable(await self._fragments.locate(segment)):
                new.append(segment)

        await run_all(confirm, sorted(set(segments) - recorded), at_once=SEGMENTS_AT_ONCE)
        return lost + new

    def _silent(self, group: int, listed: Collection[int]) -> list[int]:
        """Return the nodes that may have a group's fragments, but were not listed.

        A node that is being replaced because it is out no longer counts.
        """
        sources = {move.source for move in self._view.map.moves if move.group == group}
        return [
            node
            for node in self._view.map.holders(group)
            if node not in listed and not (node in sources and self._is_out(node))
        ]

    def _is_out(self, node_id: int) -> bool:
        node = self._view.node(node_id)
        return node is None or node.state == NodeState.OUT


def _segments_in(block: bytes, bitmap: bytes) -> Iterable[bytes]:
    bits = unpack_bitmap(bitmap)
    return (block + bytes([last]) for last in range(bits.bit_length()) if bits >> last & 1)
