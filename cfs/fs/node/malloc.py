"""What a process keeps of freed memory, and what goes back.

Data passes through buffers of megabytes. Fresh pages cost 0.25 ms/MiB and more on a virtual
machine; with what is kept here a sequential write took 0.24 instead of 0.43 s of system time for
384 MiB. Only glibc has these switches; elsewhere nothing changes.

Python frees an object when nothing refers to it any more, but objects that refer to each other only
when it looks for them, which it does by their number. A few hundred of them can hold gigabytes. On
the data path there are none (`tests/sim/cycles.py`); what an error leaves with its traceback is
looked for here when the memory in use has grown.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
from collections.abc import Callable
from typing import NamedTuple

import trio

from cfs.fs.membership.heartbeat import rss_anon_bytes

_MMAP_THRESHOLD, _TRIM_THRESHOLD, _ARENA_MAX = -3, -1, -8
"""Options of mallopt(3)."""
TRIM_S = 30.0
GROWN_BYTES = 64 << 20
"""So much more than after the last look is worth another, some 0.1 s for a million objects."""


class Memory(NamedTuple):
    """What one kind of process keeps."""

    arenas: int
    """More than one: threads that allocate at once do not wait for each other. But malloc_trim
    leaves the end of every arena but the first as it is."""
    kept_bytes: int
    """Left free at the end of the first arena for the next buffers."""


DATA = Memory(arenas=2, kept_bytes=32 << 20)
"""Native code allocates in many threads, and buffers are large."""
METADATA = Memory(arenas=1, kept_bytes=8 << 20)
"""The threads that write the log and LMDB left up to 64 MiB free in an arena of their own."""


def keep_freed(memory: Memory) -> None:
    """Have malloc keep freed buffers instead of giving them back and faulting them in again."""
    with contextlib.suppress(OSError, AttributeError):
        libc = ctypes.CDLL(None)
        libc.mallopt(_MMAP_THRESHOLD, 1 << 30)
        libc.mallopt(_TRIM_THRESHOLD, 192 << 20)
        libc.mallopt(_ARENA_MAX, memory.arenas)


async def give_back(memory: Memory, used: Callable[[], int] = rss_anon_bytes) -> None:
    """Return to the system, now and then, what was freed between blocks in use; for ever.

    A start that replays a long log, or an hour of large files, leaves that behind: a metadata node
    that had replayed 88 MB kept 177 MB for good. It takes some milliseconds, in a thread. When more
    than `GROWN_BYTES` have come since the last look, Python looks for cycles first.
    """
    left = used()
    while True:
        await trio.sleep(TRIM_S)
        grown = used() > left + GROWN_BYTES
        if grown:
            gc.collect()
        await trio.to_thread.run_sync(_trim, memory.kept_bytes)
        left = used() if grown else min(left, used())


def _trim(kept_bytes: int) -> None:
    with contextlib.suppress(OSError, AttributeError):  # not glibc
        ctypes.CDLL(None).malloc_trim(kept_bytes)
