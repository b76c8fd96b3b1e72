"""The workloads of `cfs bench`. They use only system calls, so any file system can be measured.

All data is random, which defeats compression and deduplication. The time of a write workload
includes making it durable, and everything that is read is compared with what was written.
"""

from __future__ import annotations

import os
import random
import threading
import time
from array import array
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from cfs.core.errors import Corrupt

BLOCK_BYTES = 1 << 20
PAGE_BYTES = 4096
OPERATIONS_MAX = 1_000_000
"""The maximum number of operations per thread in a timed benchmark workload.

It bounds the memory for the thread's latencies.
"""
_AES_BLOCK_BYTES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The data size, file count, duration and thread count of a benchmark run.

    Each of the `jobs` threads does all the work, on files of its own.
    """

    blocks: int
    files: int
    seconds: float
    jobs: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The result of one workload, over all jobs. Latencies are those of single operations."""

    name: str
    operations: int
    seconds: float
    operations_per_s: float
    bytes_per_s: float
    p50_ms: float
    p99_ms: float


def run(directory: Path, options: Options, sync: Callable[[], None]) -> Iterator[Measurement]:
    """Run each workload in an empty directory. `sync` makes its file system durable."""
    stopped = threading.Event()
    jobs = [_Job(directory / str(number), options, stopped) for number in range(options.jobs)]
    with ThreadPoolExecutor(options.jobs) as threads:
        try:
            for name, workload, size, needs_sync in _WORKLOADS:
                for job in jobs:
                    job.prepare()
                began = time.perf_counter()
                list(threads.map(workload, jobs))
                if needs_sync:
                    sync()
                seconds = time.perf_counter() - began
                latencies = sorted(latency for job in jobs for latency in job.latencies)
                count = len(latencies)
                yield Measurement(
                    name=name,
                    operations=count,
                    seconds=seconds,
                    operations_per_s=count / seconds,
                    bytes_per_s=count * size / seconds,
                    p50_ms=1000 * latencies[count // 2],
                    p99_ms=1000 * latencies[count * 99 // 100],
                )
        finally:
            stopped.set()


class KeyStream:
    """Endless random data that is fast to generate at any offset: an AES-CTR key stream."""

    def __init__(self) -> None:
        self._key = algorithms.AES(os.urandom(16))

    def read(self, offset: int, length: int) -> bytes:
        """Return a range of the data; `offset` is a multiple of 16."""
        counter = (offset // _AES_BLOCK_BYTES).to_bytes(_AES_BLOCK_BYTES, "big")
        return Cipher(self._key, modes.CTR(counter)).encryptor().update(bytes(length))


class _Job:
    """One benchmark thread's files and workloads."""

    def __init__(self, directory: Path, options: Options, stopped: threading.Event) -> None:
        self.latencies = array("d")
        self._directory = directory
        self._options = options
        self._stopped = stopped
        self._data = KeyStream().read
        self._large = directory / "large"
        self._size = options.blocks * BLOCK_BYTES
        directory.mkdir()
        self._large.touch()

    def prepare(self) -> None:
        """Forget the last workload's latencies, and drop the large file from the page cache."""
        del self.latencies[:]
        with self._large.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def sequential_write(self) -> None:
        with self._large.open("wb") as file:
            for index in self._count(self._options.blocks):
                data = self._data(index * BLOCK_BYTES, BLOCK_BYTES)
                with self._timed():
                    file.write(data)
            file.flush()
            os.fsync(file)

    def sequential_read(self) -> None:
        with self._large.open("rb") as file:
            for index in self._count(self._options.blocks):
                self._read(file.fileno(), index * BLOCK_BYTES, BLOCK_BYTES)

    def random_read(self) -> None:
        pages = self._size // PAGE_BYTES
        offsets = random.Random(0)  # noqa: S311 - the same offsets in every run
        with self._large.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            for _ in self._count(OPERATIONS_MAX, self._options.seconds):
                offset = offsets.randrange(pages) * PAGE_BYTES
                self._read(file.fileno(), offset, PAGE_BYTES)
                os.posix_fadvise(file.fileno(), offset, PAGE_BYTES, os.POSIX_FADV_DONTNEED)

    def fsync(self) -> None:
        with (self._directory / "log").open("wb") as file:
            for _ in self._count(OPERATIONS_MAX, self._options.seconds):
                data = os.urandom(PAGE_BYTES)
                with self._timed():
                    file.write(data)
                    file.flush()
                    os.fsync(file)

    def create(self) -> None:
        for path in self._small_files():
            data = os.urandom(PAGE_BYTES)
            with self._timed():
                path.write_bytes(data)

    def stat(self) -> None:
        for path in self._small_files():
            with self._timed():
                path.stat()

    def delete(self) -> None:
        for path in self._small_files():
            with self._timed():
                path.unlink()

    def _small_files(self) -> Iterator[Path]:
        return (self._directory / str(index) for index in self._count(self._options.files))

    def _read(self, descriptor: int, offset: int, length: int) -> None:
        with self._timed():
            data = os.pread(descriptor, length, offset)
        if data != self._data(offset, length):
            raise Corrupt(
                f"{self._large} returned wrong data at offset {offset}: check the hardware"
            )

    def _count(self, count: int, seconds: float = float("inf")) -> Iterator[int]:
        deadline = time.perf_counter() + seconds
        for index in range(count):
            yield index
            if self._stopped.is_set() or time.perf_counter() > deadline:
                return

    @contextmanager
    def _timed(self) -> Iterator[None]:
        began = time.perf_counter()
        yield
        self.latencies.append(time.perf_counter() - began)


_WORKLOADS: tuple[tuple[str, Callable[[_Job], None], int, bool], ...] = (
    ("sequential_write", _Job.sequential_write, BLOCK_BYTES, False),
    ("sequential_read", _Job.sequential_read, BLOCK_BYTES, False),
    ("random_read", _Job.random_read, PAGE_BYTES, False),
    ("fsync", _Job.fsync, PAGE_BYTES, False),
    ("create", _Job.create, PAGE_BYTES, True),
    ("stat", _Job.stat, 0, False),
    ("delete", _Job.delete, 0, True),
)
"""The workloads of the file system benchmark.

Name, function, bytes per operation, and whether the file system is synced afterwards.
"""
