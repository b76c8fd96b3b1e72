"""Makes the queued changes of delegated directories durable without a commit.

An `fsync` numbers the data lane's next batch early, and sends its new operations to the shard's
replicas as a journal record. The lane holds the batch back while records follow each other, and
its ordinary request closes the journal. If anything stands in the way, the `fsync` waits for that
request instead. See `docs/design/journals.md`.

A record is wasted if it is refused, or if its batch is needed at once. The next calls then commit.
"""

from __future__ import annotations

import trio

from cfs.core import levels
from cfs.core.api.journal import OPERATIONS_MAX, JournalId, Operations
from cfs.core.meta.queue_journal import may_hold
from cfs.fs.client.buffers.journal import AGE_S_MAX, Journal
from cfs.fs.client.client import Client
from cfs.fs.client.shards.lane import EarlyBatch, PendingOp
from cfs.fs.client.shards.shard_session import ShardSession

SKIPS_MAX = 64
"""The most calls that commit after a wasted journal; their number doubles with each in a row."""


class QueueJournal:
    """One client's journal of queued operations; the queue serves one shard at a time."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._journal: Journal | None = None
        self._closes_at = 0.0
        self._sending: trio.Event | None = None
        self._skips = self._skips_left = 0

    async def sync(self, ino: int, deadline: float) -> None:
        """Wait until an inode's queued operations are durable or lost. Raises DeadlineExceeded."""
        client = self._client
        inode = client.inodes.get(ino)
        if inode is None or (waiting := inode.pending) is None or waiting.is_durable:
            return
        shard = client.session.shard_state(inode.shard)
        if self._skips_left:
            self._skips_left -= 1
        elif shard is not None and client.router.level() >= levels.DIRECTORY_JOURNALS:
            await self._try_journal(shard, waiting, deadline)
        if not waiting.is_durable:
            await client.queue.wait_for(waiting, deadline)

    async def _try_journal(self, shard: ShardSession, waiting: PendingOp, deadline: float) -> None:
        while not waiting.is_durable and not waiting.over and trio.current_time() < deadline:
            if shard.limits > 0 or shard.full or not self._client.session.trusted(shard.shard):
                return
            earlier = shard.data.next_reply() if self._sending is None else self._sending
            if earlier is None:
                await self._record(shard)
                return
            with trio.move_on_at(deadline):
                await earlier.wait()

    async def _record(self, shard: ShardSession) -> None:
        """Try to make all of a data lane's queued operations durable with one more record."""
        new = shard.data.number_early(self._is_covered, OPERATIONS_MAX, self._closed)
        if not new or (batch := shard.data.early) is None:
            return
        journal = self._journal = self._journal or self._begin(shard, batch, new[0])
        body = Operations(
            first_seq=batch.stop - len(new),
            revocations=shard.revocations,
            ops=tuple(waiting.op for waiting in new),
        )
        batch.held_until = self._closes_at
        sending = self._sending = trio.Event()
        try:
            await journal.send(body)
        finally:
            self._sending = None
            sending.set()
        if any(waiting.error for waiting in new):  # cancelled, so no record may build on it
            journal.close()
        if journal.closing is None:
            self._client.queue.journaled(new)
            idle_at = trio.current_time() + self._client.limits.linger_s
            batch.held_until = min(self._closes_at, idle_at)

    def _is_covered(self, waiting: PendingOp) -> bool:
        """Return whether the leases under which a queued operation was checked are still held."""
        if not waiting.inos or waiting.unleased or waiting.error or not may_hold(waiting.op):
            return False
        return all(self._client.inodes[ino].writable for ino in waiting.inos)

    def _begin(self, shard: ShardSession, batch: EarlyBatch, first: PendingOp) -> Journal:
        def commit() -> PendingOp:
            if shard.data.early is batch:
                shard.data.hurry()
            return first

        name = JournalId.of_queue(self._client.session.id, shard.opened, shard.shard, batch.first)
        self._closes_at = trio.current_time() + AGE_S_MAX
        return Journal(name, at=shard.at, router=self._client.router, commit=commit)

    def _closed(self, *, is_awaited: bool) -> None:
        journal, self._journal = self._journal, None
        assert journal is not None
        journal.close()
        has_paid = journal.durable_count > int(is_awaited)
        self._skips = self._skips_left = 0 if has_paid else min(SKIPS_MAX, 2 * self._skips or 1)
