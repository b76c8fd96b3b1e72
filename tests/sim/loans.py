"""A fake native engine, which checks that nothing lent outlives its lease or hides a write.

The client lends each file after it opens, reads, writes or syncs it. The tables are checked at
those points, and whenever the client invalidates the kernel's cache to give up a lease.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any
from unittest import mock

import trio

from cfs.fs.client.numbers import SNAPSHOT_BIT

END = 1 << 63


@dataclasses.dataclass
class Table:
    epoch: int
    ranges: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    end: int = END
    """The size at which replies stop."""


class FakeEngine:
    """Implements `cfs.fs.client.loans.Tables` for one simulated client."""

    def __init__(self, cluster: Any, files: Any) -> None:
        self._cluster = cluster
        self._files = files
        self._tables: dict[int, Table] = {}
        self._loans = files.lend_to(self)
        for name in ("open", "read", "write", "fsync"):
            self._lend_after(name)
        invalidate = files.client.kernel.invalidate

        async def checked(ino: int) -> None:
            self.check()
            await invalidate(ino)

        files.client.kernel.invalidate = checked

    def _lend_after(self, name: str) -> None:
        operation = getattr(self._files, name)

        async def lending(first: int, *args: Any, **options: Any) -> Any:
            result = await operation(first, *args, **options)
            self.check()
            handle = self._files._handles.files.get(result if name == "open" else first)
            if handle and handle.file.ino < SNAPSHOT_BIT and self._loans.renew(handle.file):
                handle.file.loan.cover(0, END)
                if name == "open":
                    self._lend_whole(handle.file)
                self.check()
            return result

        setattr(self._files, name, lending)

    def _lend_whole(self, file: Any) -> None:
        with mock.patch.object(self._files.client.fetches, "is_cold", return_value=True):
            if (attr := self._loans.lend_whole(file)) is not None:
                self._tables[file.ino].end = attr.size

    def check(self) -> None:
        for ino, table in self._tables.items():
            file = self._files.client.inodes.file(ino)
            if file is None or not file.inode.modes or file.inode.epoch != table.epoch:
                self._cluster.watch.violate(f"inode {ino} is still lent after its lease")
            elif any(file.is_dirty(start, stop - start) for start, stop in table.ranges):
                self._cluster.watch.violate(f"inode {ino} is lent where it has dirty data")
            elif file.dirty and file.dirty.end > table.end:
                self._cluster.watch.violate(f"inode {ino} has grown beyond the end that was lent")

    def now(self) -> float:
        return trio.current_time()

    def renew(self, ino: int, until: float) -> None:
        inode = self._files.client.inodes[ino]
        if until > self._files.client.session._shards[inode.shard].trust_until + 1e-6:
            self._cluster.watch.violate(f"inode {ino} is lent for longer than its lease")
        self._tables.setdefault(ino, Table(inode.epoch))

    def gap(self, _ino: int, start: int, stop: int) -> tuple[int, int]:
        return start, stop

    def lend(self, ino: int, start: int, stop: int, _extents: Sequence[Any]) -> None:
        self.withdraw_range(ino, start, stop)
        self._tables[ino].ranges.append((start, stop))
        self._cluster.trace.counts["ranges lent to the engine"] += 1

    def withdraw_range(self, ino: int, start: int, stop: int) -> None:
        table = self._tables[ino]
        sides = [s for a, b in table.ranges for s in ((a, min(b, start)), (max(a, stop), b))]
        table.ranges = [(low, high) for low, high in sides if low < high]

    def withdraw(self, ino: int) -> None:
        del self._tables[ino]
