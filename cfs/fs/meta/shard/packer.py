"""The packer: moves small files from the metadata store into deduplicated segments.

Runs on each shard leader. Inline data is already encrypted, so moving it needs no key. Chunks that
have been inline for `after_s` are looked up in the dedupe index, and new ones are packed into a
segment. A log entry then switches the file's extents, if they have not changed. Each pass goes
on behind the chunks that it could not switch, so that one file cannot hold up the others.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

import trio

from cfs.core.api.store import ChunkRef
from cfs.core.data.pipeline import EncryptedChunk
from cfs.core.errors import NoSpace
from cfs.core.ids import ChunkId
from cfs.core.meta import commands, read, results
from cfs.core.times import is_future
from cfs.fs.kv.prefetch import rehearse_each, restarting
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock
from cfs.net.workers import Worker

BATCH_CHUNKS = 1024
BATCH_BYTES = 3 << 20
"""The encrypted bytes of inline data moved per packing round, sized to fit one segment."""
PAUSE_S = 2.0
CLASS_WAIT_S = 30.0
COMMANDS_MAX = 16
"""The number of files switched from inline data to a segment in one Raft log entry.

Applying an entry blocks the node: with 256 files, an `fsync` took 50 to 120 ms during packing.
"""


class Packs(Protocol):
    """The interface through which the small-file packer stores chunks in segments.

    `cfs.fs.data.uploader.Uploader` implements it.
    """

    async def pack(
        self, sealed: Sequence[EncryptedChunk], *, storage_class: str = ""
    ) -> list[ChunkRef]:
        """Store encrypted chunks durably and return their locations."""
        ...


class Packer:
    """Moves inline file data into segments, for the shards that this node leads."""

    def __init__(self, *, uploader: Packs, clock: WallClock, after_s: float) -> None:
        self._uploader = uploader
        self._clock = clock
        self._after_ns = int(after_s * 1e9)
        self.packed_chunks = 0
        self._lock = trio.Lock()
        """The lock that lets one metadata shard at a time move inline data into segments.

        This bounds memory and fills the segments.
        """

    async def run(self, leader: ShardLeader) -> None:
        """Move inline file data into segments for as long as this node leads the metadata shard."""
        group = leader.group
        empty_at: int | None = None
        """The applied index at which the shard was last found without inline data."""

        async def step() -> None:
            nonlocal empty_at
            if group.applied == empty_at:
                await group.changed()
            applied = group.applied
            if await restarting(group.state.query, read.has_inline_chunks):
                await self._pass(leader)
            else:
                empty_at = applied

        await run_periodically(
            step,
            PAUSE_S,
            wait_first=True,
            worker=Worker("packer", subject=f"shard {leader.shard}"),
            retry_s=2 * PAUSE_S,
            shard=leader.shard,
            failure_event="pack_failed",
        )

    async def _pass(self, leader: ShardLeader) -> None:
        async with self._lock:
            first_id: int | None = 0
            while first_id is not None:
                first_id = await self._round(leader, first_id)

    async def _round(self, leader: ShardLeader, first_id: int) -> int | None:
        """Move one batch of inline data into segments; return where to go on, if anywhere."""
        now_ns, stamp_ns = self._clock.time_ns(), read.totals(leader.group.state).hlc
        is_ahead = is_future(stamp_ns // 10**6, now_ns // 10**6)  # then no chunk would ever age
        horizon = stamp_ns if is_ahead else now_ns - self._after_ns
        state = leader.group.state
        candidates = await restarting(
            state.query, lambda kv: read.inline_candidates(kv, horizon, BATCH_CHUNKS, first_id)
        )
        await rehearse_each(lambda candidate: read.inode(state, candidate.ino), candidates)
        batch: list[read.InlineCandidate] = []
        size = 0
        for candidate in candidates:
            size += len(candidate.ciphertext)
            if batch and size > BATCH_BYTES:
                break
            batch.append(candidate)
        if not batch:
            return None
        by_class: dict[str, list[read.InlineCandidate]] = {}
        for candidate in batch:
            inode = read.inode(state, candidate.ino)
            by_class.setdefault(inode.storage_class if inode else "", []).append(candidate)
        for name, chunks in by_class.items():
            # One class that is full or lacks nodes must not hold up the queue of all others. Its
            # chunks go to the default class, and move on when they can.
            with trio.move_on_after(CLASS_WAIT_S), suppress(NoSpace):
                if name:
                    await self._pack(leader, chunks, name)
                    continue
            await self._pack(leader, chunks, "")
        return batch[-1].inline_id + 1

    async def _pack(
        self, leader: ShardLeader, batch: list[read.InlineCandidate], storage_class: str
    ) -> None:
        """Move the inline chunks of one storage class into a segment for each volume."""
        sealed = [
            EncryptedChunk(
                chunk_id=ChunkId(c.chunk_id),
                key_version=c.key_version,
                raw=c.raw,
                blob=c.ciphertext,
            )
            for c in batch
        ]
        refs = await self._uploader.pack(sealed, storage_class=storage_class)
        by_ino: dict[int, list[tuple[int, ChunkRef]]] = {}
        for candidate, ref in zip(batch, refs, strict=True):
            by_ino.setdefault(candidate.ino, []).append((candidate.inline_id, ref))
        packs = [commands.Pack(ino=i, replacements=tuple(r)) for i, r in by_ino.items()]
        for start in range(0, len(packs), COMMANDS_MAX):
            _, done = await leader.work(*packs[start : start + COMMANDS_MAX])
            self.packed_chunks += sum(r.replaced for r in done if isinstance(r, results.Packed))
