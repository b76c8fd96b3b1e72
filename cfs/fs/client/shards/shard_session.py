"""Per-shard session state: send queues and lease validity."""

from __future__ import annotations

import math

import trio

from cfs.fs.client.shards.lane import Lane


class ShardSession:
    """The state of the client's session in one metadata shard."""

    __slots__ = (
        "at",
        "data",
        "full",
        "limits",
        "loaded",
        "names",
        "opened",
        "opening",
        "revocations",
        "shard",
        "term_s",
        "trash",
        "trust_until",
    )

    def __init__(self, shard: int, data: Lane, names: Lane) -> None:
        self.shard = shard
        self.data = data
        self.names = names
        self.term_s = 0.0
        self.opened = 0
        """An id that changes whenever the client's session with this shard is reopened.

        See `OpenSessionReply.opened`.
        """
        self.revocations = 0
        """See `OpenSessionReply.revocations`."""
        self.at = 0
        """A Raft log index of the shard that covers all of this client's completed operations."""
        self.limits = -1
        """The version of the metadata shard's quota limits that this client saw last.

        See `quotas`.
        """
        self.trash = False
        """Whether deleted files go to the trash, as of the last lease renewal."""
        self.full = False
        """Whether the metadata shard's disks were full as of its last reply."""
        self.loaded = False
        """See `MutateReply.loaded`."""
        self.trust_until = -math.inf
        self.opening = trio.Lock()
