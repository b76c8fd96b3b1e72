"""Diagnostic messages: lease holders, request statistics and state export."""

from __future__ import annotations

import msgspec

CONTENTION_WINDOW_S = 60
"""The period over which a shard leader counts how often an inode changes hands."""


class GetHolders(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard leader for the client sessions that hold leases or locks on an inode."""

    shard: int
    ino: int


class HolderInfo(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A client with its leases and locks on an inode.

    `silent_s` is the time since it was last heard, or -1 if that is unknown.
    """

    session: int
    name: str
    holds: str
    silent_s: float = -1.0


class WaiterInfo(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A client whose request for an inode is in progress, and for how long."""

    session: int
    name: str
    wants: str
    waited_s: float


class HandoverInfo(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """How often a client has given up an inode within `CONTENTION_WINDOW_S`."""

    session: int
    name: str
    leases: int
    locks: int


class GetHoldersReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A diagnostic reply: who leases, locks or has open an inode, and why a read would wait."""

    holders: tuple[HolderInfo, ...]
    waits: tuple[str, ...] = ()
    waiters: tuple[WaiterInfo, ...] = ()
    handovers: tuple[HandoverInfo, ...] = ()

    @property
    def rank(self) -> tuple[int, int]:
        """Orders inodes by the whole seconds of their longest wait, and then by handovers."""
        waited_s = max((waiter.waited_s for waiter in self.waiters), default=0)
        return int(waited_s), sum(counts.leases + counts.locks for counts in self.handovers)


class GetContended(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a metadata shard leader for its most contended inodes."""

    shard: int
    limit: int


class ContendedInode(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An inode that clients wait for, or take from each other."""

    ino: int
    is_directory: bool
    held: GetHoldersReply


class Contended(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The most contended inodes of a shard, in the order of `GetHoldersReply.rank`."""

    inodes: tuple[ContendedInode, ...]


KEEP_OPEN = -1
"""The sequence number that marks a metadata export request as a keep-alive that fetches nothing.

Older nodes raise NotFound and leave the stream unchanged.
"""


class ExportState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A request to start or continue streaming a Raft group's state, for a backup.

    `token` 0 opens a new stream.

    The reply's payload is a batch of records in the Raft snapshot format, empty at the end. The
    last batch may be requested again. Raises NotLeader, or NotFound if the stream is closed.
    """

    group: int
    token: int = 0
    sequence: int = 0
    mark: int = 0
    """The replication recovery point as of which the peer site wants the metadata exported.

    Only the replicated records are exported.

    See `cfs.fs.meta.state.recovery_point`.
    """
    since: int = 0
    """The earlier replication recovery point on which an incremental export is based.

    Only the changes since then are exported, if they are known.
    """
    after: bytes = b""
    """The last key of an interrupted full copy; all later records are exported too (level 5)."""


class ExportStateReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The reply to a metadata export request, with the token that continues the stream.

    The first reply adds a `fs.meta.state.snapshot.Header`.
    """

    token: int
    header: bytes = b""
    end: bool = False
    whole: bool = True
    """Whether the metadata export is full rather than incremental."""


class Traffic(msgspec.Struct, frozen=True, kw_only=True):
    """The counters that a mount reports to `cfs bench`; they only grow."""

    requests: dict[str, int]
    """The RPCs that the client has sent to metadata shards, by method, except lease renewals."""
    recalls: int
    """The recall messages that it has received."""
    commits: int | None
    """The Raft entries of all shards, from any client; None if a leader runs an older release."""


class GetUsage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a node for its recent request statistics."""


class UsageRow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Request totals for one RPC method, client, user or directory.

    The dimension is `method`, `client`, `user` or `directory` (an inode).
    """

    dimension: str
    key: str
    count: int
    bytes_in: int
    bytes_out: int
    seconds: float
    """The total latency, in seconds, of the requests counted in this statistics row."""


class UsageReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Request statistics for the last `window_s` seconds."""

    window_s: float
    rows: tuple[UsageRow, ...]
