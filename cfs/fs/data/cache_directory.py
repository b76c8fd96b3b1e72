"""The files of the disk cache: their format, space accounting and eviction. All calls block.

    DIRECTORY/cfs-1-UID/                  format version 1, private to one user
    DIRECTORY/cfs-1-UID/CLUSTER-SEGMENT   a sparse copy of a data segment; both ids in hexadecimal
    DIRECTORY/cfs-1-UID/usage             "BOOT_ID BYTES": an upper bound of the space in use

There is no index, and nothing is synced. A range that was never written, or was lost in a crash,
reads as zeroes and fails authentication like any other damage. Readers therefore take no lock.

Writers in all processes take turns under a lock on `usage`, and raise its count before they write,
so a killed writer cannot leave it too low. A power failure can, so a count from another boot is
ignored. A file's modification time is its last use, and eviction deletes the oldest files.
"""

from __future__ import annotations

import errno
import fcntl
import heapq
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

LOW_WATERMARK = 0.9
"""The share of the size limit that eviction leaves in use, so that scans are rare."""
FREE_SHARE = 0.05
FREE_BYTES_MAX = 1 << 30
"""The cache leaves `FREE_SHARE` of its file system free, but no more than this."""
TOUCH_S = 60
"""Resolution of the time of last use; a finer one would turn most reads into writes."""
EVICTIONS_MAX = 65_536
"""Files evicted per directory scan, which limits the scan's memory to about 20 MB."""

_BLOCK_BYTES = 4096
_USAGE = "usage"
_USAGE_BYTES = 64
_SEGMENT_NAME = re.compile(r"[0-9a-f]+-[0-9a-f]{32}")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class Range(NamedTuple):
    """Authenticated ciphertext at an offset of a data segment."""

    segment_id: bytes
    at: int
    data: bytes


class CacheDirectory:
    """One cluster's view of a cache directory. Any number of threads and processes may use it."""

    def __init__(self, directory: Path, cluster_id: bytes, bytes_max: int) -> None:
        self.path = directory / f"cfs-1-{os.geteuid()}"
        self.bytes_max = bytes_max
        self._cluster = f"{cluster_id.hex()}-"
        self.prefix = f"{self.path}/{self._cluster}"
        """The path of a segment's file, without the segment id at its end."""
        self.used_bytes = 0
        """The space that all processes used at this process's last write."""
        self.capacity_bytes = bytes_max
        """The size limit at that write, which is lower if the file system is short of space."""
        self.evicted_bytes = 0

    def create(self) -> None:
        """Create the directory if it is missing, and check its owner. Raises OSError."""
        with self._directory():
            pass

    def read(self, segment_id: bytes, at: int, length: int) -> bytes:
        """Return the unverified bytes of a range; they may be fewer or zeroes. Raises OSError."""
        try:
            with _opened(self.prefix + segment_id.hex(), os.O_RDONLY) as file:
                if abs(time.time() - os.fstat(file).st_mtime) > TOUCH_S:
                    with suppress(OSError):  # a read-only disk still serves reads
                        os.utime(file)
                return os.pread(file, length, at)
        except FileNotFoundError:
            return b""

    def write(self, ranges: Sequence[Range]) -> None:
        """Store ranges, after evicting as much as the limits require. Raises OSError."""
        needed = sum(map(_allocation, ranges))
        boot = _BOOT_ID.read_bytes().strip()
        with self._directory() as directory, _locked_usage(directory) as usage:
            counted_in, _, count = os.pread(usage, _USAGE_BYTES, 0).strip().partition(b" ")
            used = int(count) if counted_in == boot and count.isdigit() else None
            if used is None or used + needed > self._limit(directory, used):
                used = self._evict(directory, needed)
            self.capacity_bytes = max(0, self._limit(directory, used))
            fits = used + needed <= self.capacity_bytes
            self.used_bytes = used + needed if fits else used
            os.pwrite(
                usage, (b"%s %d" % (boot, self.used_bytes)).ljust(_USAGE_BYTES - 1) + b"\n", 0
            )
            if not fits:
                raise _no_space()
            for one in ranges:
                self._write_range(directory, one)

    def _write_range(self, directory: int, one: Range) -> None:
        name = self._cluster + one.segment_id.hex()
        try:
            with _opened(name, os.O_WRONLY | os.O_CREAT, directory) as file:
                written = os.pwrite(file, one.data, one.at)
        except OSError:
            with suppress(OSError):  # a new file may avoid the bad block
                os.unlink(name, dir_fd=directory)
            raise
        if written < len(one.data):
            raise _no_space()

    def _limit(self, directory: int, used: int) -> int:
        """Return the size limit, lowered if the file system is short of space."""
        space = os.fstatvfs(directory)
        reserve = min(FREE_BYTES_MAX, int(space.f_blocks * space.f_frsize * FREE_SHARE))
        return min(self.bytes_max, used + space.f_bavail * space.f_frsize - reserve)

    def _evict(self, directory: int, needed: int) -> int:
        """Measure the space in use, make room for `needed` bytes, and return what remains."""
        used = sum(size for _, size, _ in _scan(directory))
        limit = self._limit(directory, used)
        target = int(limit * LOW_WATERMARK) - needed
        while used > target and (oldest := heapq.nsmallest(EVICTIONS_MAX, _scan(directory))):
            for _, size, name in oldest:
                if used <= target:
                    break
                with suppress(FileNotFoundError):
                    os.unlink(name, dir_fd=directory)
                used -= size
                self.evicted_bytes += size
        return max(0, used)

    @contextmanager
    def _directory(self) -> Iterator[int]:
        """Open the private directory, so that no other user can redirect writes or deletions."""
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _opened(str(self.path), os.O_RDONLY | os.O_DIRECTORY) as directory:
            status = os.fstat(directory)
            if status.st_uid != os.geteuid() or status.st_mode & 0o022:
                raise PermissionError(errno.EPERM, "other users can write to it")
            yield directory


@contextmanager
def _opened(name: str, flags: int, directory: int | None = None) -> Iterator[int]:
    descriptor = os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _locked_usage(directory: int) -> Iterator[int]:
    with _opened(_USAGE, os.O_RDWR | os.O_CREAT, directory) as usage:
        fcntl.flock(usage, fcntl.LOCK_EX)
        try:
            yield usage
        finally:
            fcntl.flock(usage, fcntl.LOCK_UN)  # a forked child would keep it past the close


def _scan(directory: int) -> Iterator[tuple[int, int, str]]:
    """Yield the time of last use, the allocated bytes and the name of each cached segment."""
    with os.scandir(directory) as entries:
        for entry in entries:
            if _SEGMENT_NAME.fullmatch(entry.name) and entry.is_file(follow_symlinks=False):
                try:
                    status = entry.stat(follow_symlinks=False)
                except OSError:
                    continue
                yield status.st_mtime_ns, max(_BLOCK_BYTES, status.st_blocks * 512), entry.name


def _allocation(one: Range) -> int:
    """Return the size of the blocks that a range touches."""
    length = one.at % _BLOCK_BYTES + len(one.data)
    return length + -length % _BLOCK_BYTES


def _no_space() -> OSError:
    return OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
