"""Notices that pages of a database have left the page cache, and brings them back.

State machines read LMDB synchronously, so a page that is not cached stops the loop for one random
read. The integrity check reads the file at every start, but other programs can evict it later. It
is then read again sequentially, in a thread, which a hard disk does 500 times as fast as by faults.
A file that does not fit into memory is left alone: reading it would evict the pages in use.

A thread reads a few random pages every second. If one comes from a slow disk, the process turns
cold (`prefetch`), so that the loop does not have to learn this from a page fault of its own.
"""

from __future__ import annotations

import os
import resource
import secrets
import time
from collections.abc import Callable
from pathlib import Path

import trio

from cfs.fs.kv.prefetch import SLOW_S, expect_faults, thread_faults, thread_run_delay_s
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import Threads
from cfs.net.resources import usable_memory_bytes
from cfs.net.workers import Worker

FAULTS_MIN = 20
"""The page faults between two polls that start a reading."""
POLL_S = 1.0
SAMPLED_PAGES = 8
REST_S = 600.0
"""The least pause after a reading, in case the pages do not stay."""
PIECE_BYTES = 4 << 20
_MEMORY = Path("/proc/meminfo")


class Warmer:
    """Watches `file`, and the page faults of the calling thread, which stem from it."""

    def __init__(self, file: Path, threads: Threads, sharers: Callable[[], int]) -> None:
        """`sharers` returns how many such databases share the machine's memory."""
        self._file = file
        self._threads = threads
        self._sharers = sharers
        self._rests_until = 0.0
        self._faults = thread_faults()

    async def run(self) -> None:
        """Keep the file cached until cancelled."""
        await run_periodically(
            self._poll,
            POLL_S,
            rests=True,
            tolerate=(OSError,),
            worker=Worker("page-cache"),
            failure_event="database_not_cached",
        )

    async def _poll(self) -> None:
        before, self._faults = self._faults, thread_faults()
        if is_evicted := await self._threads.run(self._has_slow_page):
            expect_faults()
        began = trio.current_time()
        if began < self._rests_until or not (is_evicted or self._faults - before >= FAULTS_MIN):
            return
        size = (await self._threads.run(self._file.stat)).st_size
        if size * self._sharers() <= await self._threads.run(_memory_bytes) // 2:
            LOG.info("database_reread", bytes=size, faults=self._faults - before)
            for offset in range(0, size, PIECE_BYTES):
                if is_evicted:
                    expect_faults()
                piece_began = trio.current_time()
                await self._threads.run(self._read, offset)
                await trio.sleep(trio.current_time() - piece_began)  # the log shares the disk
        now = trio.current_time()
        self._rests_until = now + max(REST_S, 10 * (now - began))

    def _has_slow_page(self) -> bool:
        """Read random pages up to the first uncached one; return whether that was slow."""
        with self._file.open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            size, blocks = os.fstat(file.fileno()).st_size, _blocks_read()
            for _ in range(SAMPLED_PAGES):
                delay_s, began = thread_run_delay_s(), time.monotonic()
                os.pread(file.fileno(), 1, secrets.randbelow(size + 1))
                if _blocks_read() > blocks:
                    return time.monotonic() - began - (thread_run_delay_s() - delay_s) >= SLOW_S
        return False

    def _read(self, offset: int) -> None:
        # Closing this descriptor drops no lock: LMDB locks only `lock.mdb`.
        with self._file.open("rb", buffering=0) as file:
            os.pread(file.fileno(), PIECE_BYTES, offset)


def _blocks_read() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_inblock


def _memory_bytes() -> int:
    """Return the memory that the page cache can use, within the limits of this cgroup."""
    lines = _MEMORY.read_bytes().splitlines()
    limits = [int(line.split()[1]) << 10 for line in lines if line.startswith(b"MemAvailable:")]
    return min([*limits, usable_memory_bytes()])
