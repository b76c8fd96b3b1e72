"""Access times: updated locally at once, and sent to the metadata shards later in batches.

A read that updates the atime needs no operation of its own. An unsent atime is lost if the client
is killed or the inode changes first.
"""

from __future__ import annotations

import trio

from cfs.core.api.access_times import Accessed, is_due
from cfs.core.api.meta import Attr
from cfs.core.api.methods import META_ACCESSED
from cfs.core.errors import CfsError, DeadlineExceeded, Retryable
from cfs.core.ids import Ino, ShardId, group_of, shard_of
from cfs.fs.client.inodes.inode import Inode, Inodes
from cfs.fs.client.shards.router import Router
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically
from cfs.net.ports import WallClock

SEND_INTERVAL_S = 10.0
BATCH_MAX = 256
"""Maximum atimes per message; applying them takes a metadata shard a few milliseconds."""
PENDING_MAX = 1 << 16
"""Maximum access time updates waiting to be sent; beyond it the oldest are dropped.

This is more than one interval produces.
"""


class AccessTimes:
    """Access times that have not been sent to the metadata shards yet."""

    def __init__(self, router: Router, inodes: Inodes, clock: WallClock) -> None:
        self.enabled = True
        """Whether reads update access times; false on read-only and `noatime` mounts."""
        self._router = router
        self._inodes = inodes
        self._clock = clock
        self._pending: dict[int, int] = {}

    def note(self, inode: Inode, attr: Attr, mtime_ns: int) -> None:
        """Record a read of an inode; `mtime_ns` is its last write, possibly newer than `attr`."""
        if not self.enabled:
            return
        seen_ns = max(attr.atime_ns, inode.atime_ns)
        now_ns = self._clock.time_ns()
        if is_due(seen_ns, max(attr.mtime_ns, mtime_ns), attr.ctime_ns, now_ns):
            # The shard's clock may be ahead of ours, but a read must come after the ctime.
            inode.atime_ns = self._pending[inode.ino] = max(now_ns, attr.ctime_ns + 1)
            if len(self._pending) > PENDING_MAX:
                del self._pending[next(iter(self._pending))]

    async def run(self) -> None:
        """Send the pending access times periodically, until cancelled."""
        await run_periodically(
            lambda: self.send(trio.current_time() + SEND_INTERVAL_S),
            SEND_INTERVAL_S,
            wait_first=True,
        )

    async def send(self, deadline: float) -> None:
        """Send the pending access times, except for inodes with queued operations."""
        pending, self._pending = self._pending, {}
        by_shard: dict[int, list[tuple[int, int]]] = {}
        for ino, read_ns in pending.items():
            inode = self._inodes.get(ino)
            if inode is not None and inode.pending is not None:
                self._pending[ino] = read_ns
            else:
                by_shard.setdefault(shard_of(Ino(ino)), []).append((ino, read_ns))
        for shard, times in by_shard.items():
            for start in range(0, len(times), BATCH_MAX):
                part = Accessed(shard=shard, times=tuple(times[start : start + BATCH_MAX]))
                await self._send(part, deadline)

    async def _send(self, request: Accessed, deadline: float) -> None:
        group = group_of(ShardId(request.shard))
        try:
            await self._router.call(group, META_ACCESSED, request, deadline=deadline)
        except (Retryable, DeadlineExceeded):
            if len(self._pending) + len(request.times) <= PENDING_MAX:
                self._pending = dict(request.times) | self._pending
        except CfsError as error:
            LOG.warning("access_times_refused", shard=request.shard, error=str(error))
