"""Lists, fetches, verifies and drops the fragments of placement groups, for the root Raft leader.

This module calls storage nodes and makes no placement decisions. Fragments are listed in windows of
bounded size (`listing`), and all receiving nodes work in parallel (`throttle`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence

import trio

from cfs.core.api.cluster import NodeState, Profile, Role
from cfs.core.api.methods import STORE_DROP, STORE_FETCH, STORE_HELD, STORE_LIST, STORE_SEAL
from cfs.core.api.moving import (
    DropFragments,
    Encoding,
    FenceAt,
    Fetch,
    Fetched,
    FetchFragments,
    Held,
    ListHeld,
    ListHeldReply,
    Proof,
)
from cfs.core.api.store import FragmentInfo, ListFragments
from cfs.core.code.erasure import fragment_length
from cfs.core.errors import CfsError, Unavailable
from cfs.core.place import classes, repair
from cfs.core.place.repair import owner_of
from cfs.core.segment.record import ALIGNMENT
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.jobs.jobs import JobContext
from cfs.fs.root.storage.placement.listing import Listing, Window, list_window
from cfs.fs.root.storage.placement.throttle import READERS_MAX, Throttle
from cfs.net.ports import Calls
from cfs.net.tasks import open_tasks, run_all

LIST_S = 30.0
FETCH_S = 120.0
SEAL_S = 15.0
DROP_S = 30.0
CALL_FRAGMENTS = 128
CALL_BYTES = 16 << 20
"""Maximum bytes per request, which is the unit of rate limiting and of retries."""
FAST_CALL_BYTES = 64 << 20
"""The limit instead for a fast job, whose many requests would load the leader."""
CALLS_PER_S = 32
SEGMENTS_PER_QUERY = 4096
COMPARED_PER_S = 20_000
"""The fragments that a comparison lists in a second. It may copy none, so no job's rate applies."""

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
        throttle: Throttle | None = None,
        disks_answer: Callable[[int], bool] = lambda _node: True,
    ) -> None:
        self._disks_answer = disks_answer
        self.throttle = throttle or Throttle()
        self._view = view
        self._calls = calls
        self._unreferred = unreferred
        self._compare_at = 0.0

    def is_up(self, node_id: int) -> bool:
        """Return whether a storage node is expected to respond."""
        node = self._view.node(node_id)
        return (
            node is not None
            and node.role == Role.STORAGE
            and node.state in (NodeState.IN, NodeState.DRAINING)
            and self._disks_answer(node_id)
        )

    def name_of(self, node_id: int) -> str:
        """Return a node's display name."""
        return self._view.name_of(node_id) or f"node {node_id}"

    async def window(
        self, parties: Mapping[int, Iterable[int]], after: bytes, omit: Encoding | None = None
    ) -> Window:
        """List the fragments of some placement groups in the next window of segment ids.

        `parties` gives the nodes for each group, and `after` is empty at first. Nodes that are not
        expected to respond are skipped. Raises Unavailable if another node fails.
        """
        groups_of: dict[int, list[int]] = {}
        for group, nodes in parties.items():
            for node in set(nodes):
                groups_of.setdefault(node, []).append(group)
        serving = {node: groups for node, groups in groups_of.items() if self.is_up(node)}
        count, numbers = len(self._view.map.placement), classes.numbers(self._view.map)
        began = trio.current_time()
        listing, end = await list_window(self._list_node, serving, count, after, omit, numbers)
        rows = sum(len(copies.held) for group in listing.values() for copies in group.values())
        self._compare_at = max(self._compare_at, began + rows / COMPARED_PER_S)
        return listing, end

    async def pause(self) -> None:
        """Wait before a comparison's next window, which would otherwise occupy a whole core."""
        await trio.sleep_until(self._compare_at)

    async def occupied(self, node: int, groups: Iterable[int]) -> set[int]:
        """Return those of the placement groups of which a node holds a fragment."""
        wanted, found = set(groups), set[int]()
        count, numbers = len(self._view.map.placement), classes.numbers(self._view.map)
        after: bytes | None = b""
        while after is not None and (left := sorted(wanted - found)):
            listing, after = await list_window(
                self._list_node, {node: left}, count, after, None, numbers
            )
            found.update(listing)
        return found

    async def _list_node(self, node: int, request: ListHeld) -> ListHeldReply:
        try:
            reply, _ = await self._calls.call(node, STORE_HELD, request, timeout_s=LIST_S)
        except CfsError as error:
            raise Unavailable(f"{self.name_of(node)} cannot be listed: {error}") from error
        assert isinstance(reply, ListHeldReply)
        return reply

    async def fetch(
        self, context: JobContext, wanted: Mapping[int, Sequence[Wanted]]
    ) -> tuple[dict[int, str], dict[int, list[bytes]]]:
        """Make storage nodes fetch missing fragments, in the given order.

        Returns, by placement group, the errors and the segments with too few intact fragments.
        """
        failed: dict[int, str] = {}
        lost: dict[int, list[bytes]] = {}
        per_second = min(self.throttle.rate() or FAST_CALL_BYTES, FAST_CALL_BYTES)
        if context.rate:
            per_second = min(per_second, context.rate // CALLS_PER_S)
        call_bytes = max(CALL_BYTES, per_second)

        async def serve(node: int, rows: Sequence[Wanted]) -> None:
            for page in pages(rows, call_bytes):
                left = [row for row in page if row[0] not in failed]
                answers = await self._fetch_page(context, node, left)
                for (group, fetch), done in zip(left, answers, strict=True):
                    context.moved(done.copied)
                    if done.lost:
                        lost.setdefault(group, []).append(fetch.segment)
                    elif done.error:
                        failed[group] = f"{self.name_of(node)}: {done.error}"

        async with open_tasks() as nursery:
            for node, rows in wanted.items():
                nursery.start_soon(serve, node, rows)
        return failed, lost

    async def _fetch_page(
        self, context: JobContext, node: int, page: Sequence[Wanted]
    ) -> Sequence[Fetched]:
        if not page:
            return ()
        request = FetchFragments(fragments=tuple(fetch for _, fetch in page))
        size = sum(map(bytes_of, request.fragments))
        await self.throttle.receive(node, size)
        await context.pace_node(node, size)
        await context.pace(size)
        source, _index = request.fragments[0].holders[0]  # a page of copies rarely has another
        try:
            async with self.throttle.readers(source):
                reply, _ = await self._calls.call(node, STORE_FETCH, request, timeout_s=FETCH_S)
        except CfsError as error:
            return [Fetched(error=str(error))] * len(page)
        done: Sequence[Fetched] = reply.fragments
        return done

    async def locate(self, segment: bytes) -> list[tuple[int, FragmentInfo]]:
        """Return a segment's fragments on the running nodes where a read looks for them."""
        request = ListFragments.of_segment(segment)
        cluster_map = self._view.map
        held: list[tuple[int, FragmentInfo]] = []
        for node in dict.fromkeys(
            cluster_map.holders(classes.group_of_segment(cluster_map, segment))
        ):
            if self.is_up(node):
                reply, _ = await self._calls.call(node, STORE_LIST, request, timeout_s=LIST_S)
                held += [(node, info) for info in reply.fragments if info.segment == segment]
        return held

    async def used_on(self, node: int, ignored: Collection[bytes]) -> bytes | None:
        """Return a segment that is in use and has a fragment on a node's working disks, if any."""
        everything = {node: range(len(self._view.map.placement))}
        count, numbers = len(self._view.map.placement), classes.numbers(self._view.map)
        after: bytes | None = b""
        while after is not None:
            listing, after = await list_window(
                self._list_node, everything, count, after, None, numbers
            )
            held = {
                segment
                for segments in listing.values()
                for segment, copies in segments.items()
                if segment not in ignored and any(row.sound for _, row in copies.held)
            }
            if used := held - await self.garbage(sorted(held)):
                return min(used)
        return None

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
                await self._calls.call(node, STORE_SEAL, FenceAt(epoch=epoch), timeout_s=SEAL_S)
            except CfsError as error:
                if self.is_up(node):
                    message = f"{self.name_of(node)} could not be fenced: {error}"
                    raise Unavailable(message) from error

        await run_all(call_node, (node for node in sorted(set(nodes)) if self.is_up(node)))

    async def evict(
        self,
        context: JobContext,
        node: int,
        lists: Mapping[int, Sequence[int]],
        *,
        only_sound: bool = False,
    ) -> int:
        """Delete a node's misplaced fragments once verified elsewhere; return how many remain.

        `lists` holds the members of each group. `only_sound` ignores the node's failed disks.
        """
        parties = {group: (*members, node) for group, members in lists.items()}
        remaining = 0
        after: bytes | None = b""
        while after is not None:
            if after and not self.is_up(node):  # its fragments would be missing from the listing
                raise Unavailable(f"{self.name_of(node)} went down: start it")
            listing, after = await self.window(parties, after)
            remaining += await self._evict_listed(
                context, node, lists, listing, only_sound=only_sound
            )
        return remaining

    async def _evict_listed(
        self,
        context: JobContext,
        node: int,
        lists: Mapping[int, Sequence[int]],
        listing: Listing,
        *,
        only_sound: bool,
    ) -> int:
        owed: dict[int, list[tuple[Wanted, Held]]] = {}
        remaining = 0
        for group, segments in listing.items():
            for copies in segments.values():
                for row in repair.misplaced(copies, lists[group], node):
                    if only_sound and not row.sound:
                        continue
                    owner, index = owner_of(copies, row.index, lists[group], node)
                    if owner == 0 or not self.is_up(owner):
                        remaining += 1
                        continue
                    wanted = (group, repair.fetch_of(copies, index))
                    owed.setdefault(owner, []).append((wanted, row))
        kept: list[int] = []

        async def verify(owner: int) -> None:
            # As the owner has stored them.
            owed[owner].sort(key=lambda pair: (pair[1].written_ms, pair[1].segment))
            for start in range(0, len(owed[owner]), CALL_FRAGMENTS):
                rows = owed[owner][start : start + CALL_FRAGMENTS]
                kept.append(await self._verify_and_drop(context, node, owner, rows))

        await run_all(verify, owed, at_once=READERS_MAX)
        return remaining + sum(kept)

    async def _verify_and_drop(
        self, context: JobContext, node: int, owner: int, rows: Sequence[tuple[Wanted, Held]]
    ) -> int:
        """Delete a node's misplaced fragments after verifying the copies on their proper node.

        That node is `owner`. Returns how many remain.
        """
        answers = await self._fetch_page(context, owner, [wanted for wanted, _ in rows])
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
        reply, _ = await self._calls.call(node, STORE_DROP, request, timeout_s=DROP_S)
        return len(rows) - int(reply.dropped)


def bytes_of(fetch: Fetch) -> int:
    """Return the size of a fragment, or of its stub, in bytes."""
    if fetch.tiered:
        return ALIGNMENT
    return fragment_length(fetch.segment_length, Profile(fetch.data, fetch.parity))


def in_write_order(rows: Iterable[Wanted], listing: Listing) -> list[Wanted]:
    """Order fragments by the time at which their first holder appended them to its log.

    The sources' disks then pass over a window once, and not once for each group or client. Copies
    go source by source, in an order that differs between the receiving nodes. Rebuilds read from
    several nodes, and so form one sequence. A wrong clock only costs seeks.
    """

    def written(row: Wanted) -> tuple[int, bytes]:
        group, fetch = row
        held, first = listing[group][fetch.segment].held, fetch.holders[0]
        return next(h.written_ms for node, h in held if (node, h.index) == first), fetch.segment

    by_source: dict[int | None, list[Wanted]] = {}
    for row in rows:
        source, index = row[1].holders[0]
        by_source.setdefault(source if index == row[1].index else None, []).append(row)
    return [row for own in by_source.values() for row in sorted(own, key=written)]


def pages(rows: Sequence[Wanted], call_bytes: int) -> list[list[Wanted]]:
    """Split the fragments to fetch into batches that each fit in one request."""
    result: list[list[Wanted]] = []
    size = 0
    for row in rows:
        size += bytes_of(row[1])
        if not result or size > call_bytes or len(result[-1]) >= CALL_FRAGMENTS:
            result.append([])
            size = bytes_of(row[1])
        result[-1].append(row)
    return result


def batched(groups: Iterable[int], size: int) -> list[list[int]]:
    """Split placement group numbers into batches of `size`."""
    numbers = list(groups)
    return [numbers[at : at + size] for at in range(0, len(numbers), size)]
