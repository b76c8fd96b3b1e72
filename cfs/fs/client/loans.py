"""Lends the extents of open files to the native engine, which then reads them without Python.

Invariant: a lent byte is what `Reader.try_read` would return for it.

* Only committed extents that no dirty data covers are lent, and only under a lease.
* A write withdraws its range before it is acknowledged. Any other change of the content, the loss
  of the lease or of a lock, and the last close withdraw the whole table (`File.end_loan`).
* Once the engine knows the end of a small file, a write withdraws the whole table too: a short
  reply must not follow an append.
* The engine stops using a table when the lease would expire, even if this thread is stalled.

A lent extent stays valid after the file's own cache has dropped it. If compaction moves its chunk,
the engine's read fails, which ends the loan.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Protocol

import trio

from cfs.core.api.meta import Attr, Extent
from cfs.core.errors import CfsError
from cfs.fs.client.buffers.file import File, LentExtents, clip
from cfs.fs.client.client import Client
from cfs.fs.client.reader import Reader
from cfs.net.tasks import try_start

MARGIN_BYTES = 32 << 20
"""How much is lent on each side of a read that missed: 1,000 extents, in about 1 ms."""
RETRY_S = 2.0
"""How long Python reads a file after the engine has failed on it."""


class Tables(Protocol):
    """The engine's extent tables, by inode. The simulator has its own implementation."""

    def now(self) -> float:
        """Return the time in seconds on the engine's clock, which counts suspends."""
        ...

    def renew(self, ino: int, until: float) -> None:
        """Set the expiry of a table, creating an empty one if necessary."""
        ...

    def gap(self, ino: int, start: int, stop: int) -> tuple[int, int] | None:
        """Return None if a range is lent; otherwise widen it to the nearest lent extents."""
        ...

    def lend(self, ino: int, start: int, stop: int, extents: Sequence[Extent]) -> None:
        """Replace a range of a table with the parts of `extents` that lie in it."""
        ...

    def withdraw_range(self, ino: int, start: int, stop: int) -> None:
        """Remove a range from a table. Reads in flight may still return the old data."""
        ...

    def withdraw(self, ino: int) -> None:
        """Remove a table. No read is answered from it after this returns."""
        ...


class Loan:
    """The table of one file, which exists during one continuous lease."""

    def __init__(self, tables: Tables, file: File) -> None:
        self.reads_ahead = True
        """Whether the engine serves the file's reads, so that Python must not read ahead."""
        self.fetching = False
        self.includes_end = False
        self._tables = tables
        self._file = file

    def cover(self, start: int, stop: int) -> None:
        """Lend the cached extents in and around a range, unless the range is already lent."""
        file = self._file
        assert file.loan is self  # so the lease is held, and no truncate is in progress
        gap = self._tables.gap(file.ino, start, stop)
        attr = file.inode.attr
        if gap is None or attr is None or file.tiles_epoch != file.inode.epoch:
            return
        start = max(gap[0], start - MARGIN_BYTES, file.tiles_start)
        stop = min(gap[1], stop + MARGIN_BYTES, file.tiles_end, attr.size, file.view(attr).size)
        for low, high in _clean_ranges(file, start, stop):
            self._tables.lend(file.ino, low, high, clip(file.tiles, low, high))

    def withdraw_range(self, start: int, stop: int) -> None:
        """Withdraw a range that is being written."""
        if self.includes_end:
            self._file.end_loan()
        else:
            self._tables.withdraw_range(self._file.ino, start, stop)

    def withdraw(self) -> None:
        """Withdraw the whole table."""
        self._tables.withdraw(self._file.ino)


class Loans:
    """Decides which of a client's files the engine may read, and until when."""

    def __init__(self, client: Client, tables: Tables, reader: Reader) -> None:
        self._client = client
        self._tables = tables
        self._reader = reader

    def renew(self, file: File) -> Attr | None:
        """Start or extend an open file's loan; return its attributes, or None if it cannot."""
        client, inode = self._client, file.inode
        attr = client.cache.attr(file.ino)
        if attr is None or inode.recall is not None or file.suspect or file.cut_to is not None:
            return None
        if client.ledger.is_fenced(file.ino) or file.ino in client.ledger.rolled_back:
            return None
        if client.volume_rates.has_bandwidth_limit(attr.volume):
            return None
        if file.loan is None:
            if trio.current_time() < file.lend_after:
                return None
            file.loan = Loan(self._tables, file)
        now = self._tables.now()  # first, so that a pause between the two clocks shortens the loan
        self._tables.renew(file.ino, now + client.session.trust_left_s(inode.shard))
        return attr

    def lend_whole(self, file: File) -> Attr | None:
        """Lend a file with its end for a first read, unless Python has or is fetching its data."""
        attr = self._client.cache.attr(file.ino)
        if attr is None or file.unclean or file.view(attr).size != attr.size:
            return None
        tiles = file.cached_tiles(0, attr.size)
        if not tiles or not self._client.fetches.is_cold(tiles):
            return None
        if (attr := self.renew(file)) is not None:
            assert file.loan is not None
            file.loan.includes_end = True
            file.loan.cover(0, attr.size)
            self._reader.siblings.reading(file)
        return attr

    def failed(self, ino: int) -> None:
        """End a loan after a failed read. Python then reconstructs or refetches as necessary."""
        file = self._client.inodes.file(ino)
        if file is not None:
            file.end_loan()
            file.lend_after = trio.current_time() + RETRY_S

    def extend(self, ino: int, offset: int) -> None:
        """Fetch and lend, in the background, the extents that readahead is approaching."""
        file = self._client.inodes.file(ino)
        if file is not None and file.loan is not None and not file.loan.fetching:
            file.loan.fetching = True
            try_start(self._client.nursery, self._extend, file, file.loan, offset)

    async def _extend(self, file: File, loan: LentExtents, offset: int) -> None:
        attr = self.renew(file) if file.loan is loan else None
        if attr is not None and attr.size:
            offset = min(offset, attr.size - 1)
            with suppress(CfsError):  # the actual read reports the error
                await self._reader.tiles(file, offset, offset + 1)
            if file.loan is loan:
                loan.cover(offset, offset + 1)
        loan.fetching = False


def _clean_ranges(file: File, start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the parts of a range that no uncommitted data covers."""
    dirty = [
        (at, at + length)
        for layer in (file.flushing, file.dirty)
        if layer is not None and layer.overlaps(start, stop - start)
        for at, length, _ in layer.spans()
        if at < stop and at + length > start
    ]
    for low, high in [*sorted(dirty), (stop, stop)]:
        if start < low:
            yield start, low
        start = max(start, high)
