"""Drops the second copy of a fragment that is on two disks of one node.

That happens when a fragment is rebuilt while its disk is unmounted or hung, and the disk returns.
Each working disk's log is followed, and every fragment is checked against the other disks' filters.
A rebuild or a move that needs a duplicate's device does not wait for that (`make_room`).

A disk saves its position, followed by the ids of the disks that it was compared with. A disk that
one of the others does not know, because it was away, is checked from its start.

A copy is deleted only after the other has been read back, and never while fragments move between
the disks: each of the two could otherwise delete the copy that the other relies on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import trio

from cfs.fs.store.committer import Committer
from cfs.fs.store.engine import Disk
from cfs.fs.store.index import LOG_START
from cfs.fs.store.jobs import Delete, is_same
from cfs.fs.store.locator import delete_originals
from cfs.fs.store.service import StorageService
from cfs.fs.store.verify import Row
from cfs.net.log import LOG

PAGE = 256
_ID_BYTES = 16


class Duplicates:
    """The search for duplicates on one node. `moving` is held while fragments change disks."""

    def __init__(self, storage: StorageService, moving: trio.Lock) -> None:
        self._storage, self._moving = storage, moving
        self._positions: dict[Committer, bytes] = {}

    async def step(self) -> bool:
        """Check a page of each disk; return whether more is waiting. Raises CfsError."""
        committers = _working(self._storage)
        if len(committers) < 2 or not self._is_quiet(committers):
            return False
        ids = [committer.disk.disk_id for committer in committers]
        if self._positions.keys() != set(committers):
            await self._load(committers)
        has_more = False
        for source in committers:
            others = [committer for committer in committers if committer is not source]
            position, count, suspects = await source.call(
                _suspects, source.disk, self._positions[source], [c.disk for c in others]
            )
            if suspects:
                async with self._moving:
                    await _drop(self._storage, source, suspects)
            if not self._is_quiet(committers):
                return False
            if count:
                self._positions[source] = position
                source.disk.index.save_compared(position + b"".join(ids))
            has_more |= count == PAGE
        return has_more

    def _is_quiet(self, committers: Sequence[Committer]) -> bool:
        return set(committers) == set(_working(self._storage)) and all(
            c.disk.index.is_ordered and not c.draining for c in committers
        )

    async def _load(self, committers: Sequence[Committer]) -> None:
        saved = {c: await c.read(c.disk.index.compared) for c in committers}
        known = [
            {mark[at : at + _ID_BYTES] for at in range(len(LOG_START), len(mark), _ID_BYTES)}
            for mark in saved.values()
            if mark
        ]
        self._positions = {
            committer: mark[: len(LOG_START)]
            if mark and all(committer.disk.disk_id in ids for ids in known)
            else LOG_START
            for committer, mark in saved.items()
        }
        ids = b"".join(committer.disk.disk_id for committer in committers)
        for committer, position in self._positions.items():
            committer.disk.index.save_compared(position + ids)


async def make_room(storage: StorageService, segment: bytes) -> bool:
    """Drop a segment's duplicates, and return whether there were any. Hold the lock of moves."""
    stored = await storage.held(segment)
    counts = Counter(located.number for located in stored)
    dropped = [
        await _drop(storage, source, [(segment, index, entry)])
        for source, index, entry in stored
        if counts[index] > 1
    ]
    return any(dropped)


async def _drop(storage: StorageService, source: Committer, rows: list[Row]) -> bool:
    """Delete those of a disk's fragments that another disk keeps; return whether there were any."""
    holders: dict[Row, Committer] = {}
    for holder in (c for c in _working(storage) if c is not source and not c.draining):
        if shared := [row for row in rows if row not in holders and holder.disk.may_hold(row[0])]:
            await holder.submit(Delete(segments=()))  # a deletion that has hung ends first
        holders |= {row: holder for row in shared if await _keeps(storage, holder, source, row)}
    working = _working(storage)
    if surplus := [row for row, holder in holders.items() if holder in working]:
        await delete_originals(source, surplus)
        LOG.info("duplicates_dropped", disk=source.disk.name, fragments=len(surplus))
    return bool(surplus)


async def _keeps(storage: StorageService, holder: Committer, source: Committer, row: Row) -> bool:
    """Return whether a disk has an intact and equal copy, in no worse a place."""
    segment, index, entry = row
    suitable = storage.disks_for(segment)
    if source in suitable and holder not in suitable:
        return False  # the sorter removes that one
    copy, damage = await holder.read(holder.disk.damage_of, segment, index)
    return bool(copy and not damage and copy.stub == entry.stub and is_same(copy, entry))


def _working(storage: StorageService) -> list[Committer]:
    return [committer for committer in storage.committers() if committer.disk.is_sound]


def _suspects(disk: Disk, position: bytes, others: list[Disk]) -> tuple[bytes, int, list[Row]]:
    """Read a page; return its end, its length, and the fragments that other disks may have."""
    page = disk.index.following(position, PAGE)
    suspects = [row[1:] for row in page if any(other.may_hold(row[1]) for other in others)]
    return page[-1][0] if page else position, len(page), suspects
