"""The thread that writes the log: one batch syncs while the event loop fills the next.

A thread of its own, kept alive, costs one queue operation and one wake-up of the loop per batch.
The loop owns the batch that fills and encodes it; the thread only appends and syncs, so it needs
the interpreter's lock but briefly. `write_now` blocks the loop, for rare records whose caller must
not go on before they are durable.

A batch for which the disk has no room waits for it, and everything after it: `full` says so. To the
replicas that is a disk that stands still, with which they neither acknowledge anything nor lead.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Protocol

import trio

from cfs.core.errors import Unavailable
from cfs.core.raft.message import Save
from cfs.fs.meta.log.wal import LogFailed, LogFull, Prepared, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.net.histogram import Histogram
from cfs.net.ports import Threads

ROOM_S = 1.0
"""Between two looks whether a full disk has room again."""
_LOCK_S = 0.1


class Saver(Protocol):
    """The replica whose save is written; `done` is given it back."""

    @property
    def group(self) -> int: ...


class _Batch:
    """Records on their way to the log, whose saves they complete, and who else waits."""

    __slots__ = ("records", "saves", "waiters")

    def __init__(self) -> None:
        self.records: list[Record] = []
        self.saves: dict[Saver, int] = {}
        self.waiters: list[trio.Event] = []


class LogWriter:
    """Writes one batch at a time; `done(saves, error)` is called in the loop after each.

    With `inline` it writes in the loop, without a thread of its own, once `inline` has run a call
    that does nothing, which is how long the disk takes: for the simulator.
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
        """Why the log waits for room; empty: it does not."""
        self._stopping = threading.Event()
        self._late: Prepared | None = None
        self._late_error: LogFailed | None = None
        self._filling = _Batch()
        self._flying: list[trio.Event] = []
        """Who waits for the batch in flight."""
        self._busy = False
        self.writes = Histogram()
        """Batches written, and how long each took."""

    def start(self, nursery: trio.Nursery) -> None:
        """Start the thread (or use the nursery, inline); call in the loop."""
        self._token = trio.lowlevel.current_trio_token()
        self._nursery = nursery
        if self._inline is None:
            self._thread = threading.Thread(target=self._work, name="meta-log", daemon=True)
            self._thread.start()

    def save(self, group: Saver, save: Save) -> None:
        """Put a machine's save into the batch that fills."""
        records = self._filling.records
        number, entries, cut = group.group, save.entries, save.truncate_from
        if cut is not None and (not entries or cut < entries[0].index):
            records.append(Record(Kind.TRUNCATE, number, cut))
        records.append(Record(Kind.STATE, number, save.state))
        if entries:
            records.append(Record(Kind.ENTRIES, number, entries))
        self._filling.saves[group] = save.number

    def add(self, record: Record) -> None:
        """Put another record into the batch that fills."""
        self._filling.records.append(record)

    def submit(self) -> None:
        """Begin to write what has filled, unless a batch is in flight: it goes after that."""
        if self._busy or not self._filling.records or self._token is None:
            return
        batch, self._filling = self._filling, _Batch()
        self._flying = batch.waiters
        self._busy = True
        # Held until the batch is down: `write_now` must not come between its two halves.
        self._wal_lock.acquire()
        prepared = self._wal.prepare(batch.records)
        if self._inline is not None:
            assert self._nursery is not None
            self._late = prepared
            self._nursery.start_soon(self._end_inline, self._inline, batch)
        else:
            self._queue.put((prepared, batch))

    async def write_through(self, record: Record) -> None:
        """Put a record down after everything before it; durable on return. Raises as `written`."""
        if self._token is not None:
            self.add(record)
        await self.written()

    async def written(self) -> None:
        """Return when all that was added or saved so far is durable.

        Raises Unavailable when the log ends first: the next start tells whether it is down.
        """
        if self._token is not None and (self._filling.records or self._busy):
            written = trio.Event()
            (self._filling.waiters if self._filling.records else self._flying).append(written)
            self.submit()
            await written.wait()
        if self._token is None:
            raise Unavailable("the log of this metadata node has ended")

    def write_now(self, records: Sequence[Record]) -> None:
        """Write in the caller's thread, after the batch in flight. Raises LogFailed, LogFull."""
        self._commit_late()
        with self._free_log():
            self._wal.write(records)

    def renew_now(self, records: Sequence[Record]) -> bool:
        """Begin the log anew with `records`, as `Wal.renew`, after all that was saved before.

        Blocks. Raises LogFailed, LogFull.
        """
        self._commit_late()
        with self._free_log():
            waiting = self._filling.records
            self._wal.write(waiting)
            alone = self._wal.renew(records)
            if waiting:  # whoever waits for them is answered with the next batch
                self._filling.records = [
                    Record(Kind.MARK, r.group, r.body) for r in records if r.kind is Kind.RESET
                ]
            return alone

    def stop(self) -> None:
        """End the thread once the batch in flight is down; blocks for that long.

        A batch that waits for room is given up: nobody was told that it is durable.
        """
        self._stopping.set()
        if self._thread is not None:
            self._queue.put(None)
            self._thread.join()
            self._thread = None
        self._commit_late()
        self._token = None
        for waiter in (*self._flying, *self._filling.waiters):
            waiter.set()

    def write_rest(self) -> None:
        """Write what has filled and was not submitted; after `stop`. Raises LogFailed, LogFull."""
        self.write_now(self._filling.records)
        self._filling = _Batch()

    @contextmanager
    def _free_log(self) -> Iterator[None]:
        """Hold the log with no batch in flight. Raises LogFull when one waits for room."""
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
            try:
                token.run_sync_soon(self._ended, batch, error)
            except trio.RunFinishedError:
                return

    async def _end_inline(self, threads: Threads, batch: _Batch) -> None:
        await threads.run(_nothing)
        while self._commit_late():  # noqa: ASYNC110 - nobody tells when a disk has room
            await trio.sleep(ROOM_S)
        self._ended(batch, self._late_error)

    def _commit_late(self) -> bool:
        """Commit the batch in flight, inline, if nobody did; True: there is no room for it."""
        if self._late is None:
            return False
        try:
            self._late_error = self._try(self._late)
        except LogFull as error:
            self.full = str(error)
            if not self._stopping.is_set():
                return True
            self._wal.give_up()
        self._late = None
        self._wal_lock.release()
        return False

    def _commit(self, prepared: Prepared) -> LogFailed | None:
        """Commit a batch, in the thread, once there is room for it."""
        try:
            while True:
                try:
                    return self._try(prepared)
                except LogFull as error:
                    self.full = str(error)
                if self._stopping.wait(ROOM_S):
                    self._wal.give_up()
                    return LogFailed(self.full)
        finally:
            self._wal_lock.release()

    def _try(self, prepared: Prepared) -> LogFailed | None:
        """Commit a batch; give what makes going on impossible. Raises LogFull."""
        began = time.perf_counter()
        try:
            self._wal.commit(prepared)
        except LogFull:
            raise
        except LogFailed as error:
            return error
        except Exception as error:  # noqa: BLE001 - a dead log thread must not go unnoticed
            return LogFailed(f"the write-ahead log failed: {error!r}")
        self.writes.observe(time.perf_counter() - began)
        self.full = ""
        return None

    def _ended(self, batch: _Batch, error: LogFailed | None) -> None:
        if error is None:  # else it stays busy: nothing more is written, or said to be
            self._busy = False
            for waiter in batch.waiters:
                waiter.set()
        self._done(batch.saves, error)


def _nothing() -> None:
    """Take as long as a call takes."""
