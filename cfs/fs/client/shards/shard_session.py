"""Per-shard session state: send queues, lease validity, and pending lease releases."""

from __future__ import annotations

import math

import trio

from cfs.fs.client.shards.lane import Lane


class ShardSession:
    """The state of the client's session in one shard."""

    __slots__ = (
        "at", "data", "deferred_drops", "drops", "full", "limits", "names", "opened", "opening",
        "shard", "term_s", "trash", "trust_until",
    )  # fmt: skip

    def __init__(self, shard: int, data: Lane, names: Lane) -> None:
        self.shard = shard
        self.data = data
        self.names = names
        self.term_s = 0.0
        self.opened = 0
        """Identifies this opening of the session; see `OpenSessionReply.opened`."""
        self.at = 0
        """A log index of the shard at which all completed operations had been applied."""
        self.limits = -1
        """The last seen version of the shard's quota limits; see `quotas`."""
        self.trash = False
        """Whether the trash is enabled, as of the reply that last extended the leases."""
        self.full = False
        """Whether the shard's disks were full as of its last reply."""
        self.trust_until = -math.inf
        self.opening = trio.Lock()
        self.drops: dict[int, int] = {}
        self.deferred_drops: dict[int, float] = {}
        """READ leases to release, each with the time at which the kernel's cache expires."""
