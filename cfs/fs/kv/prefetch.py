"""Keeps an event loop running while the pages that it wants from LMDB are on a slow disk.

State machines read synchronously, and a page fault stops their thread. While the database is cached
that is the fastest way, and this module only looks at the clock. Once a read has waited for the
disk, the process is *cold* until none has for `COLD_S`, or in `WARM_READS` reads. A thread then
makes each read first. If it does not finish at once, the reader gets `NotCached`, waits for it on
the loop, and starts again.

The thread only loads pages: every value still comes from the reader's own read. Only code that
runs under a `Restartable` is interrupted, and it must not have changed anything that a second run
cannot change again. Other code waits for the disk, so it needs `rehearse` or resident records.
"""

from __future__ import annotations

import resource
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import TypeVar, TypeVarTuple

import trio

from cfs.core.errors import CfsError

SLOW_S = 0.001
"""A page fault of an SSD is shorter than this, and costs less than a restart."""
COLD_S = 10.0
WARM_READS = 256
"""The cached reads in a row that end the cold state, in which every read is many times slower."""
TIMEOUT_S = 0.001
"""How long the loop waits for the thread to show that a read's pages are cached."""
RUN_S = 0.02
"""The sum of such waits after which a run is interrupted, too."""
THREADS_MAX = 32
RESTARTS_MAX = 8
"""The interruptions after which a thread loads all pages of a long read; see `preloading`."""

_SCHEDSTAT = Path("/proc/thread-self/schedstat")
_T = TypeVar("_T")
_Args = TypeVarTuple("_Args")


class NotCached(Exception):
    """A read needs the disk. Await `wait()`, then start again."""

    def __init__(
        self, wait: Callable[[], Awaitable[None]], prefetcher: Prefetcher | None = None
    ) -> None:
        super().__init__()
        self.wait = wait
        self.prefetcher = prefetcher


class Restartable:
    """The runs of one piece of work. No read interrupts it twice, so it ends."""

    __slots__ = ("fetched", "restarts", "waited_s")

    def __init__(self) -> None:
        self.fetched: set[Hashable] = set()
        self.restarts = 0
        self.waited_s = 0.0

    def run(self, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
        """Call a function once. Raises NotCached."""
        outer, _thread.work, self.waited_s = _thread.work, self, 0.0
        try:
            return function(*args)
        finally:
            _thread.work = outer


class _Thread(threading.local):
    work: Restartable | None = None
    faults = 0
    run_delay_s = 0.0


_thread = _Thread()
_cold_until = 0.0


def is_cold() -> bool:
    """Return whether a read of this process has recently waited for a slow disk."""
    return monotonic() < _cold_until


def expect_faults() -> None:
    """Make the process cold before a read has waited, because pages have left the cache."""
    global _cold_until  # noqa: PLW0603 - the state of the process
    _cold_until = monotonic() + COLD_S


def first_time(read: Hashable) -> Restartable | None:
    """Return the work that a read may interrupt, if there is any and it has not done so before."""
    work = _thread.work
    if work is None or read in work.fetched:
        return None
    work.fetched.add(read)
    return work


async def restarting(function: Callable[[*_Args], _T], *args: *_Args) -> _T:
    """Call a function until it has read all it needs. It yields only for the disk."""
    work = Restartable()
    while True:
        try:
            return work.run(function, *args)
        except NotCached as miss:
            await miss.wait()


async def rehearse(function: Callable[[*_Args], object], *args: *_Args) -> None:
    """If the process is cold, load what a function reads, for code that cannot start again.

    Check afterwards what may have changed during a wait, such as the leadership.
    """
    if is_cold():
        with suppress(CfsError):  # the real reader meets it
            await restarting(function, *args)


async def rehearse_each(function: Callable[[_T], object], items: Iterable[_T]) -> None:
    """Rehearse a function for each of many items, so that a wait repeats only one call."""
    if is_cold():
        for item in items:
            await rehearse(function, item)


def preloading(read: Callable[[], _T], preload: Callable[[], object]) -> _T:
    """Call a long `read`, for which a restart at every missing page would take quadratic time.

    After a few restarts it waits once for `preload`, which reads the same pages in a thread.
    """
    try:
        return read()
    except NotCached as miss:
        if (work := _thread.work) and miss.prefetcher:
            work.restarts += 1
            if work.restarts == RESTARTS_MAX:
                miss.wait = partial(miss.prefetcher.preload, preload)
        raise


def if_cached(default: _T, function: Callable[[*_Args], _T], *args: *_Args) -> _T:
    """Call a function, or return `default` if it needs the disk. A thread then loads that page."""
    if not is_cold():
        return function(*args)
    try:
        return Restartable().run(function, *args)
    except NotCached:
        return default


class Prefetcher:
    """The threads of one store, which calls `before` and `after` around each read."""

    def __init__(self, *, is_used: bool) -> None:
        self._is_used = is_used
        self._threads = ThreadPoolExecutor(THREADS_MAX, "prefetch")
        self._preloaders = ThreadPoolExecutor(THREADS_MAX, "preload")
        """Long reads have their own threads, so that log entries never wait behind them."""
        self._unfinished: set[Future[None]] = set()
        self._cached_reads = 0

    def before(self, read: Callable[[*_Args], object], *args: *_Args) -> float:
        """Raise NotCached if an equal `read` in a thread has to wait; else return the time."""
        global _cold_until
        now = monotonic()
        if now >= _cold_until or not self._is_used or (work := first_time(args)) is None:
            return now
        is_hopeless = len(self._unfinished) >= THREADS_MAX or work.waited_s >= RUN_S
        is_alone = not self._unfinished
        future = self._threads.submit(self._load, partial(read, *args))
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        try:
            future.result(0 if is_hopeless else TIMEOUT_S)
        except TimeoutError:
            raise NotCached(partial(_finished, future), self) from None
        work.waited_s += (end := monotonic()) - now
        self._cached_reads += is_alone
        if self._cached_reads >= WARM_READS:
            _cold_until, self._cached_reads = 0.0, 0
        return end

    def after(self, began: float) -> None:
        """Turn cold if the recent page faults were slow on average, not counting waits for a CPU.

        The counters are too costly for every read, so they cover the time since the last slow one.
        A slow disk may therefore show only at its second fault.
        """
        global _cold_until
        if (now := monotonic()) - began >= SLOW_S and self._is_used:
            faults, _thread.faults = _thread.faults, thread_faults()
            delay_s, _thread.run_delay_s = _thread.run_delay_s, thread_run_delay_s()
            disk_s = now - began - (_thread.run_delay_s - delay_s)
            if _thread.faults > faults and disk_s >= SLOW_S * (_thread.faults - faults):
                _cold_until, self._cached_reads = now + COLD_S, 0

    async def preload(self, read: Callable[[], object]) -> None:
        """Wait for a long read in a thread. It must fail once the store is closed."""
        future = self._preloaders.submit(read)  # the real reader meets its errors
        try:
            await _finished(future)
        finally:
            future.cancel()

    def close(self) -> None:
        """End the threads, and wait for their single reads."""
        self._preloaders.shutdown(wait=False, cancel_futures=True)
        self._threads.shutdown(cancel_futures=True)

    def _load(self, read: Callable[[], object]) -> None:
        began = monotonic()
        with suppress(Exception):  # the real reader meets it
            read()
        self.after(began)


def thread_faults() -> int:
    """Return how many page faults of the calling thread have needed a disk."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_majflt


def thread_run_delay_s() -> float:
    """Return how long the calling thread has waited for a CPU, or 0 if the kernel does not say."""
    try:
        return int(_SCHEDSTAT.read_bytes().split()[1]) / 1e9
    except OSError:
        return 0.0


async def _finished(future: Future[_T]) -> None:
    done, token = trio.Event(), trio.lowlevel.current_trio_token()

    def wake(_future: Future[_T]) -> None:
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(done.set)

    future.add_done_callback(wake)
    await done.wait()
