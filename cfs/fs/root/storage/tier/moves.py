"""Evicts and recalls batches of segments, by telling their holders what to do."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate

import trio

from cfs.core.api.methods import STORE_TIER_RECALL, STORE_TIER_RELEASE, STORE_TIER_UPLOAD
from cfs.core.api.scrub import Finding
from cfs.core.api.tier import Release, TierConfig, Transfer
from cfs.core.errors import CfsError, Corrupt, NotFound
from cfs.core.root import commands
from cfs.fs.root.runtime.replica import RootReplica
from cfs.fs.root.runtime.sweep import Sweep
from cfs.fs.root.storage.tier.nodes import Located, StorageNodes
from cfs.net.tasks import run_all

WHERE = "the tier"
"""The location in the findings about lost objects."""
SEGMENTS_PER_NODE = 3
"""The size of a batch for each storage node. A segment in transit takes about 16 MiB there."""
TRANSFER_S = 900.0
"""The timeout for moving one segment. The storage node gives up sooner if the bucket stalls."""
BATCH_S = 10.0
"""How long a batch should take. More transfers would only share a slow link and delay readers."""


@dataclass(slots=True)
class Moved:
    """The running totals of an eviction or recall."""

    segments: int = 0
    length: int = 0
    damaged: int = 0


class Moves:
    """Moves segments to and from the bucket. Every step can be repeated or abandoned."""

    def __init__(
        self,
        replica: RootReplica,
        nodes: StorageNodes,
        sweep: Sweep,
        on_upload: Callable[[bytes, int], None],
    ) -> None:
        self._replica = replica
        self._nodes = nodes
        self._sweep = sweep
        self._on_upload = on_upload
        self._batch_bytes = 0.0
        """How much the last batch would have moved in `BATCH_S`."""

    def batches(self, segments: Sequence[Located]) -> Iterator[Sequence[Located]]:
        """Split segments into batches that may be in transit at the same time."""
        at = 0
        while at < len(segments):
            most = SEGMENTS_PER_NODE * max(1, len(self._nodes.serving()))
            totals = accumulate(located.length for located in segments[at : at + most])
            count = max(1, sum(total <= self._batch_bytes for total in totals))
            yield segments[at : at + count]
            at += count

    async def evict(self, config: TierConfig, batch: Sequence[Located], moved: Moved) -> None:
        """Upload segments, and then replace their fragments with stubs.

        Unreferenced segments are skipped: they are garbage, or still being written.
        """

        async def evict(located: Located) -> None:
            holders = [node for node, _ in located.stubs or located.local]
            request = _transfer(config, located)
            uploaded = await self._nodes.call_any(STORE_TIER_UPLOAD, request, holders, TRANSFER_S)
            if uploaded.created:
                self._on_upload(located.segment, located.length)
            release = Release(revision=config.revision, segment=located.segment, stub=uploaded.stub)
            await run_all(
                lambda node: self._nodes.call(node, STORE_TIER_RELEASE, release),
                sorted({node for node, _ in located.local}),
            )

        unreferenced = await self._sweep.unreferred([located.segment for located in batch])
        batch = [located for located in batch if located.segment not in unreferenced]
        if batch:
            # Deduplicating against tiered data would make new files depend on the bucket.
            await self._sweep.withhold(located.segment for located in batch)
            await self._each(evict, batch, moved)

    async def recall(
        self,
        config: TierConfig,
        segments: Sequence[Located],
        moved: Moved,
        *,
        only_if_damaged: bool = False,
    ) -> None:
        """Replace the stubs of segments with their fragments. The objects stay. Raises NoSpace."""

        async def recall(located: Located) -> None:
            request = _transfer(config, located, only_if_damaged=only_if_damaged)
            await self._nodes.call_any(
                STORE_TIER_RECALL, request, [n for n, _ in located.stubs], TRANSFER_S
            )

        for batch in self.batches([located for located in segments if located.stubs]):
            await self._each(recall, batch, moved)

    async def _each(
        self, move: Callable[[Located], Awaitable[None]], batch: Sequence[Located], moved: Moved
    ) -> None:
        """Move segments concurrently. A damaged one becomes a finding, and stops no other."""

        async def attempt(located: Located) -> None:
            try:
                await move(located)
            except (NotFound, Corrupt) as error:
                if not await self._sweep.unreferred([located.segment]):
                    moved.damaged += 1
                    if located.stubs:
                        await self._report_loss(located.segment, error)
            else:
                moved.segments += 1
                moved.length += located.length

        began, self._batch_bytes = trio.current_time(), 0.0  # after a failure, begin slowly
        await run_all(attempt, batch)
        took_s = max(trio.current_time() - began, 0.001)
        self._batch_bytes = sum(located.length for located in batch) * BATCH_S / took_s

    async def _report_loss(self, segment: bytes, error: CfsError) -> None:
        finding = Finding(
            kind="stripe",
            key=f"stripe {segment.hex()}",
            where=WHERE,
            segment=segment,
            detail=f"the tier's bucket has lost or damaged this segment: {error}",
        )
        now_ms = self._replica.now_ms()
        await self._replica.propose(commands.NoteFindings(findings=(finding,), now_ms=now_ms))


def _transfer(config: TierConfig, located: Located, *, only_if_damaged: bool = False) -> Transfer:
    return Transfer(
        revision=config.revision,
        segment=located.segment,
        profile=located.profile,
        segment_length=located.length,
        local=tuple(located.local),
        stubs=tuple(located.stubs),
        only_if_damaged=only_if_damaged,
    )
