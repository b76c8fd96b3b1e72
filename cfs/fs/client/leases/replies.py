"""Prevents the client from caching a reply if the lease was lost while the request was in flight.

Each request takes a token from an increasing counter. When an inode's lease is recalled or dropped,
the inode's cutoff is raised to the newest token. When a shard's session is reopened, the shard's
cutoff is raised. A reply whose token is not above both cutoffs refers to a lost lease: it is valid
for its caller but must not be cached.

A reply that grants no lease is only covered by one that was held before its request was sent. A
lease that another reply has granted since may be younger than its contents.

A request for WRITE may wait while the leader has the client's READ lease recalled. That recall
cannot concern the lease that is granted afterwards, so it spares the second cutoff, for grants.

An inode's cutoff is discarded once no request that it could affect is in flight.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

from cfs.core.ids import Ino, shard_of

_CLOSED = sys.maxsize
PRUNE_MIN = 4096
"""The number of cutoffs from which those that affect no request in flight are discarded."""


class Replies:
    """Tracks in-flight requests, to keep replies that raced with a lease loss out of the cache."""

    __slots__ = (
        "_dropping",
        "_grants",
        "_in_flight",
        "_inos",
        "_leased",
        "_prune_at",
        "_shards",
        "_token",
    )

    def __init__(self) -> None:
        self._token = 0
        self._in_flight: dict[int, set[int]] = {}
        """For each request, the inodes in `_leased` on which its own reply granted a lease."""
        self._leased: dict[int, int] = {}
        """For each inode, the newest token when its lease began."""
        self._inos: dict[int, int] = {}
        self._grants: dict[int, int] = {}
        self._shards: dict[int, int] = {}
        self._prune_at = PRUNE_MIN
        self._dropping: set[int] = set()

    def begin(self) -> int:
        """Register a request about to be sent; return a token for detecting a stale reply."""
        self._token = token = self._token + 1
        self._in_flight[token] = set()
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
        if self._inos or self._grants or self._leased:
            if not self._in_flight:
                self._inos.clear()
                self._grants.clear()
                self._leased.clear()
            elif self._count() > self._prune_at:
                oldest = next(iter(self._in_flight))
                self._inos = {i: t for i, t in self._inos.items() if t >= oldest}
                self._grants = {i: t for i, t in self._grants.items() if t >= oldest}
                self._leased = {i: t for i, t in self._leased.items() if t >= oldest}
                self._prune_at = max(PRUNE_MIN, 2 * self._count())  # a slow request keeps many

    def _count(self) -> int:
        return len(self._inos) + len(self._grants) + len(self._leased)

    def accept_lease(self, token: int, ino: int, *, is_new: bool) -> bool:
        """Record that a reply grants a lease; return False if the lease is already lost."""
        if not self._is_open(token, ino):
            return False
        if is_new and len(self._in_flight) > 1:
            self._leased[ino] = self._token
        if ino in self._leased:
            self._in_flight[token].add(ino)
        return True

    def close_ino(self, ino: int, *, grants: bool = True) -> None:
        """Make the replies to in-flight requests uncacheable for one inode.

        Without `grants`, a grant of WRITE stays valid.
        """
        if self._in_flight:
            self._inos[ino] = self._token
            if grants:
                self._grants[ino] = self._token

    def outdate_grant(self, ino: int) -> None:
        """Note a change by this client, which the attributes in a grant on its way may predate."""
        if self._in_flight:
            self._grants[ino] = self._token

    def hold_ino(self, ino: int) -> None:
        """Prevent caching of replies about an inode while its lease is being released."""
        self._dropping.add(ino)

    def release_ino(self, ino: int) -> None:
        """Allow replies about an inode to be cached again once its lease release has ended.

        Replies to requests made so far remain uncacheable.
        """
        self._dropping.discard(ino)
        self.close_ino(ino)

    def close_shard(self, shard: int) -> None:
        """Make the replies to all in-flight requests to one metadata shard uncacheable."""
        self._shards[shard] = max(self._token, self._shards.get(shard, 0))

    @contextlib.contextmanager
    def reasserting(self, shard: int) -> Iterator[None]:
        """Keep all replies of a shard uncacheable while a list of its leases is on its way.

        The old leader could otherwise grant a lease of which the new one never learns.
        """
        self._shards[shard] = _CLOSED
        try:
            yield
        finally:
            self._shards[shard] = self._token

    def passes(self, token: int, ino: int) -> bool:
        """Return whether the reply to a request is cacheable, if the inode is leased."""
        is_covered = token > self._leased.get(ino, 0) or ino in self._in_flight.get(token, ())
        return is_covered and self._is_open(token, ino)

    def _is_open(self, token: int, ino: int) -> bool:
        return (
            token > self._inos.get(ino, 0)
            and token > self._shards.get(shard_of(Ino(ino)), 0)
            and ino not in self._dropping
        )

    def passes_grant(self, token: int, ino: int) -> bool:
        """Return whether at most READ leases on the inode were recalled since a request began."""
        return (
            token > self._grants.get(ino, 0)
            and token > self._shards.get(shard_of(Ino(ino)), 0)
            and ino not in self._dropping
        )
