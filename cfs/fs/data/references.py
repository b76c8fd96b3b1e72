"""Verifies chunk references returned by the dedupe index.

Each part of the index is on one storage node, which may be damaged or malicious. A reference is
therefore accepted only if

* the segment's own table lists the chunk at that position (`tables`), and
* it carries a proof from the client that published it (`cfs.core.data.proof`). If the proof is
  missing or wrong, the chunk is read once and authenticated, which is equivalent, and the reference
  is republished with a proof.

Processes without the key (packing, compaction) rely on the tables alone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

import trio

from cfs.core.api.cluster import Profile
from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import ChunkCipher
from cfs.core.errors import CfsError
from cfs.fs.data.fragment_client import Buffer, FragmentClient
from cfs.fs.data.fragments import Fragments, ReadCounters, Segment
from cfs.fs.data.nodes import Nodes
from cfs.fs.data.tables import Tables
from cfs.net.ports import Threads
from cfs.net.tasks import open_tasks

READ_S = 5.0
"""Timeout for reading chunks back to verify the unauthenticated results of a dedupe index query.

These are up to 8 MiB, or 1,024 small chunks.
"""
CONCURRENCY = 8


class References:
    """Verifies references from the dedupe index before they are used."""

    def __init__(
        self,
        client: FragmentClient,
        nodes: Nodes,
        threads: Threads,
        cipher: Callable[[], ChunkCipher | None],
    ) -> None:
        self._tables = Tables(client, nodes)
        self._fragments = Fragments(
            client=client, nodes=nodes, refresh=None, counters=ReadCounters()
        )
        self._threads = threads
        self._cipher = cipher
        self.read = 0
        """Number of chunks read from storage to verify an unauthenticated dedupe index entry."""

    async def verify(self, refs: Collection[ChunkRef]) -> tuple[list[ChunkRef], Sequence[ChunkRef]]:
        """Verify chunk locations returned by the dedupe index.

        Returns the valid references, and those to republish with an authentication tag.
        """
        confirmed = await self._tables.confirmed(refs)
        cipher = self._cipher()
        if cipher is None:
            return confirmed, ()
        proved = [ref for ref in confirmed if cipher.is_proved(ref)]
        if len(proved) == len(confirmed):
            return confirmed, ()
        proved_ids = {ref.chunk_id for ref in proved}
        authentic = await self._authenticate(
            cipher,
            [r for r in confirmed if r.chunk_id not in proved_ids and cipher.knows(r.key_version)],
        )
        return proved + authentic, self.prove(authentic)

    def prove(self, refs: Sequence[ChunkRef]) -> Sequence[ChunkRef]:
        """Return chunk references with authentication tags, if this process has the key."""
        cipher = self._cipher()
        return refs if cipher is None else [cipher.prove(ref) for ref in refs]

    async def _authenticate(self, cipher: ChunkCipher, refs: Sequence[ChunkRef]) -> list[ChunkRef]:
        """Read chunks and return the references of those that authenticate."""
        authentic: list[ChunkRef] = []
        limiter = trio.CapacityLimiter(CONCURRENCY)

        async def check(ref: ChunkRef) -> None:
            async with limiter:
                segment = Segment(ref.segment, Profile(ref.data, ref.parity), ref.segment_length)
                try:
                    blob: Buffer = await self._fragments.read(segment, ref.at, ref.stored)
                    if await self._threads.run(cipher.authenticates, ref, blob):
                        authentic.append(ref)
                except CfsError:
                    return

        self.read += len(refs)
        with trio.move_on_after(READ_S):
            async with open_tasks() as nursery:
                for ref in refs:
                    nursery.start_soon(check, ref)
        return authentic
