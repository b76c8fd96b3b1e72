"""Gives up READ leases and pins lazily, with the session's renewals.

The READ lease of an evicted inode is kept until the trust period current at eviction ends, because
the kernel may cache the inode that long.

A renewal that failed may still arrive, and drop a lease that was granted again. The client then
begins a new *generation*, and its inodes stay RELEASING until their leader has acknowledged that.
A leader ignores the drops of earlier generations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from itertools import takewhile

import trio

from cfs.core.api.meta import Held, Lease
from cfs.core.ids import Ino, shard_of
from cfs.fs.client.inodes.inode import Inodes
from cfs.fs.client.leases.replies import Replies

DROPS_MAX = 16_384
"""Maximum leases released in one renewal. A full one is followed by the next at once."""


class _Shard:
    __slots__ = ("abandoned", "deferred", "due")

    def __init__(self) -> None:
        self.due: dict[int, int] = {}
        """The modes that the next renewal drops, by inode."""
        self.deferred: dict[int, float] = {}
        """READ leases to drop, each with the time at which the kernel's cache expires."""
        self.abandoned: list[tuple[int, int]] = []
        """The generation and inode of each drop in a renewal that failed."""


class Drops:
    """The READ leases and pins that a client is about to give up, or is giving up."""

    def __init__(self, inodes: Inodes, replies: Replies, is_open: Callable[[int], bool]) -> None:
        self.generation = 1
        self._inodes = inodes
        self._replies = replies
        self._is_open = is_open
        self._shards: defaultdict[int, _Shard] = defaultdict(_Shard)

    def drop_read(self, ino: int, not_before: float) -> None:
        """Schedule the drop of a READ lease."""
        self._of(ino).deferred[ino] = not_before

    def drop_pin(self, ino: int) -> None:
        """Schedule the drop of a pin."""
        due = self._of(ino).due
        due[ino] = due.get(ino, 0) | Lease.OPEN

    def cancel(self, ino: int, modes: int) -> None:
        """Cancel the unsent drop of modes that were granted again."""
        shard = self._of(ino)
        if modes & Lease.READ:
            shard.deferred.pop(ino, None)
        if ino in shard.due:
            shard.due[ino] &= ~modes
            if not shard.due[ino]:
                del shard.due[ino]

    def forget(self, shard: int, *, pins: bool) -> None:
        """Forget the scheduled drops of READ leases that a shard has revoked, and of `pins`."""
        self._shards[shard].deferred.clear()
        if pins:
            self._shards[shard].due.clear()

    def held(self, shard: int) -> dict[int, int]:
        """Return the modes that are still needed although their drop is scheduled, by inode."""
        held = dict.fromkeys(self._shards[shard].deferred, int(Lease.READ))
        for ino in self._pins_in_use(self._shards[shard]):
            held[ino] = held.get(ino, 0) | int(Lease.OPEN)
        return held

    # --- renewals

    def take(self, shards: Iterable[int]) -> list[Held]:
        """Return the drops for a renewal; `answered` or `abandoned` must follow."""
        drops: list[Held] = []
        now = trio.current_time()
        for shard in map(self._shards.__getitem__, shards):
            # One pass: finding a dict's first item steps over all that were deleted before it.
            for ino, _ in list(takewhile(lambda due: due[1] <= now, shard.deferred.items())):
                del shard.deferred[ino]
                shard.due[ino] = shard.due.get(ino, 0) | Lease.READ
            later = {ino: shard.due.pop(ino) for ino in self._pins_in_use(shard)}
            while shard.due and len(drops) < DROPS_MAX:
                ino, modes = shard.due.popitem()
                if self._is_open(ino):
                    modes &= ~Lease.OPEN
                if modes := self._inodes.lease(ino).send_drop(modes):
                    drops.append(Held(ino, modes))
            shard.due |= later
        return drops

    def answered(self, drops: list[Held], generation: int, refused: Collection[int]) -> None:
        """End the drops of a renewal that was answered, but not renewed in the `refused` shards."""
        for drop in drops:
            self._inodes.lease(drop.ino).dropped(self._replies.newest)
            if generation < self.generation or shard_of(Ino(drop.ino)) in refused:
                self._repeat(drop)

    def abandoned(self, drops: list[Held], generation: int) -> None:
        """Begin a new generation, if a renewal that was not answered had any drops."""
        for drop in drops:
            self.generation = max(self.generation, generation + 1)
            self._of(drop.ino).abandoned.append((generation, drop.ino))
            self._repeat(drop)

    def acknowledged(self, shard: int, generation: int) -> None:
        """End the abandoned drops that a shard's leader ignores, now that it knows a generation."""
        self.generation = max(self.generation, generation)  # an earlier process may have sent it
        state = self._shards[shard]
        for sent_in, ino in state.abandoned:
            if sent_in < generation:
                self._inodes.lease(ino).dropped(self._replies.newest)
        state.abandoned = [drop for drop in state.abandoned if drop[0] >= generation]

    def _repeat(self, drop: Held) -> None:
        """Schedule the drop of a pin again; a leftover READ lease only costs a recall."""
        if drop.modes & Lease.OPEN and not self._is_open(drop.ino):
            self.drop_pin(drop.ino)

    def _pins_in_use(self, shard: _Shard) -> list[int]:
        """Return the closed files that must be kept alive for queued operations; see `queue`."""
        pinned = (self._inodes.get(ino) for ino, modes in shard.due.items() if modes & Lease.OPEN)
        return [inode.ino for inode in pinned if inode is not None and inode.pending is not None]

    def _of(self, ino: int) -> _Shard:
        return self._shards[shard_of(Ino(ino))]
