"""Numbers the client's requests, and asks each inode's lease whether a reply may be cached.

Each request takes a *token* from an increasing counter; `cfs.core.leases.client` has the rules. A
reply that may not be cached is still valid for its caller.

The lease of an inode that is not cached is kept until it can affect no request in flight.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

from cfs.core.ids import Ino, shard_of
from cfs.fs.client.inodes.inode import Inodes

_CLOSED = sys.maxsize
PRUNE_MIN = 4096
"""The number of uncached inodes' leases from which the obsolete ones are discarded at once."""


class Replies:
    """Tracks in-flight requests, to keep replies that raced with a lease loss out of the cache."""

    __slots__ = ("_floors", "_in_flight", "_inodes", "_prune_at", "newest")

    def __init__(self, inodes: Inodes) -> None:
        self.newest = 0
        """The token of the latest request."""
        self._inodes = inodes
        self._in_flight: dict[int, None] = {}
        self._floors: dict[int, int] = {}
        self._prune_at = PRUNE_MIN

    def begin(self) -> int:
        """Register a request about to be sent; return a token for detecting a stale reply."""
        self.newest = token = self.newest + 1
        self._in_flight[token] = None
        return token

    @contextlib.contextmanager
    def request(self) -> Iterator[int]:
        """Track a request for stale-reply detection until its reply has been processed."""
        token = self.begin()
        try:
            yield token
        finally:
            self.end(token)

    def end(self, token: int) -> None:
        """Stop checking a metadata request for a stale reply, once it is processed or abandoned."""
        del self._in_flight[token]
        if len(self._inodes.detached) > self._prune_at:
            self.prune()

    def prune(self) -> None:
        """Discard the leases of uncached inodes that can affect no request."""
        oldest, inodes = self.oldest, self._inodes
        inodes.detached = {i: x for i, x in inodes.detached.items() if not x.is_obsolete(oldest)}
        self._prune_at = max(PRUNE_MIN, 2 * len(inodes.detached))  # a slow request keeps many

    @property
    def oldest(self) -> int:
        """The lowest token whose reply may still arrive."""
        return next(iter(self._in_flight), self.newest + 1)

    def floor(self, shard: int) -> int:
        """Return the token up to which no reply of a shard is cacheable."""
        return self._floors.get(shard, 0)

    def passes(self, token: int, ino: int) -> bool:
        """Return whether the reply to a request is cacheable, if the inode is leased."""
        return self._inodes.lease(ino).covers(token, self._floors.get(shard_of(Ino(ino)), 0))

    def close_ino(self, ino: int) -> None:
        """Make the replies to in-flight requests uncacheable for one inode."""
        if self._in_flight:
            self._inodes.lease(ino).outdate(self.newest)

    def close_shard(self, shard: int) -> None:
        """Make the replies to all in-flight requests to one metadata shard uncacheable."""
        self._floors[shard] = max(self.newest, self.floor(shard))

    @contextlib.contextmanager
    def reasserting(self, shard: int) -> Iterator[None]:
        """Keep all replies of a shard uncacheable while a list of its leases is on its way.

        The old leader could otherwise grant a lease of which the new one never learns.
        """
        self._floors[shard] = _CLOSED
        try:
            yield
        finally:
            self._floors[shard] = self.newest
