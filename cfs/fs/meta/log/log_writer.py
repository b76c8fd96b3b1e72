"""The thread that writes the write-ahead log: one batch syncs while the event loop fills the next.

A dedicated thread costs one queue operation and one event loop wake-up per batch. The loop fills
and encodes the batch. The thread only appends and syncs, so it holds the GIL briefly. `write_now`
blocks the loop, for rare records that must be durable before their caller continues.

On a full disk a batch, and everything after it, waits for space, and `full` is set. To the replicas
this looks like a stalled disk: they neither acknowledge anything nor lead.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from queue import Empty, SimpleQueue
from typing import Any, Protocol

import trio

from cfs.core.errors import Unavailable
from cfs.core.raft.message import Save
from cfs.fs.disk.latency import Latency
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

    __slots__ = ("claim", "records", "saves", "waiters")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.saves: dict[Saver, int] = {}
        self.waiters: list[trio.Event] = []
        self.claim: threading.Lock | None = None
        """Set by `write_within`. Either the thread takes it in time, or the loop at its timeout."""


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
        self._queue: SimpleQueue[tuple[Prepared, _Batch] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._nursery: trio.Nursery | None = None
        self.full = ""
        """Why the write-ahead log is waiting for disk space, or "" if it is not."""
        self._stopping = threading.Event()
        self._inline_batch: Prepared | None = None
        self._inline_error: LogFailed | None = None
        self._filling = _Batch()
        self._in_flight_waiters: list[trio.Event] = []
        """The tasks waiting for the write-ahead log batch that is being written."""
        self._busy = False
        self._results: SimpleQueue[LogFailed | None] = SimpleQueue()
        self._last_write_s = 0.0
        self.writes = Histogram()
        """The latency histogram of write-ahead log batch writes."""
        self.latency = Latency()
        self._submitted_at = 0.0

    def start(self, nursery: trio.Nursery) -> None:
        """Start the write-ahead log writer thread; call this from the event loop.

        In inline mode the nursery is used instead of a thread.
        """
        self._token = trio.lowlevel.current_trio_token()
        self._nursery = nursery
        if self._inline is None:
            self._thread = threading.Thread(target=self._work, name="meta-log", daemon=True)
            self._thread.start()

    def save(self, group: Saver, save: Save) -> None:
        """Add a Raft replica's new entries and hard state to the next write-ahead log batch."""
        records = self._filling.records
        number, entries, cut = group.group, save.entries, save.truncate_from
        if cut is not None and (not entries or cut < entries[0].index):
            records.append(Record(Kind.TRUNCATE, number, cut))
        records.append(Record(Kind.STATE, number, save.state))
        if entries:
            records.append(Record(Kind.ENTRIES, number, entries))
        self._filling.saves[group] = save.number

    def add(self, record: Record) -> None:
        """Add a record to the next write-ahead log batch."""
        self._filling.records.append(record)

    def submit(self) -> None:
        """Start writing the next write-ahead log batch, unless it is empty or one is in flight."""
        if self._busy or not self._filling.records or self._token is None:
            return
        batch, self._filling = self._filling, _Batch()
        self._in_flight_waiters = batch.waiters
        self._busy = True
        self._submitted_at = trio.current_time()
        # Held until the batch is written, to keep `write_now` from running between prepare and
        # commit.
        self._wal_lock.acquire()
        prepared = self._wal.prepare(batch.records)
        if self._inline is not None:
            assert self._nursery is not None
            self._inline_batch = prepared
            self._nursery.start_soon(self._end_inline, self._inline, batch)
        else:
            self._queue.put((prepared, batch))

    def write_within(self, seconds: float) -> bool:
        """Submit the next batch, block for at most `seconds`, and return whether it is durable.

        This saves three passes of the event loop. After False, the write continues: see `written`.
        It does not block if the log is busy, or if the last write took longer.
        """
        batch = self._filling
        if self._thread is None or self._busy or not batch.records or self._last_write_s > seconds:
            self.submit()
            return False
        batch.claim = threading.Lock()
        self.submit()
        try:
            error = self._results.get(timeout=seconds)
        except Empty:
            if batch.claim.acquire(blocking=False):
                return False
            error = self._results.get()
        self._ended(batch, error)
        return error is None

    async def write_through(self, record: Record) -> None:
        """Append a write-ahead log record and wait until it and all earlier ones are durable.

        See `written`.
        """
        if self._token is not None:
            self.add(record)
        await self.written()

    async def written(self) -> None:
        """Wait until every record added to the write-ahead log so far is durable.

        Raises Unavailable if the log stops first; the outcome is then known only after a restart.
        """
        if self._token is not None and (self._filling.records or self._busy):
            written = trio.Event()
            (self._filling.waiters if self._filling.records else self._in_flight_waiters).append(
                written
            )
            self.submit()
            await written.wait()
        if self._token is None:
            raise Unavailable("the log of this metadata node has stopped")

    def write_now(self, records: Sequence[Record]) -> None:
        """Write log records synchronously in the caller's thread, after the batch in flight.

        Raises LogFailed, LogFull.
        """
        self._commit_inline()
        with self._free_log():
            self._wal.write(records)

    def renew_now(self, records: Sequence[Record]) -> bool:
        """Flush the write-ahead log, then replace its contents with the given records.

        See `Wal.renew`.

        Blocks. Raises LogFailed, LogFull.
        """
        self._commit_inline()
        with self._free_log():
            waiting = self._filling.records
            self._wal.write(waiting)
            alone = self._wal.renew(records)
            if waiting:  # their waiters are woken by the next batch
                self._filling.records = [
                    Record(Kind.MARK, r.group, r.body) for r in records if r.kind is Kind.RESET
                ]
            return alone

    def stop(self) -> None:
        """Stop the thread, blocking until the batch in flight is written.

        A batch that is waiting for space is abandoned; it was never acknowledged.
        """
        self._stopping.set()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None
        self._commit_inline()
        self._token = None
        for waiter in (*self._in_flight_waiters, *self._filling.waiters):
            waiter.set()

    def write_rest(self) -> None:
        """Write the write-ahead log records still pending after the writer thread has stopped.

        Raises LogFailed, LogFull.
        """
        self.write_now(self._filling.records)
        self._filling = _Batch()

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

    def _work(self) -> None:
        token = self._token
        assert token is not None
        while (work := self._queue.get()) is not None:
            prepared, batch = work
            error = self._commit(prepared)
            if batch.claim is not None and batch.claim.acquire(blocking=False):
                self._results.put(error)
                continue
            try:
                token.run_sync_soon(self._ended, batch, error)
            except trio.RunFinishedError:
                return

    async def _end_inline(self, threads: Threads, batch: _Batch) -> None:
        await threads.run(_nothing)
        while self._commit_inline():  # noqa: ASYNC110 - free space must be polled
            await trio.sleep(FULL_RETRY_S)
        self._ended(batch, self._inline_error)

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

    def _ended(self, batch: _Batch, error: LogFailed | None) -> None:
        if error is None:  # else stay busy, so nothing more is written or acknowledged
            self.latency.note_sync(trio.current_time() - self._submitted_at)
            self._busy = False
            for waiter in batch.waiters:
                waiter.set()
        self._done(batch.saves, error)


def _nothing() -> None:
    """Do nothing; this is a hook at which the cluster simulator injects disk latency."""
