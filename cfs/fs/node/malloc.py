"""Tunes how much freed memory a process keeps, and returns the rest to the system.

Data passes through buffers of several megabytes. Faulting in fresh pages costs 0.25 ms/MiB or more
on a virtual machine. Keeping freed memory cut the system time of a 384 MiB sequential write from
0.43 s to 0.24 s. Only glibc has these settings; elsewhere nothing changes.

Python frees reference cycles only in a garbage collection, which is triggered by object counts, so
a few hundred objects can hold gigabytes. The data path creates no cycles (`tests/sim/everyday.py`),
but tracebacks do. This module therefore runs a collection when memory use has grown.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
from collections.abc import Callable
from typing import NamedTuple

import trio

from cfs.fs.membership.heartbeat import rss_anon_bytes
from cfs.net.caches import cache_limit
from cfs.net.periodic import run_periodically

_MMAP_THRESHOLD, _TRIM_THRESHOLD, _ARENA_MAX = -3, -1, -8
"""Options of mallopt(3)."""
_UNTRIMMED_BYTES = cache_limit(192 << 20)
"""The free memory that `free` leaves at the top of an arena.

Nothing else shrinks a second arena, which therefore stays at its peak size, up to 64 MiB.
"""
TRIM_S = 30.0
GROWN_BYTES = cache_limit(64 << 20)
"""Memory growth that triggers a garbage collection (about 0.1 s per million objects)."""


class Memory(NamedTuple):
    """The malloc settings for one kind of process."""

    arenas: int
    """The number of malloc arenas.

    More arenas reduce contention between threads, but malloc_trim only shrinks the first.
    """
    kept_bytes: int
    """The bytes of free memory that malloc keeps at the top of its main arena for reuse."""


DATA = Memory(arenas=2, kept_bytes=cache_limit(32 << 20))
"""Malloc settings for processes that handle file data in large buffers on many threads.

Their native code allocates those buffers.
"""
METADATA = Memory(arenas=1, kept_bytes=cache_limit(8 << 20))
"""Malloc settings for metadata nodes, which use a single arena to save memory.

A second arena wasted up to 64 MiB.
"""


def keep_freed(memory: Memory) -> None:
    """Configure malloc to keep freed buffers, which avoids faulting them in again."""
    with contextlib.suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(_MMAP_THRESHOLD, 1 << 30)
        libc.mallopt(_TRIM_THRESHOLD, _UNTRIMMED_BYTES)
        libc.mallopt(_ARENA_MAX, memory.arenas)


async def trim_periodically(memory: Memory, used: Callable[[], int] = rss_anon_bytes) -> None:
    """Periodically return free heap memory to the system, until cancelled.

    Replaying a long log or streaming large files fragments the heap: a metadata node that had
    replayed 88 MB kept 177 MB indefinitely. Trimming takes a few milliseconds, in a thread. A
    garbage collection runs first if memory has grown by more than `GROWN_BYTES`.
    """
    baseline = used()

    async def step() -> None:
        nonlocal baseline
        grown = used() > baseline + GROWN_BYTES
        if grown:
            gc.collect()
        await trio.to_thread.run_sync(_trim, memory.kept_bytes)
        baseline = used() if grown else min(baseline, used())

    await run_periodically(step, TRIM_S, wait_first=True)


def _trim(kept_bytes: int) -> None:
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        ctypes.CDLL(None).malloc_trim(kept_bytes)
