"""Diagnostic messages: lease holders, request statistics and state export."""

from __future__ import annotations

import msgspec


class GetHolders(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a shard leader for the sessions that hold leases or locks on an inode."""

    shard: int
    ino: int


class HolderInfo(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A client with its leases and locks on an inode.

    `silent_s` is the time since its last renewal, or -1 if that is unknown.
    """

    session: int
    name: str
    holds: str
    silent_s: float = -1.0


class GetHoldersReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """All holders of a lease, pin or lock, and the conditions that would block a read."""

    holders: tuple[HolderInfo, ...]
    waits: tuple[str, ...] = ()


KEEP_OPEN = -1
"""The special sequence number that keeps an export stream open without fetching data.

Older nodes raise NotFound and leave the stream unchanged.
"""


class ExportState(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Open (`token` 0) or continue a stream of a Raft group's state, for a backup.

    The reply's payload is a batch of records in the Raft snapshot format, empty at the end. The
    last batch may be requested again. Raises NotLeader, or NotFound if the stream is closed.
    """

    group: int
    token: int = 0
    sequence: int = 0
    mark: int = 0
    """The recovery point whose replicated records the peer site requests.

    See `cfs.fs.meta.state.recovery_point`.
    """
    since: int = 0
    """An earlier recovery point: export only the changes since then, if they are known."""


class ExportStateReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """An export stream's token; the first reply adds a `fs.meta.state.snapshot.Header`."""

    token: int
    header: bytes = b""
    end: bool = False
    whole: bool = True
    """Whether the export is full rather than incremental."""


class GetUsage(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Ask a node for its recent request statistics."""


class UsageRow(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Request totals for one `method`, `client`, `user` or `directory` (an inode)."""

    dimension: str
    key: str
    count: int
    bytes_in: int
    bytes_out: int
    seconds: float
    """The sum of the requests' latencies."""


class UsageReply(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Request statistics for the last `window_s` seconds."""

    window_s: float
    rows: tuple[UsageRow, ...]
