"""Simulated disks and key-value stores that outlive a process.

`SimDisk` is a `MemoryDirectory` (unsynced writes are lost, torn or reordered) that can also lose
power during a call. `ProcessDirectory` binds it to one process: after that process exits, every
call fails. `SimStore` behaves like LMDB: every write is atomic and durable on return.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from sortedcontainers import SortedDict

from cfs.core.errors import Corrupt, Unavailable
from cfs.fs.disk.media import Drives
from cfs.fs.disk.memory import MemoryDirectory
from tests.sim import cold_pages


class SimDisk(MemoryDirectory):
    """An in-memory disk of a simulated machine, with injectable power loss."""

    def __init__(self, name: str, *, capacity: int = 1 << 40) -> None:
        super().__init__(capacity=capacity)
        self.name = name
        self.drive = ""
        """The drive that it shares with other disks, if any."""
        self.power_cut: Callable[[], None] | None = None
        self.cut_at = 0
        self.faults = 0

    def device(self) -> str:
        return self.name

    def drives(self) -> Drives:
        return Drives(frozenset({self.drive or self.name}))

    def cut_power_in(self, calls: int, then: Callable[[], None]) -> None:
        """Schedule a power cut: after `calls` disk calls, run `then` and fail the call."""
        self.cut_at, self.power_cut = self.calls + calls, then

    def touch(self) -> None:
        if self.power_cut is not None and self.calls + 1 >= self.cut_at:
            then, self.power_cut = self.power_cut, None
            then()
            raise OSError(errno.EIO, "power failure")
        try:
            super().touch()
        except OSError:
            self.faults += 1
            raise

    def sync_content(self, content: Any) -> None:
        before = self.faults
        try:
            super().sync_content(content)
        except OSError:
            self.faults = before + 1
            raise

    def crash(self, rng: Any = None) -> None:
        self.power_cut = None
        super().crash(rng)


class ProcessDirectory:
    """A disk directory that fails once its process exits; see `cfs.fs.disk.port.Directory`."""

    def __init__(self, disk: SimDisk, life: Any) -> None:
        self._disk = disk
        self._life = life

    def __getattr__(self, name: str) -> Any:
        if not self._life.alive:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return getattr(self._disk, name)

    def close(self) -> None:
        pass


class Pairs(SortedDict):
    """A store's key-value pairs; a corrupted value is unreadable until it is overwritten."""

    def __init__(self, *items: Any) -> None:
        super().__init__(*items)
        self.corrupted: set[bytes] = set()

    def copy(self) -> Pairs:
        duplicate = Pairs(self.items())
        duplicate.corrupted = set(self.corrupted)
        return duplicate


class SimStore:
    """One process's handle on a key-value store; see `cfs.core.kv.ViewableStore`."""

    def __init__(self, pairs: Pairs, life: Any) -> None:
        self._pairs = pairs
        self._life = life

    def get(self, key: bytes) -> bytes | None:
        self._check(key)
        cold_pages.perhaps_miss(self._life, key)
        return self._pairs.get(key)

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        pairs = self._pairs
        keys = list(pairs.irange(start, end, inclusive=(True, False), reverse=reverse))
        self._check(*keys)
        cold_pages.perhaps_miss(self._life, (start, end))
        return iter([(key, pairs[key]) for key in keys])

    def view(self) -> SimStore:
        return SimStore(self._pairs.copy(), self._life)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]], *, sync: bool) -> None:
        del sync
        self._check()
        for key, value in changes:
            self._pairs.corrupted.discard(key)
            if value is None:
                self._pairs.pop(key, None)
            else:
                self._pairs[key] = bytes(value)

    def is_low(self) -> bool:
        return False

    def bytes_used(self) -> int:
        return 4096 * (1 + len(self._pairs) // 16)

    def close(self) -> None:
        pass

    def _check(self, *keys: bytes) -> None:
        if not self._life.alive:
            raise Unavailable("the machine is off")
        if self._pairs.corrupted and not self._pairs.corrupted.isdisjoint(keys):
            raise Corrupt("a value fails its checksum")
