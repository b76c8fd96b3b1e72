"""Reads byte ranges of data segments, reconstructing them from other fragments if necessary.

A healthy read goes to the one node whose data fragment holds the range. If that node is down,
slower than `HEDGE_S`, or has no intact fragment, the range is reconstructed from `k` other
fragments. If too few respond, every group member is tried for each index, because the placement may
have just changed, and then again with a newer cluster map.

A node that has only a stub says so at once. The range is then read from the tier's bucket through
that node, without hedging, which would only multiply the requests to a slow bucket.

The data is verified only by the nodes' checksums. Only decryption proves that it is the right
chunk. If that fails, `alternatives` yields the range from every other combination of fragments.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from cfs.core.api.cluster import FRAGMENTS_MAX, Profile
from cfs.core.code import erasure
from cfs.core.errors import (
    BucketUnavailable,
    CfsError,
    Corrupt,
    DeadlineExceeded,
    Malformed,
    NotFound,
    Refused,
    Tiered,
    Unavailable,
)
from cfs.core.place import stacking
from cfs.core.segment.record import BLOCK_BYTES
from cfs.fs.data.fragment_client import Buffer, FragmentClient
from cfs.fs.data.missing import MissingReporter
from cfs.fs.data.nodes import Nodes
from cfs.net.tasks import open_tasks

HEDGE_S = 1.0
LAST_RESORT_TIMEOUT_S = 10.0
"""Read timeout when no other node is left to try."""
TIERED_TIMEOUT_S = 30.0
TIERED_AT_ONCE = 16
ANY = -1


@dataclass(frozen=True, slots=True)
class Segment:
    """A data segment's id, erasure-coding profile and length, as recorded in an extent."""

    segment_id: bytes
    profile: Profile
    length: int


@dataclass(frozen=True, slots=True)
class _Range:
    """A byte range at the same offset in each fragment of a data segment."""

    segment: Segment
    offset: int
    length: int
    stubs: dict[int, bool] = field(default_factory=dict)
    """The nodes that have reported a stub, and whether the bucket was tried through each."""


@dataclass(slots=True)
class ReadCounters:
    """Statistics of data segment reads."""

    reads: int = 0
    bytes_read: int = 0
    degraded: int = 0
    """Number of degraded reads: reconstructed, or served by another replica, after a failure."""
    hedged: int = 0
    corrupt_fragments: int = 0
    """Fragment reads that failed a storage node's checksum."""
    auth_failures: int = 0
    """Number of chunks whose authenticated decryption failed on the first read."""


class Fragments:
    """Reads byte ranges of stored data segments from their fragments on the storage nodes."""

    def __init__(
        self,
        *,
        client: FragmentClient,
        nodes: Nodes,
        refresh: Callable[[], Awaitable[object]] | None,
        counters: ReadCounters,
        missing: MissingReporter | None = None,
    ) -> None:
        self._missing = missing
        self._client = client
        self._nodes = nodes
        self._refresh = refresh
        self.counters = counters
        self._tiered = trio.CapacityLimiter(TIERED_AT_ONCE)
        self.slots = trio.CapacityLimiter(1)
        """The caller's limit on concurrent reads, if it has one.

        It grows for each read that waits for the bucket, so that those never hold up local data.
        """

    async def read(self, segment: Segment, at: int, length: int) -> Buffer:
        """Return bytes `[at, at + length)` of a data segment.

        Raises Unavailable if nodes did not respond (retry later), and Corrupt or NotFound if all
        responded but too few fragments are intact.
        """
        if segment.profile.total > FRAGMENTS_MAX or at + length > segment.length:
            raise Corrupt(
                f"segment {segment.segment_id.hex()} cannot be as its extents describe it"
            )
        try:
            return await self._read(segment, at, length)
        except (Corrupt, NotFound):
            await self.report(segment, unreadable=True)
            raise

    async def report(self, segment: Segment, *, unreadable: bool) -> None:
        """Report to the cluster that a segment lacks a fragment, or cannot be read at all."""
        if self._missing is not None:
            await self._missing.report(segment.segment_id, unreadable=unreadable)

    async def _read(self, segment: Segment, at: int, length: int) -> Buffer:
        pieces = erasure.locate(at, length, segment.profile, segment.length)
        if len(pieces) == 1:
            return await self._piece(segment, *pieces[0])
        parts: list[Buffer] = [b""] * len(pieces)
        errors: list[CfsError] = []

        async def fill(slot: int) -> None:
            try:
                parts[slot] = await self._piece(segment, *pieces[slot])
            except CfsError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

        async with open_tasks() as nursery:
            for slot in range(len(pieces)):
                nursery.start_soon(fill, slot)
        if errors:
            raise _worst(errors)
        return b"".join(parts)

    async def alternatives(
        self, segment: Segment, at: int, length: int
    ) -> AsyncIterator[Callable[[], bytes]]:
        """Yield alternative reconstructions of a corrupt range from different fragment subsets.

        The likeliest set comes first.

        Each item computes its bytes when called. At most `k + m` fragments are read, once each.
        """
        profile = segment.profile
        pieces = erasure.locate(at, length, profile, segment.length)
        if profile.data == 1:
            for node, index in self._copies(segment):
                copy = await self._try(
                    node, _Range(segment, at, length), index, LAST_RESORT_TIMEOUT_S
                )
                if not isinstance(copy, CfsError):
                    yield lambda whole=copy: bytes(whole)  # type: ignore[misc]
            return
        columns = [
            await self._columns(_Range(segment, offset, count), range(profile.total), None, [])
            for _, offset, count in pieces
        ]
        direct = sorted({index for index, _, _ in pieces})
        order = direct + sorted({i for column in columns for i in column}.difference(direct))
        for size in range(1, profile.parity + 1):
            for excluded in itertools.combinations(order, size):
                yield lambda without=excluded: _assemble(pieces, columns, without, profile)  # type: ignore[misc]

    async def _piece(self, segment: Segment, index: int, offset: int, length: int) -> Buffer:
        """Read a range of one fragment, and block by block if too few have all of it intact."""
        self.counters.reads += 1
        self.counters.bytes_read += length
        try:
            return await self._range(_Range(segment, offset, length), index)
        except Corrupt:
            end = offset + length
            cuts = range(offset - offset % BLOCK_BYTES + BLOCK_BYTES, end, BLOCK_BYTES)
            if not cuts:
                raise
        blocks = (_Range(segment, a, b - a) for a, b in itertools.pairwise((offset, *cuts, end)))
        return b"".join([await self._range(block, index) for block in blocks])

    async def _range(self, span: _Range, index: int) -> Buffer:
        segment = span.segment
        if segment.profile.data == 1:
            return await self._copy(span)
        members = self._nodes.members(segment.segment_id)
        failed: list[CfsError] = []
        if index < len(members) and self._nodes.live(members[index]):
            result = await self._try(members[index], span, index, HEDGE_S)
            if not isinstance(result, CfsError):
                return result
            failed.append(result)
            if (data := await self._from_tier(span, index, failed)) is not None:
                return data
        self.counters.degraded += 1
        need = segment.profile.data
        others = [i for i in range(segment.profile.total) if i != index]
        for attempt in range(2):
            columns = await self._columns(span, others, need, failed)
            if len(columns) >= need:
                if any(isinstance(error, NotFound) for error in failed):
                    await self.report(segment, unreadable=False)
                return erasure.reconstruct(index, columns, segment.profile)
            data = (
                await self._from_tier(span, index, failed)
                or await self._anywhere(span, index, failed)
                or await self._from_tier(span, index, failed)
            )
            if data is not None:
                return data
            if attempt == 0 and not await self._newer_map():
                break
        raise _worst(failed)

    async def _copy(self, span: _Range) -> Buffer:
        """Read a replicated segment from any node of its placement group."""
        failed: list[CfsError] = []
        for attempt in range(2):
            copies = self._copies(span.segment)
            live = [copy for copy in copies if self._nodes.live(copy[0])]
            for timeout_s, places in ((HEDGE_S, live), (LAST_RESORT_TIMEOUT_S, copies)):
                for node, index in places:
                    result = await self._try(node, span, index, timeout_s)
                    if not isinstance(result, CfsError):
                        self.counters.degraded += not _only_absent(failed)
                        return result
                    failed.append(result)
                    if (data := await self._from_tier(span, 0, failed)) is not None:
                        return data
            if attempt == 0 and not await self._newer_map():
                break
        raise _worst(failed)

    def _copies(self, segment: Segment) -> list[tuple[int, int]]:
        """Return the nodes and indexes under which a replicated segment may be found.

        A node that is named twice may have several copies, and offer a damaged one as any.
        """
        nodes = self._nodes.candidates(segment.segment_id)
        copies = [(node, ANY) for node in dict.fromkeys(nodes)]
        if len(copies) < len(nodes):
            indexes = range(segment.profile.total)
            copies += [(node, index) for node in stacking.depths([nodes]) for index in indexes]
        return copies

    async def _from_tier(self, span: _Range, index: int, failed: list[CfsError]) -> Buffer | None:
        """Read a range of a data fragment from the bucket, if a node has reported a stub.

        A second node is tried if the first fails, because only its own link may be broken.
        """
        node = next((node for node, tried in span.stubs.items() if not tried), None)
        if node is None or sum(span.stubs.values()) >= 2:
            return None
        span.stubs[node] = True
        segment = span.segment
        at = index * erasure.fragment_length(segment.length, segment.profile) + span.offset
        self.slots.total_tokens += 1
        try:
            with trio.move_on_after(TIERED_TIMEOUT_S) as wait, suppress(DeadlineExceeded):
                async with self._tiered:
                    # The call times itself out, because it knows whether its reply is arriving.
                    left_s, wait.deadline = wait.deadline - trio.current_time(), math.inf
                    return await self._client.get_tiered(
                        node, segment.segment_id, at, span.length, timeout_s=left_s
                    )
            failed.insert(0, BucketUnavailable("the tier's bucket is too slow: see cfs status"))
        except CfsError as error:
            failed.insert(0, error)
        finally:
            self.slots.total_tokens -= 1
        return None

    async def _columns(
        self, span: _Range, indexes: Sequence[int], need: int | None, failed: list[CfsError]
    ) -> dict[int, Buffer]:
        """Read the same byte range from several erasure-coded fragments of a data segment.

        `need` is their number; None reads all of them.
        """
        columns: dict[int, Buffer] = {}
        members = self._nodes.members(span.segment.segment_id)

        async def fetch(index: int, timeout_s: float) -> None:
            result = await self._try(members[index], span, index, timeout_s)
            if isinstance(result, CfsError):
                failed.append(result)
            else:
                columns[index] = result

        placed = [i for i in indexes if i < len(members)]
        placed.sort(key=lambda i: not self._nodes.live(members[i]))
        wanted = len(placed) if need is None else need
        while placed and len(columns) < wanted:
            lacking = wanted - len(columns)
            wave, placed = placed[:lacking], placed[lacking:]
            async with open_tasks() as nursery:
                for index in wave:
                    nursery.start_soon(fetch, index, HEDGE_S if placed else LAST_RESORT_TIMEOUT_S)
        for index in indexes:
            if len(columns) >= wanted or (span.stubs and not any(span.stubs.values())):
                break
            if index not in columns:
                result = await self._anywhere(span, index, failed)
                if result is not None:
                    columns[index] = result
        return columns

    async def _anywhere(self, span: _Range, index: int, failed: list[CfsError]) -> Buffer | None:
        """Try to read one fragment from each node that may hold it."""
        for node in dict.fromkeys(self._nodes.candidates(span.segment.segment_id)):
            result = await self._try(node, span, index, HEDGE_S)
            if not isinstance(result, CfsError):
                return result
            failed.append(result)
        return None

    async def _try(
        self, node: int, span: _Range, index: int, timeout_s: float
    ) -> Buffer | CfsError:
        try:
            return await self._client.get(
                node,
                span.segment.segment_id,
                index,
                span.offset,
                span.length,
                timeout_s=timeout_s,
            )
        except (NotFound, Corrupt) as error:
            self.counters.corrupt_fragments += isinstance(error, Corrupt)
            return error
        except Tiered as error:
            span.stubs.setdefault(node, False)
            return error
        except (Malformed, Refused) as error:
            return error
        except CfsError as error:
            self.counters.hedged += isinstance(error, DeadlineExceeded)
            self._nodes.suspect(node)
            return error

    async def _newer_map(self) -> bool:
        if self._refresh is None:
            return False
        before = self._nodes.map.epoch
        try:
            with trio.move_on_after(HEDGE_S):
                await self._refresh()
        except CfsError:
            return False
        return self._nodes.map.epoch != before


def _assemble(
    pieces: Sequence[tuple[int, int, int]],
    columns: Sequence[dict[int, Buffer]],
    without: Collection[int],
    profile: Profile,
) -> bytes:
    parts: list[Buffer] = []
    for (index, _, _), column in zip(pieces, columns, strict=True):
        left = {i: memoryview(c) for i, c in column.items() if i not in without}
        parts.append(left[index] if index in left else erasure.reconstruct(index, left, profile))
    return b"".join(parts)


def _only_absent(failed: Sequence[CfsError]) -> bool:
    """Return whether every failed read failed only because its storage node has no replica."""
    return all(isinstance(error, NotFound) for error in failed)


def _worst(failed: Sequence[CfsError]) -> CfsError:
    """Choose the error to raise, preferring transient errors so that the caller retries."""
    for error in failed:
        if isinstance(error, BucketUnavailable):
            return error
        if not isinstance(error, Corrupt | NotFound | Malformed | Refused | Tiered):
            return Unavailable(f"too few fragments can be read now: {error}")
    for error in failed:
        if isinstance(error, Corrupt):
            return error
    if failed and isinstance(failed[0], Malformed):
        return Corrupt(f"the segment does not match the extent that names it: {failed[0]}")
    return failed[0] if failed else Unavailable("no storage node is assigned to this segment")
