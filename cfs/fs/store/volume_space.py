"""Keeps each volume within its limit of stored bytes, and within its share of the disks' queues.

A volume's raw space is what this node holds now, plus what the others held at the last report.
Clients stop at the limit (`cfs.fs.client.buffers.volume_space`), but several may have acknowledged
writes into the same free space. So the node refuses a fragment only somewhat beyond the limit.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Protocol

import trio

from cfs.core.errors import FsError
from cfs.fs.store.committer import Committer

SLACK_BYTES_MIN = 64 << 20
SLACK_DIVISOR = 32
"""Fragments are accepted beyond the limit by this part of it, or by `SLACK_BYTES_MIN`."""
QUEUE_BYTES_MAX = 32 << 20
"""The bytes that one volume may have queued for the disks: half of the node's limit."""


class Totals(Protocol):
    """The root leader's figures; implemented by `cfs.fs.membership.load_reporter`."""

    def space_of(self, volume: int) -> tuple[int, int]:
        """Return a volume's limit of stored bytes, or 0, and the bytes that other nodes hold."""
        ...

    async def refresh(self, volume: int) -> None:
        """Try to bring a volume's figures up to date."""
        ...


class VolumeSpace:
    """The space of the volumes on one storage node. Without `totals`, none has a limit."""

    def __init__(self, committers: Callable[[], Sequence[Committer]]) -> None:
        self.totals: Totals | None = None
        self._committers = committers
        self._queued: Counter[int] = Counter()
        self._dequeued = trio.lowlevel.ParkingLot()
        self._stored: Mapping[int, int] = {}
        self._versions: list[object] = []

    def stored(self) -> Mapping[int, int]:
        """Return the bytes of each volume but the default; the same object until they change."""
        disks = [committer.disk for committer in self._committers()]
        versions: list[object] = [
            (d.counts(), d.counts().space_changes, d.dedupe.space) for d in disks
        ]
        if versions != self._versions:
            total: Counter[int] = Counter()
            for disk in disks:
                total.update(disk.counts().space.copy())
                total.update(disk.dedupe.space)
            self._stored, self._versions = total, versions
        return self._stored

    def has_room(self, volume: int, count: int = 0) -> bool:
        """Return whether a volume may store more bytes, by the last figures."""
        limit, elsewhere = self.totals.space_of(volume) if volume and self.totals else (0, 0)
        if not limit:
            return True
        disks = (committer.disk for committer in self._committers())
        here = sum(d.counts().space.get(volume, 0) + d.dedupe.space.get(volume, 0) for d in disks)
        used = elsewhere + here + self._queued[volume] + count
        return used <= limit + max(SLACK_BYTES_MIN, limit // SLACK_DIVISOR)

    @asynccontextmanager
    async def reserved(self, volume: int, count: int) -> AsyncIterator[None]:
        """Hold space for a fragment that the block stores; it is not cancelled. Raises EDQUOT."""
        while self._queued[volume] and self._queued[volume] + count > QUEUE_BYTES_MAX:
            await self._dequeued.park()
        if self.totals is not None and not self.has_room(volume, count):
            await self.totals.refresh(volume)  # other nodes may have freed space
            if not self.has_room(volume, count):
                raise FsError(
                    errno.EDQUOT,
                    "the volume is at its limit of stored bytes: delete files or snapshots, or "
                    "raise it with cfs volume set --stored",
                )
        self._queued[volume] += count
        try:
            with trio.CancelScope(shield=True):  # a cancelled put would stay queued, uncounted
                yield
        finally:
            self._queued[volume] -= count
            self._dequeued.unpark_all()
