"""Counts the directory entries of any number of inodes with an external merge sort.

Entries arrive in directory order, but inodes are checked in inode order. So tallies are collected
in memory, and every `RUN` of them is sorted and written to an unnamed temporary file. Merging the
runs yields every inode's tally in one pass. Memory: one run, plus a few kilobytes per written run.
Disk: about 20 bytes per entry.
"""

from __future__ import annotations

import heapq
import stat
import struct
import tempfile
from collections.abc import Iterator, Sequence
from typing import IO

import msgspec
import trio

from cfs.net.ports import Threads

RUN = 50_000
"""The number of per-inode link counts in each run of the external merge sort.

Each takes about 200 bytes, and a run sorts in about 20 ms.
"""
BLOCK = 200
"""Number of inode link counts that fsck's external merge sort reads from a run at a time."""
_RECORD = struct.Struct("<QIIII")


class Links(msgspec.Struct):
    """The link count, entry counts and type of an inode according to directory entries."""

    names: int = 0
    entries: int = 0
    subdirectories: int = 0
    kind: int = 0


class Tallies:
    """Collects directory entries, then returns each inode's counts in inode order."""

    def __init__(self, threads: Threads) -> None:
        self._threads = threads
        self._links: dict[int, Links] = {}
        self._file: IO[bytes] | None = None
        self._runs: list[tuple[int, int]] = []
        """The file offset and item count of each sorted run of the external merge sort."""
        self._written = 0
        self._merged: Iterator[tuple[int, Links]] | None = None
        self._next: tuple[int, Links] | None = None

    def count(self, parent: int, ino: int, kind: int, *, named: bool, above: bool) -> None:
        """Count a directory entry towards its inode's links and its parent's entries.

        `named` enables the count for the inode, and `above` that for the directory.
        """
        if named:
            links = self._links.setdefault(ino, Links())
            links.names += 1
            links.kind = kind
        if above:
            directory = self._links.setdefault(parent, Links())
            directory.entries += 1
            directory.subdirectories += kind == stat.S_IFDIR

    async def make_room(self) -> None:
        """Write the tallies in memory to the file if they fill a run."""
        if len(self._links) >= RUN:
            await self._threads.run(self._spill)

    async def of(self, inos: Sequence[int]) -> dict[int, Links]:
        """Return some inodes' counts. Their numbers must increase, also between calls."""
        return await self._threads.run(lambda: {ino: self._next_of(ino) for ino in inos})

    async def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            with trio.CancelScope(shield=True):
                await self._threads.run(self._file.close)

    def _next_of(self, ino: int) -> Links:
        if self._merged is None:
            self._merged = self._merge()
            self._next = next(self._merged, None)
        while self._next is not None and self._next[0] < ino:
            self._next = next(self._merged, None)
        return self._next[1] if self._next is not None and self._next[0] == ino else Links()

    def _spill(self) -> None:
        self._file = self._file or tempfile.TemporaryFile()  # noqa: SIM115 - closed by `close`
        self._runs.append((self._written, len(self._links)))
        pack = _RECORD.pack
        data = b"".join(
            pack(ino, links.names, links.entries, links.subdirectories, links.kind)
            for ino, links in sorted(self._links.items(), key=_number)
        )
        self._file.seek(self._written)
        self._file.write(data)
        self._written += len(data)
        self._links = {}

    def _merge(self) -> Iterator[tuple[int, Links]]:
        runs = [self._read(start, count) for start, count in self._runs]
        runs.append(iter(sorted(self._links.items(), key=_number)))
        last, total = -1, Links()
        for ino, links in heapq.merge(*runs, key=_number):
            if ino != last:
                if last >= 0:
                    yield last, total
                last, total = ino, Links()
            total.names += links.names
            total.entries += links.entries
            total.subdirectories += links.subdirectories
            total.kind = links.kind or total.kind
        if last >= 0:
            yield last, total

    def _read(self, start: int, count: int) -> Iterator[tuple[int, Links]]:
        assert self._file is not None
        for at in range(0, count, BLOCK):
            self._file.seek(start + at * _RECORD.size)
            data = self._file.read(min(BLOCK, count - at) * _RECORD.size)
            for ino, names, entries, subdirectories, kind in _RECORD.iter_unpack(data):
                yield ino, Links(names, entries, subdirectories, kind)


def _number(item: tuple[int, Links]) -> int:
    return item[0]
