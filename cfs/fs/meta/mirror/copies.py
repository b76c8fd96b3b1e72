"""Appends each record to all copies of a mirror, and abandons a copy whose disk fails or hangs.

* Every copy gets the records in one order. A copy that has missed one never gets another.
* `wait` returns when every remaining copy has synced the record, and knows which were abandoned.
  It never fails: `driver` decides whether the node goes on without any copy.
* Each disk has a thread, and nothing else touches it. No file stays open between two writes, so
  that the disk can be unmounted, and a write to a disk that has been unmounted fails.
* A file of another size than expected is not written: its disk or the node has gone back in time.

All methods may be called from any thread.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from typing import Any, TypeVar

from cfs.core.errors import CfsError, Unavailable
from cfs.fs.disk.advice import plain
from cfs.fs.meta.mirror.copy_format import (
    HEADER_BYTES,
    OUTDATED,
    Cipher,
    Frame,
    Header,
    Record,
    StateChanges,
    mark,
    name_of,
)
from cfs.fs.meta.mirror.directory import DIRECTORY, MirrorDirectory
from cfs.net.log import LOG
from cfs.net.ports import Entropy, WallClock

STALL_S = 4.0
"""How long a write waits for a copy, if another complete copy has it."""
LAST_STALL_S = 20.0
"""How long a write waits before it is acknowledged without any copy."""

_T = TypeVar("_T")


class DataDisk:
    """A data disk of this machine, and the thread that does the mirror's I/O on it.

    With `inline`, calls run at once in the caller's thread: for the simulator.
    """

    def __init__(
        self, directory: MirrorDirectory, disk_id: str, clock: WallClock, *, inline: bool = False
    ) -> None:
        self.directory = directory
        self.path = directory.disk
        self.disk_id = disk_id
        self.error = ""
        """Why the disk was last given up, until it is tried again."""
        self.failed_s = 0
        self._clock = clock
        self._is_inline = inline
        self._calls: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = (
            queue.SimpleQueue()
        )
        self._late: Future[Any] | None = None
        if not inline:  # a daemon, so that a wait for a hung disk does not keep the process alive
            threading.Thread(target=self._work, name="meta-mirror", daemon=True).start()

    def submit(self, call: Callable[[], _T]) -> Future[_T]:
        """Run a call after all earlier ones."""
        future: Future[_T] = Future()
        if self._is_inline:
            _complete(future, call)
        else:
            self._calls.put((call, future))
        return future

    def run(self, call: Callable[[], _T]) -> _T:
        """Run a call and return its result. Raises its error, or Unavailable if the disk hangs."""
        if self._late is None or self._late.done():
            future = self.submit(call)
            if futures.wait([future], LAST_STALL_S).done:
                return future.result()
            self._late = future
        raise Unavailable("it does not answer")

    def require_mounted(self) -> None:
        """Raise Unavailable or OSError unless the disk is at its path. Call it through `run`."""
        if (found := self.directory.identity()) is None or found.disk_id != self.disk_id:
            raise Unavailable("the disk is not mounted there")

    def fail(self, error: BaseException) -> None:
        """Record why the disk cannot hold a copy now."""
        self.error = describe(error)
        self.failed_s = self._clock.time_ns() // 10**9

    def close(self) -> None:
        """End the thread after the calls that it has been given."""
        self._calls.put(None)

    def _work(self) -> None:
        while item := self._calls.get():
            call, future = item
            _complete(future, call)
            del item, call, future  # a record can have many megabytes


class Copy:
    """One file of the mirror. Only its disk's thread calls the methods, which raise OSError."""

    def __init__(self, disk: DataDisk, header: Header, master_key: bytes) -> None:
        self.disk = disk
        self.path = disk.path / DIRECTORY / name_of(header)
        self.header = header
        self.master_key = master_key
        self.cipher = Cipher(header, master_key)
        self.has_old_key = False
        """Whether an earlier master key has wrapped the copy's key."""
        self.size = HEADER_BYTES
        self.written = HEADER_BYTES
        """The end of the last write that was begun. Only another writer makes the file larger."""
        self.state_at = 0
        self.is_filled = False
        """Whether it has everything and was read back, so that its next frames say "complete"."""
        self.is_complete = False
        """Whether such a frame is durable."""
        self._is_broken = False

    def create(self) -> None:
        """Durably create the file with its header."""
        self.disk.require_mounted()  # never write below a bare mount point
        self._write(0, self.header.encode(), size=0)
        self.disk.directory.sync()

    def rewrap(self, master_key: bytes, generation: int, entropy: Entropy) -> None:
        """Make the copy open with a new master key, and no longer with the old one."""
        header = self.header.rewrapped(self.master_key, master_key, entropy)
        header = header._replace(generation=generation)
        self._write(0, header.encode(), size=self.size)
        self.has_old_key |= master_key != self.master_key
        self.header, self.master_key = header, master_key

    def append(self, make: Callable[..., Frame], entropy: Entropy) -> None:
        """Durably append the frame that `make` returns for a `state_at`."""
        if self._is_broken:
            raise Unavailable("an earlier write has failed")
        self._is_broken = True
        frame = make(state_at=self.state_at)
        if isinstance(frame.record, StateChanges) and frame.record.groups is not None:
            frame = make(state_at=self.size)
        data = self.cipher.encode(frame, self.size, entropy)
        self._write(self.size, data, size=self.size)
        self.size, self.state_at = self.size + len(data), frame.state_at
        self.is_complete, self._is_broken = frame.is_complete, False

    def mark_outdated(self) -> None:
        """Rename the file if its disk allows that, unless it has writes of another history."""
        with suppress(OSError, CfsError):
            with closing(self.disk.directory.open(self.path.name)) as file:
                is_own = file.size() <= self.written
            if is_own:
                mark(self.disk.directory, self.path.name, OUTDATED)

    def _write(self, offset: int, data: bytes, *, size: int) -> None:
        with closing(self.disk.directory.open(self.path.name, create=not size)) as file:
            if (actual := file.size()) != size:
                raise Unavailable(f"{self.path} has {actual} bytes instead of {size}")
            self.written = max(self.written, offset + len(data))
            file.write_at(offset, [data])
            file.sync()


Receipt = dict[Copy, Future[None]]
"""The pending appends of one record."""


class Copies:
    """The copies that receive this node's writes."""

    def __init__(self, clock: WallClock, entropy: Entropy) -> None:
        self.current: tuple[Copy, ...] = ()
        self._clock = clock
        self._entropy = entropy
        self._lock = threading.Lock()
        self._position = (self.now_s(), 0)

    def now_s(self) -> int:
        """Return this machine's time in seconds since 1970."""
        return self._clock.time_ns() // 10**9

    @property
    def run(self) -> int:
        """The number of the present run."""
        return self._position[0]

    def continue_after(self, run: int) -> None:
        """Make all further positions exceed those of an earlier run, whatever the clock says."""
        with self._lock:
            self._position = max(self._position, (run + 1, 0))

    def add(self, copy: Copy) -> None:
        """Send all further records to a copy."""
        with self._lock:
            self.current = (*self.current, copy)

    def remove(self, copy: Copy) -> bool:
        """Send nothing more to a copy, and mark it as outdated if its disk allows that.

        Returns False if it had been removed already.
        """
        with self._lock:
            if copy not in self.current:
                return False
            self.current = tuple(other for other in self.current if other is not copy)
            copy.disk.submit(copy.mark_outdated)
            return True

    def abandon(self, copy: Copy, error: BaseException) -> None:
        """Remove a copy whose disk has failed. The next record tells the other copies."""
        if self.remove(copy):
            copy.disk.fail(error)
            LOG.error("mirror_copy_lost", disk=str(copy.disk.path), error=copy.disk.error)

    def send(self, record: Record | None, only: tuple[Copy, ...] | None = None) -> Receipt:
        """Start to append a record to all copies, or to some of them."""
        with self._lock:
            self._position = (self._position[0], self._position[1] + 1)
            make = partial(
                Frame,
                position=self._position,
                time_s=self.now_s(),
                copies=tuple(copy.header.copy_id for copy in self.current),
                record=record,
            )
            return {
                copy: copy.disk.submit(
                    partial(copy.append, partial(make, is_complete=copy.is_filled), self._entropy)
                )
                for copy in self.current
                if only is None or copy in only
            }

    def wait(self, receipt: Receipt) -> None:
        """Block until a record, and all earlier ones, are durable in every copy that remains."""
        while receipt := {c: future for c, future in receipt.items() if c in self.current}:
            self._await(receipt)
            errors = {copy: _error_of(future) for copy, future in receipt.items()}
            if not any(errors.values()):
                return
            for copy, error in errors.items():
                if error is not None:
                    self.abandon(copy, error)
            receipt = self.send(None)

    def _await(self, receipt: Receipt) -> None:
        deadline = time.monotonic() + LAST_STALL_S
        futures.wait(receipt.values(), STALL_S)
        complete = {future for copy, future in receipt.items() if copy.is_complete}
        while not any(future.done() and not future.exception() for future in complete):
            pending = [future for future in complete if not future.done()]
            if not pending or time.monotonic() >= deadline:
                return
            futures.wait(pending, deadline - time.monotonic(), futures.FIRST_COMPLETED)


def describe(error: BaseException) -> str:
    """Return the text of an error for a message."""
    return plain(error) if isinstance(error, OSError) else str(error)


def _complete(future: Future[_T], call: Callable[[], _T]) -> None:
    try:
        future.set_result(call())
    except Exception as error:  # noqa: BLE001 - the future's reader raises it
        future.set_exception(error)


def _error_of(future: Future[None]) -> BaseException | None:
    return future.exception() if future.done() else Unavailable("it does not answer")
