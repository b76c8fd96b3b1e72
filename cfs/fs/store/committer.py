"""Group commit: changes that arrive while one group is being synced form the next group.

Each disk has one queue. One `Disk.commit` runs at a time, in a thread, and each caller waits for
the commit that includes its job. A job still runs if its caller is cancelled, which is safe because
jobs are idempotent. A group is limited by `GROUP_BYTES_MAX`, and the queue by the service's
`QUEUE_BYTES_MAX`.

The committer also times its disk (`cfs.fs.disk.latency`). When the disk hangs, all its jobs fail,
including those in the thread: the node goes on without the disk, so none may be acknowledged later.
The callers of `read` and `call` fail too, and leave their threads behind.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from typing import TypeVar, TypeVarTuple

import trio

from cfs.core.errors import Unavailable
from cfs.fs.disk.latency import HUNG_S, Latency
from cfs.fs.store.elevator import Elevator
from cfs.fs.store.engine import Disk
from cfs.fs.store.jobs import Delete, Put
from cfs.net.activity import current_activity, note_activity
from cfs.net.histogram import Histogram
from cfs.net.log import LOG
from cfs.net.periodic import pause_or_rest, until_due
from cfs.net.ports import Threads
from cfs.net.supervision import keep_running
from cfs.net.tasks import open_tasks

GROUP_BYTES_MAX = 32 << 20
"""The most fragment bytes that a disk writes and syncs in one group commit.

Syncing them delays the next put by 0.1 s at 350 MB/s.
"""
CHECKPOINT_S = 1.0
"""Interval between index checkpoints, which limits log replay after a crash."""
TICK_S = 0.5
"""Interval between two measurements of a disk's space, and two checks of its waiting calls."""
IDLE_TICK_S = 1.0
"""That interval in an idle node, which makes up for it by reporting a change at once."""
PROBE_S = 1.0
"""How long a disk with a recent slow sync may be idle before it is timed with a probe."""
UNDELETED_MAX = 1 << 18
"""The deleted segments that a fenced disk remembers: 1 TiB of them, in about 30 MiB of memory."""

_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class Committer:
    """The group commit queue of one storage disk, and the tasks that serve it."""

    def __init__(
        self,
        disk: Disk,
        threads: Threads,
        on_changed: Callable[[bytes], None] = lambda _: None,
        until_recorded: Callable[[bytes], Awaitable[None]] | None = None,
    ) -> None:
        """Create the queue; `on_changed` gets each segment that a commit writes or deletes.

        `until_recorded` delays the commits until the cluster knows the disk's current opening.
        """
        self._until_recorded = until_recorded
        self._on_changed = on_changed
        self.disk = disk
        self.queued_bytes = 0
        self._client_bytes = 0
        self._client_peak = 0
        self.threads = threads
        """The threads for all blocking calls on this disk."""
        self.elevator = Elevator()
        self.latency = Latency()
        self.is_hung = False
        self._synced_at = 0.0
        self._running: list[tuple[Put | Delete, trio.Event]] = []
        self._queue: deque[tuple[Put | Delete, trio.Event]] = deque()
        self._arrived = trio.Event()
        self._due = trio.Event()
        self._closed = False
        self._scope = trio.CancelScope()
        self._watch_pause = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._calls: dict[trio.Event, None] = {}
        self.draining = False
        """Whether the disk is being emptied, and takes no new fragments."""
        self.searches: dict[trio.Event, None] = {}
        """The ends of the running searches that include this disk; see `locator`."""
        self.writes = Histogram()
        """The latency histogram of group commits."""
        self.ended = trio.Event()
        """Set when `serve` has ended, and with it all calls that change the disk."""
        self.undeleted: OrderedDict[bytes, None] = OrderedDict()
        """The latest segments that the cluster has deleted while this disk was fenced."""

    async def submit(self, job: Put | Delete) -> None:
        """Queue a fragment write or deletion; wait until it is durable, or raise its error.

        Raises the job's error.
        """
        if self._closed:
            raise Unavailable(f"disk {self.disk.name} is being closed")
        if self.is_hung:
            raise self._hung_error()
        done = trio.Event()
        self.queued_bytes += _size(job)
        self._client_bytes += _client_size(job)
        self._client_peak = max(self._client_peak, self._client_bytes)
        self._queue.append((job, done))
        self._arrived.set()
        await done.wait()
        if job.error is not None:
            raise job.error

    async def read(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Run a short read of the disk in a thread, and watch how long it waits.

        Raises Unavailable when the disk hangs.
        """
        return await self._in_thread(function, args, is_timed=True)

    async def call(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Like `read`, for longer work whose duration says nothing about the disk."""
        return await self._in_thread(function, args, is_timed=False)

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> bool:
        """Start a task that ends with `serve` at the latest; False if that is not running."""
        if self._nursery is None or self._closed:
            return False
        self._nursery.start_soon(task)
        return True

    def note_undeleted(self, segments: Iterable[bytes]) -> None:
        """Remember deletions that a fenced disk cannot carry out, for its drain."""
        self.undeleted.update(dict.fromkeys(filter(self.disk.may_hold, segments)))
        while len(self.undeleted) > UNDELETED_MAX:
            self.undeleted.popitem(last=False)

    def client_peak(self) -> int:
        """Return the peak bytes of client writes queued for this disk since the last call."""
        peak, self._client_peak = self._client_peak, self._client_bytes
        return peak

    async def serve(self) -> None:
        """Run the commits and checkpoints until cancelled or stopped."""
        try:
            with self._scope:
                async with open_tasks() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self.run)
                    nursery.start_soon(keep_running, self._flush_dedupe)
                    nursery.start_soon(keep_running, self.run_checkpoints)
                    nursery.start_soon(keep_running, self._measure)
                    nursery.start_soon(self._watch)
        finally:
            self.ended.set()

    def stop(self) -> None:
        """Refuse further jobs at once, and end `serve`."""
        self._closed = True
        self._scope.cancel()

    async def await_end(self) -> None:
        """Wait after `stop` until `serve` has ended, or else the disk counts as hung."""
        with trio.move_on_after(0 if self.is_hung else HUNG_S):
            await self.ended.wait()
        self.is_hung = not self.ended.is_set()
        if self.is_hung:
            self._fail_waiting()

    async def run(self) -> None:
        """Commit queued fragment puts and deletes until cancelled, then fail the remaining ones."""
        try:
            while True:
                if not self._queue:
                    self._arrived = trio.Event()
                    await self._arrived.wait()
                if self._until_recorded is not None:
                    await self._until_recorded(self.disk.history.opening)
                await self._commit_group()
        finally:
            self._closed = True
            self._fail_queued(Unavailable(f"disk {self.disk.name} is being closed"))

    async def run_checkpoints(self) -> None:
        """Checkpoint the fragment index when due and rebuild it when damaged, until cancelled."""
        disk = self.disk
        while True:
            with pause_or_rest(CHECKPOINT_S, rests=lambda: not self._has_chores()):
                await self._due.wait()
            self._due = trio.Event()
            if disk.damaged and disk.usable:
                await self.threads.run(disk.rebuild)
            elif disk.dirty and disk.usable:
                await self.threads.run(disk.checkpoint)

    async def _flush_dedupe(self) -> None:
        """Store new dedupe entries. They may be on another device, so this is not timed."""
        while True:
            if self.disk.dedupe.dirty and self.disk.usable:
                await self.threads.run(self.disk.dedupe.flush)
            await until_due(CHECKPOINT_S, rests=lambda: not self._has_chores())

    def _has_chores(self) -> bool:
        """Return whether a checkpoint, a rebuild or a flush is due. Threads may cause them."""
        disk = self.disk
        return disk.usable and (disk.damaged or disk.dirty or disk.dedupe.dirty)

    async def _measure(self) -> None:
        """Keep the disk's figures current, and time a suspect disk that is being avoided."""
        disk, latency = self.disk, self.latency
        activity = current_activity()
        facts: object = None
        while True:
            was_idle = activity.is_idle
            await until_due(TICK_S, rest_s=IDLE_TICK_S)
            ticks = round(IDLE_TICK_S / TICK_S) if was_idle and activity.is_idle else 1
            if not disk.damaged:  # a rebuild replaces the index
                with latency.waiting("measure"), self._watched():
                    await self.threads.run(disk.measure, ticks)
            before, facts = facts, (disk.measured, disk.usable, disk.drives)
            if facts != before or self._has_chores() or latency.is_suspect:
                note_activity()
            began = trio.current_time()
            if latency.is_suspect and disk.usable and began >= self._synced_at + PROBE_S:
                with latency.waiting("probe"):
                    await self.threads.run(disk.probe)
                self._note_sync(began, 0)

    @contextmanager
    def _watched(self) -> Iterator[None]:
        """Wake `_watch`, which may be resting, unless the block ends within a tick."""
        pause = self._watch_pause
        pause.deadline = trio.current_time() + TICK_S
        try:
            yield
        finally:
            pause.deadline = math.inf

    async def _watch(self) -> None:
        """Notice when the disk hangs, and when it answers again."""
        while True:
            with (
                trio.CancelScope() as self._watch_pause,
                pause_or_rest(TICK_S, rests=not (self.latency.has_calls or self.is_hung)),
            ):
                await trio.sleep_forever()
            if (
                self.disk.usable or self.disk.fenced
            ):  # else a commit may be waiting for a rebuild of the index
                self.latency.tick(TICK_S)
            if self.latency.slow_ms:
                note_activity()
            if self.is_hung == self.latency.is_hung:
                continue
            self.is_hung = not self.is_hung
            LOG.warning("disk_hung" if self.is_hung else "disk_answers_again", disk=self.disk.name)
            if self.is_hung:
                self._fail_waiting()

    def _fail_waiting(self) -> None:
        self._fail_queued(self._hung_error())
        for done in self._calls:
            done.set()
        for job, done in self._running:
            job.error = self._hung_error()
            done.set()

    async def _in_thread(
        self, function: Callable[[*_Args], _T], args: tuple[*_Args], *, is_timed: bool
    ) -> _T:
        """Run a function in a task of its own, which the caller can leave if the disk hangs."""
        if self.is_hung:
            raise self._hung_error()
        if is_timed:
            note_activity()
        done, results, errors = trio.Event(), list[_T](), list[Exception]()

        async def run() -> None:
            try:
                with self.latency.waiting("read") if is_timed else nullcontext():
                    results.append(await self.threads.run(function, *args))
            except Exception as error:  # noqa: BLE001 - the caller raises it
                errors.append(error)
            finally:
                del self._calls[done]
                done.set()

        self._calls[done] = None
        if not self.start_soon(run):
            await run()
        await done.wait()
        if results:
            return results.pop()
        raise errors.pop() if errors else self._hung_error()

    def _hung_error(self) -> Unavailable:
        return Unavailable(f"disk {self.disk.name} does not answer")

    def _fail_queued(self, error: Unavailable) -> None:
        while self._queue:
            job, done = self._queue.popleft()
            self.queued_bytes -= _size(job)
            self._client_bytes -= _client_size(job)
            job.error = error
            done.set()

    def _note_sync(self, began: float, size: int) -> None:
        self._synced_at = trio.current_time()
        self.latency.note_sync(self._synced_at - began, size)

    async def _commit_group(self) -> None:
        group: list[tuple[Put | Delete, trio.Event]] = []
        size = 0
        while self._queue and size < GROUP_BYTES_MAX:
            pair = self._queue.popleft()
            group.append(pair)
            size += _size(pair[0])
        puts = [job for job, _ in group if isinstance(job, Put)]
        deletes = [job for job, _ in group if isinstance(job, Delete)]
        began, position = trio.current_time(), self.disk.synced
        self._running = group
        note_activity()
        try:
            with self.latency.waiting("commit"):
                await self.threads.run(self.disk.commit, puts, deletes)
        except BaseException:
            for job, _ in group:
                job.error = job.error or Unavailable("the group commit was interrupted: try again")
            raise
        finally:
            self._running = []
            self.writes.observe(trio.current_time() - began)
            self.queued_bytes -= size
            self._client_bytes -= sum(_client_size(job) for job, _ in group)
            for job, done in group:
                for segment in _segments(job):
                    self._on_changed(segment)
                done.set()
        if self.disk.synced != position:
            self._note_sync(began, size)
        if self.disk.checkpoint_due or self.disk.damaged:
            self._due.set()


def _segments(job: Put | Delete) -> tuple[bytes, ...]:
    if isinstance(job, Put):
        return (job.segment,)
    return (*job.segments, *(segment for segment, _, _ in job.moved))


def _client_size(job: Put | Delete) -> int:
    return 0 if isinstance(job, Put) and job.repair else _size(job)


def _size(job: Put | Delete) -> int:
    return len(job.payload) if isinstance(job, Put) else 0
