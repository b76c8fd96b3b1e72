"""Lists, fetches, verifies and drops the fragments of placement groups, for the root Raft leader.

This module calls storage nodes and makes no placement decisions. One batch of groups is in memory
at a time, and the caller keeps it small.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence

import structlog
import trio

from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.moving import (
    DropFragments,
    FenceAt,
    Fetch,
    Fetched,
    FetchFragments,
    Held,
    ListHeld,
    Proof,
)
from cfs.core.api.store import ListFragments
from cfs.core.code.erasure import fragment_length
from cfs.core.errors import CfsError, Unavailable
from cfs.core.ids import SegmentId
from cfs.core.place import repair
from cfs.core.place.group import placement_group_of
from cfs.core.place.repair import Copies, owner_of
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.jobs.jobs import JobContext
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

_LOG = structlog.get_logger()

LIST_S = 30.0
FETCH_S = 120.0
SEAL_S = 15.0
DROP_S = 30.0
CALL_FRAGMENTS = 128
CALL_BYTES = 16 << 20
"""Maximum bytes per request, which is the unit of rate limiting and of retries."""
TARGETS_AT_ONCE = 4
SEGMENTS_PER_QUERY = 4096

Listing = dict[int, dict[bytes, Copies]]
"""The locations of erasure-coded fragments, by placement group and then by data segment."""
Wanted = tuple[int, Fetch]
"""A placement group and one of its fragments that a node must fetch."""


class Fragments:
    """Calls storage nodes to operate on entire placement groups."""

    def __init__(
        self,
        *,
        view: ClusterView,
        calls: Calls,
        unreferred: Callable[[list[bytes]], Awaitable[list[bytes]]],
    ) -> None:
        self._view = view
        self._calls = calls
        self._unreferred = unreferred

    def is_up(self, node_id: int) -> bool:
        """Return whether a storage node is expected to respond."""
        node = self._view.node(node_id)
        return (
            node is not None
            and node.role == Role.STORAGE
            and node.state in (NodeState.IN, NodeState.DRAINING)
        )

    def name_of(self, node_id: int) -> str:
        """Return a node's display name."""
        return self._view.name_of(node_id) or f"node {node_id}"

    async def listing(self, parties: Mapping[int, Iterable[int]]) -> Listing:
        """List the fragments that given storage nodes hold for each of some placement groups.

        `parties` gives the nodes for each group.

        Nodes that are not expected to respond are skipped. Raises Unavailable if another node
        fails.
        """
        listing: Listing = {group: {} for group in parties}
        groups_of: dict[int, list[int]] = {}
        for group, nodes in parties.items():
            for node in set(nodes):
                if self.is_up(node):
                    groups_of.setdefault(node, []).append(group)

        async def call_node(node: int) -> None:
            try:
                await self._list_node(node, sorted(groups_of[node]), listing)
            except CfsError as error:
                raise Unavailable(f"{self.name_of(node)} cannot be listed: {error}") from error

        await run_all(call_node, groups_of)
        return listing

    async def _list_node(self, node: int, groups: list[int], listing: Listing) -> None:
        count = len(self._view.map.placement)
        after, after_index = b"", 0
        while True:
            request = ListHeld(
                groups=tuple(groups), group_count=count, after=after, after_index=after_index
            )
            reply, _ = await self._calls.call(node, "store.held", request, timeout_s=LIST_S)
            for row in reply.fragments:
                of_group = listing[placement_group_of(SegmentId(row.segment), count)]
                copies = of_group.get(row.segment)
                if copies is None:
                    copies = of_group[row.segment] = Copies(held=[])
                copies.held.append((node, row))
            if reply.end:
                return
            after, after_index = reply.after, reply.after_index

    async def fetch(
        self, context: JobContext, wanted: Mapping[int, Sequence[Wanted]]
    ) -> dict[int, str]:
        """Make storage nodes fetch missing fragments; return the errors by placement group.

        A segment with too few fragments left to rebuild does not fail its group. It becomes a
        finding of the job, unless it is unreferenced.
        """
        failed: dict[int, str] = {}
        lost: list[bytes] = []
        limiter = trio.CapacityLimiter(TARGETS_AT_ONCE)

        async def serve(node: int, rows: Sequence[Wanted]) -> None:
            async with limiter:
                for page in pages(rows):
                    left = [row for row in page if row[0] not in failed]
                    await context.pace(sum(bytes_of(fetch) for _, fetch in left))
                    for (group, fetch), done in zip(
                        left, await self._fetch_page(node, left), strict=True
                    ):
                        context.moved(done.copied)
                        if done.lost:
                            lost.append(fetch.segment)
                        elif done.error:
                            failed[group] = f"{self.name_of(node)}: {done.error}"

        async with open_tasks() as nursery:
            for node, rows in wanted.items():
                nursery.start_soon(serve, node, rows)
        await self.note_lost(context, lost)
        return failed

    async def _fetch_page(self, node: int, page: Sequence[Wanted]) -> Sequence[Fetched]:
        if not page:
            return ()
        request = FetchFragments(fragments=tuple(fetch for _, fetch in page))
        try:
            reply, _ = await self._calls.call(node, "store.fetch", request, timeout_s=FETCH_S)
        except CfsError as error:
            return [Fetched(error=str(error))] * len(page)
        done: Sequence[Fetched] = reply.fragments
        return done

    async def note_lost(self, context: JobContext, segments: Sequence[bytes]) -> None:
        """Report data loss for the segments that are in use and have too few fragments left.

        A segment that was being written during the listing is complete by the time it is
        referenced.
        """
        for start in range(0, len(segments), SEGMENTS_PER_QUERY):
            batch = list(dict.fromkeys(segments[start : start + SEGMENTS_PER_QUERY]))
            garbage = set(await self._unreferred(batch))
            for segment in batch:
                if segment not in garbage and await self._is_lost(segment):
                    context.findings += 1
                    context.last_error = f"segment {segment.hex()} has too few fragments left"
                    _LOG.error("segment_lost", segment=segment.hex())

    async def _is_lost(self, segment: bytes) -> bool:
        """Return whether too few fragments of a data segment remain on all running nodes."""
        before = (int.from_bytes(segment, "big") - 1).to_bytes(len(segment), "big")
        request = ListFragments(after=before, after_index=65535, limit=16)
        held: set[int] = set()
        data = 1
        for node in self._view.map.nodes:
            if self.is_up(node.node_id):
                reply, _ = await self._calls.call(
                    node.node_id, "store.list", request, timeout_s=LIST_S
                )
                infos = [info for info in reply.fragments if info.segment == segment]
                held.update(info.index for info in infos)
                data = max([data, *(info.data for info in infos)])
        return len(held) < data

    async def garbage(self, segments: list[bytes]) -> set[bytes]:
        """Return the unreferenced segments among the given ones."""
        unreferenced: set[bytes] = set()
        for start in range(0, len(segments), SEGMENTS_PER_QUERY):
            unreferenced.update(
                await self._unreferred(segments[start : start + SEGMENTS_PER_QUERY])
            )
        return unreferenced

    async def fence(self, nodes: Iterable[int], epoch: int) -> None:
        """Fence nodes against writes that use a map older than `epoch`. Raises Unavailable."""

        async def call_node(node: int) -> None:
            try:
                await self._calls.call(node, "store.seal", FenceAt(epoch=epoch), timeout_s=SEAL_S)
            except CfsError as error:
                if self.is_up(node):
                    message = f"{self.name_of(node)} could not be fenced: {error}"
                    raise Unavailable(message) from error

        await run_all(call_node, (node for node in sorted(set(nodes)) if self.is_up(node)))

    async def evict(
        self, context: JobContext, node: int, lists: Mapping[int, Sequence[int]]
    ) -> int:
        """Delete a node's misplaced fragments once verified elsewhere; return how many remain.

        `lists` holds the members of each group.
        """
        listing = await self.listing({g: (*members, node) for g, members in lists.items()})
        owed: dict[int, list[tuple[Wanted, Held]]] = {}
        remaining = 0
        for group, segments in listing.items():
            for copies in segments.values():
                for row in [r for holder, r in copies.held if holder == node]:
                    owner, index = owner_of(copies, row.index, lists[group], node)
                    if owner == 0 or not self.is_up(owner):
                        remaining += 1
                        continue
                    wanted = (group, repair.fetch_of(copies, index))
                    owed.setdefault(owner, []).append((wanted, row))
        for owner, rows in owed.items():
            for start in range(0, len(rows), CALL_FRAGMENTS):
                remaining += await self._verify_and_drop(
                    context, node, owner, rows[start : start + CALL_FRAGMENTS]
                )
        return remaining

    async def _verify_and_drop(
        self, context: JobContext, node: int, owner: int, rows: Sequence[tuple[Wanted, Held]]
    ) -> int:
        """Delete a node's misplaced fragments after verifying the copies on their proper node.

        That node is `owner`. Returns how many remain.
        """
        await context.pace(sum(row.length for _, row in rows))
        answers = await self._fetch_page(owner, [wanted for wanted, _ in rows])
        proofs = []
        for (_, row), done in zip(rows, answers, strict=True):
            context.moved(done.copied)
            if done.digest and done.digest == row.digest:
                proofs.append(Proof(segment=row.segment, index=row.index, digest=done.digest))
            elif done.error:
                context.last_error = f"{self.name_of(owner)}: {done.error}"
            else:
                context.last_error = (
                    f"fragment {row.segment.hex()}.{row.index} differs between "
                    f"{self.name_of(node)} and {self.name_of(owner)}: run cfs admin scrub --deep"
                )
        if not proofs:
            return len(rows)
        request = DropFragments(proofs=tuple(proofs))
        reply, _ = await self._calls.call(node, "store.drop", request, timeout_s=DROP_S)
        return len(rows) - int(reply.dropped)


def bytes_of(fetch: Fetch) -> int:
    """Return the size of a fragment in bytes."""
    return fragment_length(fetch.segment_length, Profile(fetch.data, fetch.parity))


def pages(rows: Sequence[Wanted]) -> list[list[Wanted]]:
    """Split the fragments to fetch into batches that each fit in one request."""
    result: list[list[Wanted]] = []
    size = 0
    for row in rows:
        size += bytes_of(row[1])
        if not result or size > CALL_BYTES or len(result[-1]) >= CALL_FRAGMENTS:
            result.append([])
            size = bytes_of(row[1])
        result[-1].append(row)
    return result


def batched(groups: Iterable[int], size: int) -> list[list[int]]:
    """Split placement group numbers into batches of `size`."""
    numbers = list(groups)
    return [numbers[at : at + size] for at in range(0, len(numbers), size)]
