"""Writes the write-ahead log: one batch syncs while the event loop fills the next.

The loop fills and encodes the batch. A thread (`log_thread`) only appends and syncs, so it holds
the GIL briefly. Rare writes that must fail on a full disk run in another thread, between two
batches (`paused`).

On a full disk a batch, and everything after it, waits for space, and `full` is set. To the replicas
this looks like a stalled disk: they neither acknowledge anything nor lead.

While the native engine has a grant and no batch is in flight, it has the log's tail (`tail`).
"""

from __future__ import annotations

import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Any, Protocol

import trio

from cfs.core.errors import Unavailable
from cfs.core.raft.message import Save
from cfs.fs.disk.latency import Latency
from cfs.fs.meta.log.log_thread import LogThread
from cfs.fs.meta.log.tail import Grant, JournalStore
from cfs.fs.meta.log.wal import LogFailed, LogFull, Prepared, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.net.histogram import Histogram
from cfs.net.ports import Threads

FULL_RETRY_S = 1.0
"""How often to retry a write on a full disk."""
_LOCK_S = 0.1


class Saver(Protocol):
    """A Raft replica that awaits the completion of a write-ahead log write.

    It is passed back to the completion callback.
    """

    @property
    def group(self) -> int: ...


class _Batch:
    """Write-ahead log records for one group commit, with the replicas and tasks awaiting it."""

    __slots__ = ("durable", "records", "saves", "waiters")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.saves: dict[Saver, int] = {}
        self.waiters: list[trio.Event] = []
        self.durable = False


class LogWriter:
    """Writes the write-ahead log one batch at a time and reports completion to the event loop.

    It reports by calling `done(saves, error)`.

    The simulator passes `inline` to write in the loop without a thread. Each write first runs a
    no-op on `inline`, which simulates the disk's latency.
    """

    def __init__(
        self,
        wal: Wal,
        done: Callable[[Mapping[Any, int], LogFailed | None], None],
        *,
        inline: Threads | None = None,
    ) -> None:
        self._wal = wal
        self._done = done
        self._inline = inline
        self._wal_lock = threading.Lock()
        self._thread: LogThread[LogFailed | None] | None = None
        self._running = self._is_paused = False
        self._nursery: trio.Nursery | None = None
        self.full = ""
        """Why the write-ahead log is waiting for disk space, or "" if it is not."""
        self._stopping = threading.Event()
        self._inline_batch: Prepared | None = None
        self._inline_error: LogFailed | None = None
        self._filling = _Batch()
        self._in_flight: _Batch | None = None
        self._last_write_s = 0.0
        self.writes = Histogram()
        """The latency histogram of write-ahead log batch writes."""
        self.latency = Latency()
        self._submitted_at = 0.0
        self.store: JournalStore | None = None
        """The native engine, if it serves this node's journal links."""
        self.lends_tail = True
        self._grant_count = 0

    def start(self, nursery: trio.Nursery) -> None:
        """Start the write-ahead log writer thread; call this from the event loop.

        A task in the nursery reports the finished batches. In inline mode it also writes them.
        """
        self._running = True
        self._nursery = nursery
        if self._inline is None:
            self._thread = LogThread(self._ended)
            nursery.start_soon(self._thread.deliver)

    def save(self, group: Saver, save: Save) -> None:
        """Add a Raft replica's new entries and hard state to the next write-ahead log batch."""
        records = self._filling.records
        number, entries, cut = group.group, save.entries, save.truncate_from
        if cut is not None and not entries:
            records.append(Record(Kind.TRUNCATE, number, cut))
        records.append(Record(Kind.STATE, number, save.state))
        if entries:
            records.append(Record(Kind.ENTRIES, number, entries))
        self._filling.saves[group] = save.number

    def add(self, record: Record) -> None:
        """Add a record to the next write-ahead log batch."""
        self._filling.records.append(record)

    def grant(self, grant: Grant) -> None:
        """Let the engine store a journal's records; it gets the tail after the next batch."""
        assert self.store is not None
        self.store.grant(grant)
        self._grant_count += 1

    def revoke(self, grant: Grant) -> list[bytes]:
        """End a grant without blocking; see `JournalStore.revoke`."""
        assert self.store is not None
        self._grant_count -= 1
        return self.store.revoke(grant.group, grant.prefix)

    async def keep_tail(self) -> None:
        """Wait until the engine has stopped writing, which lasts until `lends_tail` is set."""
        self.lends_tail = False
        while self.store is not None and not self.store.recall():  # noqa: ASYNC110 - one sync
            await trio.sleep(_LOCK_S)

    @property
    def has_records(self) -> bool:
        """Whether records wait for the next batch."""
        return bool(self._filling.records)

    def submit(self) -> None:
        """Start writing the next write-ahead log batch, unless it is empty or one is in flight."""
        if self._in_flight or self._is_paused or not self._filling.records or not self._running:
            return
        batch, self._filling = self._filling, _Batch()
        self._in_flight = batch
        self._submitted_at = trio.current_time()
        # Held until the batch is written, to keep `write_now` from running between prepare and
        # commit.
        self._wal_lock.acquire()
        prepared = self._wal.prepare(batch.records)
        if self._inline is not None:
            assert self._nursery is not None
            self._inline_batch = prepared
            self._nursery.start_soon(self._end_inline, self._inline)
        else:
            assert self._thread is not None
            self._thread.start(partial(self._commit, prepared))

    def write_within(self, seconds: float) -> bool:
        """Submit the next batch, block for at most `seconds`, and return whether it is durable.

        This saves passes of the event loop. After False, the write continues: see `written`.
        It does not block if the log is busy, or if the last write took longer.
        """
        batch, is_fast = self._filling, self._last_write_s <= seconds
        self.submit()
        if self._thread is not None and self._in_flight is batch and is_fast:
            self._thread.wait(seconds)
        return batch.durable

    async def write_through(self, record: Record) -> None:
        """Append a write-ahead log record and wait until it and all earlier ones are durable.

        See `written`.
        """
        if self._running:
            self.add(record)
        await self.written()

    async def written(self) -> None:
        """Wait until every record added to the write-ahead log so far is durable.

        Raises Unavailable if the log stops first; the outcome is then known only after a restart.
        """
        batch = self._filling if self._filling.records else self._in_flight
        if self._running and batch is not None:
            written = trio.Event()
            batch.waiters.append(written)
            self.submit()
            await written.wait()
        if not self._running:
            raise Unavailable("the log of this metadata node has stopped")

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Wait for the batch in flight, and start no other until the block ends.

        Only one task may do so at a time. Raises LogFull if that batch is waiting for space, and
        Unavailable if the log has stopped.
        """
        assert not self._is_paused
        self._is_paused = True
        try:
            ended = trio.Event()
            if self._in_flight is not None:
                self._in_flight.waiters.append(ended)
            while self._running and self._in_flight is not None:
                if self.full:
                    self._in_flight.waiters.remove(ended)
                    raise LogFull(self.full)
                with trio.move_on_after(_LOCK_S):
                    await ended.wait()
            if not self._running:
                raise Unavailable("the log of this metadata node has stopped")
            yield
        finally:
            self._is_paused = False
            self.submit()

    def write_now(self, records: Sequence[Record]) -> None:
        """Write log records synchronously in the caller's thread, after the batch in flight.

        Raises LogFailed, LogFull.
        """
        self._commit_inline()
        with self._free_log():
            self._wal.write(records)

    async def renew(self, records: Sequence[Record], threads: Threads) -> bool:
        """While `paused`, write the waiting records, then replace the log's contents by `records`.

        Records that are added meanwhile follow in the next batch. See `Wal.renew`. Raises
        LogFailed, LogFull.
        """
        waiting = list(self._filling.records)
        alone = await threads.run(self._renew, waiting, records)
        if waiting:  # their waiters are woken by the next batch
            self._filling.records[: len(waiting)] = [
                Record(Kind.MARK, r.group, r.body) for r in records if r.kind is Kind.RESET
            ]
        return alone

    def stop(self) -> None:
        """Stop the thread, blocking until the batch in flight is written.

        A batch that is waiting for space is abandoned; it was never acknowledged.
        """
        self._stopping.set()
        if self._thread is not None:
            self._thread.stop()
            self._thread = None
        self._commit_inline()
        self._running = False
        for batch in filter(None, (self._in_flight, self._filling)):
            for waiter in batch.waiters:
                waiter.set()

    def write_rest(self) -> None:
        """Write the write-ahead log records still pending after the writer thread has stopped.

        Raises LogFailed, LogFull.
        """
        self.write_now(self._filling.records)
        self._filling = _Batch()

    def _renew(self, waiting: Sequence[Record], records: Sequence[Record]) -> bool:
        self.write_now(waiting)
        with self._free_log():
            return self._wal.renew(records)

    @contextmanager
    def _free_log(self) -> Iterator[None]:
        """Lock the write-ahead log for exclusive use between two batch writes.

        Raises LogFull if a batch is waiting for space.
        """
        while not self._wal_lock.acquire(timeout=_LOCK_S):
            if self.full:
                raise LogFull(self.full)
        try:
            yield
        finally:
            self._wal_lock.release()

    async def _end_inline(self, threads: Threads) -> None:
        await threads.run(_nothing)
        while self._commit_inline():  # noqa: ASYNC110 - free space must be polled
            await trio.sleep(FULL_RETRY_S)
        self._ended(self._inline_error)

    def _commit_inline(self) -> bool:
        """Write any pending log batch without the writer thread; return True on a full disk."""
        if self._inline_batch is None:
            return False
        try:
            self._inline_error = self._try(self._inline_batch)
        except LogFull as error:
            self.full = str(error)
            if not self._stopping.is_set():
                return True
            self._wal.give_up()
        self._inline_batch = None
        self._wal_lock.release()
        return False

    def _commit(self, prepared: Prepared) -> LogFailed | None:
        """Commit a log batch in the writer thread, retrying until the disk has space."""
        try:
            while True:
                try:
                    return self._try(prepared)
                except LogFull as error:
                    self.full = str(error)
                if self._stopping.wait(FULL_RETRY_S):
                    self._wal.give_up()
                    return LogFailed(self.full)
        finally:
            self._wal_lock.release()

    def _try(self, prepared: Prepared) -> LogFailed | None:
        """Make one attempt to commit a write-ahead log batch; return any fatal error.

        Raises LogFull.
        """
        began = time.perf_counter()
        try:
            self._wal.commit(prepared)
        except LogFull:
            raise
        except LogFailed as error:
            return error
        except Exception as error:  # noqa: BLE001 - a dead log thread must not go unnoticed
            return LogFailed(f"the write-ahead log failed: {error!r}")
        self._last_write_s = time.perf_counter() - began
        self.writes.observe(self._last_write_s)
        self.full = ""
        return None

    def _ended(self, error: LogFailed | None) -> None:
        batch = self._in_flight
        assert batch is not None
        if error is None:  # else stay busy, so nothing more is written or acknowledged
            self.latency.note_sync(trio.current_time() - self._submitted_at)
            self._in_flight, batch.durable = None, True
            for waiter in batch.waiters:
                waiter.set()
        self._done(batch.saves, error)
        if self._grant_count and self.lends_tail and self._in_flight is None:
            assert self.store is not None
            self._wal.lend(self.store)


def _nothing() -> None:
    """Do nothing; this is a hook at which the cluster simulator injects disk latency."""
