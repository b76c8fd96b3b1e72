"""Tracks the cached state that this client's in-flight mutations may have changed.

A mutation takes effect before its reply arrives. Other clients can see it by then, and the sender,
whose leases the shard does not recall, must not keep seeing the old state. So from sending until
the reply is processed, the affected entries (negative ones too), directory listings and attributes
are not served from the cache, and no local operation runs on inodes that the mutation names or may
delete. If it may delete an unknown inode, all local operations are blocked: an entry changed by
another client may refer to a directory delegated to this one.

A `Store` in a delegated directory leaves that directory's attributes usable. No other client can
read the directory before the lease ends, so the operation takes effect here with its reply.

The cached state is hidden, not dropped. It is valid again if the mutation is refused, and is
replaced by the reply otherwise. Memory is bounded by the number of in-flight operations.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Protocol

import msgspec

from cfs.core.api import meta
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.client.inodes.inode import Inodes
from cfs.fs.client.shards.lane import Lane


class Touched(msgspec.Struct, frozen=True):
    """The directory entries and inodes that an operation changes, as known before its reply."""

    names: tuple[tuple[int, bytes], ...] = ()
    """The changed directory entries, as (directory, name) pairs."""
    inos: tuple[int, ...] = ()
    """The inodes whose attributes a metadata operation changes."""
    blocked: tuple[int, ...] = ()
    """The inodes on which nothing may be queued while a metadata operation is in flight.

    These are the inodes that it names or may delete.
    """
    ends: tuple[tuple[int, bytes], ...] = ()
    """Directory entries whose inodes the metadata operation may delete."""
    filled: int = 0
    """The directory of a `Store`."""


class MutationObserver(Protocol):
    """The interface through which the client's caches learn of an upcoming mutation.

    The lease `Holder` implements it.
    """

    def touched(self, op: Any) -> Touched:
        """Return the directory entries and inodes that a metadata operation changes."""
        ...

    async def before_mutation(self, inos: Sequence[int]) -> None:
        """Drop the kernel's cached attributes of inodes that are about to change."""
        ...


class InFlight:
    """Reference counts of the directory entries and inodes affected by in-flight mutations."""

    def __init__(self, inodes: Inodes) -> None:
        self.names: dict[tuple[int, bytes], int] = {}
        self.ends: dict[tuple[int, bytes], int] = {}
        self.bars = 0
        """Total count of the blocks that in-flight operations put on queueing inode changes.

        It is the sum of `Inode.barred`.
        """
        self._inodes = inodes
        self.resolve: Callable[[int, bytes], tuple[int, bool]] = _unknown
        """Callback that looks up a directory entry in the client's cache.

        See `touched_by`.
        """

    def conflicts(self, inos: Sequence[int]) -> bool:
        """Return whether an in-flight mutation involves or may delete any of the inodes."""
        for inode in map(self._inodes.get, inos):
            if inode is not None and inode.barred:
                return True
        for name in self.ends:
            ino, ends = self.resolve(*name)
            if ends and (not ino or ino in inos):
                return True
        return False

    async def send(
        self,
        lane: Lane,
        op: Any,
        touched: Touched,
        holder: MutationObserver,
        deadline: float,
        *,
        follow: Callable[[Lane], None] | None = None,
    ) -> tuple[int, meta.OpResult]:
        """Send a metadata change and return its result, bypassing affected cache entries meanwhile.

        The state is served again on return, so the caller must apply the reply before its next
        await. Raises as `Lane.result`.
        """
        self.begin(touched)
        waiting = None
        try:
            if touched.inos:
                await holder.before_mutation(touched.inos)
            waiting = lane.enqueue(op)
            if follow is not None:
                follow(lane)
            return await lane.result(waiting, deadline=deadline)
        finally:
            if waiting is None or waiting.over:
                self.end(touched)
            else:
                waiting.on_reply = lambda _: self.end(touched)

    def begin(self, touched: Touched) -> None:
        """Suspend cache hits for the inodes and names that a metadata operation will change."""
        for name in touched.names:
            self.names[name] = self.names.get(name, 0) + 1
        for ino in touched.inos:
            inode = self._inodes[ino]
            inode.refs += 1
            inode.changing += 1
            inode.storing += ino == touched.filled
        self.block_queueing(touched.blocked)
        self.ending(touched.ends)

    def end(self, touched: Touched) -> None:
        """Resume cache hits for the inodes and names of an answered or unsent metadata change."""
        _count_down(self.names, touched.names)
        for ino in touched.inos:
            inode = self._inodes[ino]
            inode.refs -= 1
            inode.changing -= 1
            inode.storing -= ino == touched.filled
        self.unblock_queueing(touched.blocked)
        self.ended(touched.ends)

    def block_queueing(self, inos: Collection[int]) -> None:
        """Block the queueing of operations on these inodes."""
        self.bars += len(inos)
        for ino in inos:
            inode = self._inodes[ino]
            inode.refs += 1
            inode.barred += 1

    def unblock_queueing(self, inos: Collection[int]) -> None:
        """Allow metadata changes to inodes to be queued again after a synchronous operation."""
        self.bars -= len(inos)
        for ino in inos:
            inode = self._inodes[ino]
            inode.refs -= 1
            inode.barred -= 1

    def ending(self, ends: Iterable[tuple[int, bytes]]) -> None:
        """Mark directory entries whose inodes an in-flight metadata operation may delete."""
        for name in ends:
            self.ends[name] = self.ends.get(name, 0) + 1

    def ended(self, ends: Iterable[tuple[int, bytes]]) -> None:
        """Unmark directory entries whose inodes an in-flight operation might have deleted."""
        _count_down(self.ends, ends)


def touched_by(op: Any, resolve: Callable[[int, bytes], tuple[int, bool]]) -> Touched:
    """Return the directory entries and inodes that a metadata operation changes.

    `resolve` returns an entry's inode, or 0, and whether removing the entry may delete the inode,
    which is assumed for uncached entries.
    """
    row = OPERATIONS[type(op)]
    names, ends = row.names(op), row.ends(op)
    blocked = dict.fromkeys([*row.changes(op), *(parent for parent, _ in names)])
    resolved = {name: resolve(*name) for name in names}
    touched = dict.fromkeys([*blocked, *(ino for ino, _ in resolved.values() if ino)])
    blocked |= dict.fromkeys(resolved[name][0] for name in ends if all(resolved[name]))
    filled = op.parent if type(op) is meta.Store else 0
    return Touched(names, tuple(touched), tuple(blocked), ends, filled)


def _unknown(_parent: int, _name: bytes) -> tuple[int, bool]:
    return 0, True


def _count_down(counts: dict[Any, int], keys: Iterable[Any]) -> None:
    for key in keys:
        left = counts[key] - 1
        if left:
            counts[key] = left
        else:
            del counts[key]
