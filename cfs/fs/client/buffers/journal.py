"""Client side of the journal for frequently synced files.

See `cfs.fs.meta.journal`.

To the rest of the client a journal is one long flush that holds the file's `flush_lock`. Each
`fsync` moves the dirty data to `flushing` and sends it as a record to the shard's replicas. One
ordinary commit of all that data *closes* the journal: after `AGE_S_MAX`, when the journal is full,
when a record does not become durable, or as soon as another task waits for the lock. `writeback`
opens and closes journals.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import outcome
import trio

from cfs.core.api.journal import (
    EXTENTS_MAX,
    RECORDS_MAX,
    JournalId,
    JournalRecord,
    Operations,
    RecordKept,
)
from cfs.core.api.meta import Commit
from cfs.core.api.methods import META_JOURNAL
from cfs.core.ids import Ino, group_of, shard_of
from cfs.fs.client.buffers.fifo_lock import FifoLock
from cfs.fs.client.shards.lane import PendingOp
from cfs.fs.client.shards.router import Router

AGE_S_MAX = 0.25
"""Maximum time that a file's fsync journal stays open.

It is below `Limits.flush_age_s`, so unsynced data is flushed within a second.
"""
BYTES_MAX = 512 << 10
"""Maximum bytes of data in the write-ahead journal of a frequently fsynced file.

The commit that closes the journal carries all of it in one request.
"""


class Journal:
    """The write-ahead journal that makes one file's small writes, or a queue, durable on fsync.

    `commit` queues the data of all its records.
    """

    def __init__(
        self, name: JournalId, *, at: int, router: Router, commit: Callable[[], PendingOp]
    ) -> None:
        self.name = name
        self.lock = FifoLock()
        """Serializes journal writes; `fsync` calls that wait here share the next write."""
        self.durable_count = 0
        self.whole = True
        """Whether every record added to the file's fsync journal is durable."""
        self.last: Commit | None = None
        self.closing: PendingOp | None = None
        """The commit that closes the file's fsync journal, once it is queued."""
        self.closed = trio.Event()
        self.ended = trio.Event()
        """Set when the fsync journal's final commit is done and the flush lock is released."""
        self.quorum: dict[int, RecordKept] = {}
        """The acknowledgements that made the last record durable, by node."""
        self.at = at
        self._router = router
        self._group = group_of(shard_of(Ino(name.ino)))
        self._commit = commit
        self._bytes = 0
        self._nodes: Sequence[int] = router.voters(self._group)
        """The metadata nodes that receive the next write to a file's fsync journal.

        At first these are all voters, later the fastest majority.
        """
        self._decided = trio.Event()

    async def add(self, commit: Commit) -> bool:
        """Append a write durably to the fsync journal, or close the journal and return False."""
        self.last, self.whole = commit, False
        self._bytes += sum(extent.length for extent in commit.extents if extent.inline)
        if self._bytes <= BYTES_MAX and len(commit.extents) <= EXTENTS_MAX:
            return await self.send(commit)
        self.close()
        return False

    async def send(self, body: Commit | Operations) -> bool:
        """Make the next record durable, or close the journal and return False."""
        self.whole = False
        try:
            if self.durable_count < RECORDS_MAX:
                await self._send(body)
        finally:
            if not self.whole:
                self.close()
        return self.whole

    @property
    def bytes_left(self) -> int:
        """The bytes of data that still fit."""
        return BYTES_MAX - self._bytes

    def count_durable(self, size: int) -> None:
        """Count a record with `size` bytes of data that the native engine made durable."""
        self._bytes += size
        self.durable_count += 1

    def close(self) -> PendingOp:
        """Close a file's fsync journal, and return the queued operation that commits its data.

        The commit is queued only once.
        """
        if self.closing is None:
            self.closing = self._commit()
            self.closed.set()
            self._decided.set()
        return self.closing

    async def _send(self, commit: Commit | Operations) -> None:
        record = JournalRecord(
            journal=self.name, number=self.durable_count, at=self.at, commit=commit
        )
        decided = self._decided = trio.Event()
        acks: dict[int, RecordKept] = {}
        outstanding = set(self._nodes)

        def on_reply(node: int, reply: outcome.Outcome[tuple[RecordKept, object]]) -> None:
            if decided.is_set():
                return
            outstanding.remove(node)
            if isinstance(reply, outcome.Value):
                acks[node] = reply.value[0]
            elif node == self._router.leader(self._group):
                outstanding.clear()
            if nodes := majority(acks):
                self._nodes, self.whole = nodes, True
                self.quorum = {node: acks[node] for node in nodes}
                self.durable_count += 1
            if nodes or not outstanding:
                decided.set()

        for node in self._nodes:
            self._router.start_call(node, META_JOURNAL, record, partial(on_reply, node))
        await decided.wait()  # at most until `AGE_S_MAX` closes the journal


def majority(acks: dict[int, RecordKept]) -> list[int]:
    """Return a quorum of metadata nodes that acknowledged a write to a file's fsync journal.

    It includes the Raft leader, and all of its acknowledgements are from one term.

    The result is empty if there is no such majority yet.
    """
    for leader, ack in acks.items():
        if leader in ack.voters:
            others = [n for n in acks if n != leader and n in ack.voters]
            others = [n for n in others if acks[n].term == ack.term]
            needed = len(ack.voters) // 2
            if len(others) >= needed:
                return [leader, *others[:needed]]
    return []
