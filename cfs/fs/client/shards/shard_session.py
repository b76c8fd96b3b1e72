"""What a client knows of its session in one shard: lanes, trust, leases on their way back."""

from __future__ import annotations

import math

import trio

from cfs.fs.client.shards.lane import Lane


class ShardSession:
    """The session in one shard."""

    __slots__ = (
        "at", "data", "drops", "full", "limits", "names", "opened", "opening", "parting", "shard",
        "term_s", "trash", "trust_until",
    )  # fmt: skip

    def __init__(self, shard: int, data: Lane, names: Lane) -> None:
        self.shard = shard
        self.data = data
        self.names = names
        self.term_s = 0.0
        self.opened = 0
        """See `OpenSessionReply.opened`."""
        self.at = 0
        """Index of the shard's log at which every operation that is answered had been applied."""
        self.limits = -1
        """Version of what is limited by quotas, as last heard; see `quotas`."""
        self.trash = False
        """The shard keeps removed files, as of the reply that `trust_until` rests on."""
        self.full = False
        """The shard's disks are full, as last heard."""
        self.trust_until = -math.inf
        self.opening = trio.Lock()
        self.drops: dict[int, int] = {}
        self.parting: dict[int, float] = {}
        """READ leases to give back, and when nothing below can be cached under them any more."""
