"""The file system client's size, concurrency and time limits, each with its rationale."""

from __future__ import annotations

import msgspec

from cfs.net.caches import cache_limit

MIB = 1 << 20


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one client; sizes are in bytes."""

    timeout_s: float = 60.0
    """An operation is retried this long, then fails with ETIMEDOUT: longer than any failover."""
    wait_s: float | None = None
    """Replaces `timeout_s` for the calls of programs, which on a mount wait without a limit."""
    attempt_s: float = 4.0
    """Timeout of one call to one node, which detects a dead node that sends no reset."""
    batch_ops: int = 128
    """Maximum operations per metadata request, to keep a Raft entry well below the frame size."""
    batch_bytes: int = 1 * MIB
    """Maximum bytes of file data embedded in one metadata request."""
    linger_s: float = 0.02
    """How long queued operations wait to be batched; far below the flush interval."""
    queue_ops: int = 2_048
    """Maximum operations acknowledged locally but not yet by a shard; further callers wait."""
    delegate: bool = True
    """Whether the client requests exclusive directory leases (delegations)."""
    serves_programs: bool = True
    """Whether callers rely on changes that are only buffered, as the programs on a mount do.

    The S3 and NFS gateways and the cluster's own jobs rely only on what they have synced. Other
    clients need not wait for their changes, and their removals are not ordered after closed files.
    """
    delegated: int = cache_limit(4_096)
    """Maximum WRITE leases retained on non-regular inodes; each is a record in the shard."""
    delegate_entries: int = 4_096
    """Largest directory, in entries, that is cached and leased exclusively even if little used."""
    delegate_pause_s: float = 2.0
    """Initial backoff before a recalled directory lease is requested again; doubles on repeats."""
    delegate_pause_max_s: float = 64.0
    inos: int = 1_024
    """Inode numbers reserved at once in a metadata shard."""
    in_flight: int = 8
    """Maximum concurrent requests from one of the client's send queues to a metadata shard.

    Requests overlap while some wait for a lease recall.
    """
    stall_s: float = 0.03
    """Seconds without a reply after which later metadata requests may overtake a request.

    It is then assumed to wait for a lease recall.
    """
    inodes: int = cache_limit(16_384)
    """Maximum cached inodes; each takes about 6 KB and a lease that the shard must track."""
    entries: int = cache_limit(163_840)
    """Maximum cached directory entries, negative ones included (about 200 bytes each).

    `rm -r` and `find` read 100,000 entries of a directory before they act on any.
    """
    entries_unfolded: int = 8_192
    """Number of a large leased directory's newest entries that the client keeps cached.

    Older names are remembered only in a Bloom filter.

    Must exceed `2 * queue_ops`, because each queued operation can touch two entries.
    """
    writable: int = cache_limit(4_096)
    """Maximum closed files whose WRITE lease is retained; each is a record in the shard."""
    dirty: int = 64 * MIB
    """Maximum dirty data across all files; writers wait above it."""
    write: int = 1 * MIB
    """Maximum size of one write request from a gateway."""
    receive_spare: int = 16 * MIB
    """Receive buffer space allowed beyond the dirty-data limit.

    It covers the current slab and a partly committed one.
    """
    flush_at: int = 8 * MIB
    """Dirty bytes at which a file is flushed immediately, so upload overlaps writing."""
    flush_every_s: float = 0.25
    """Flush timer interval; dirty data is committed within twice this plus a round trip."""
    flush_age_s: float = 0.5
    """Dirty bytes older than this are flushed by the timer."""
    flushes: int = 16
    """Maximum concurrent flushes of files too large to embed in the metadata.

    See `flushes_of`.
    """
    inline: int = 16_384
    """Files up to this size are stored inline in the Raft entry."""
    inline_awaited: int = 65_536
    """Maximum dirty bytes, of a file of any size, stored in the metadata when a caller waits.

    This applies to fsync and to namespace operations that must not survive without the data.
    Writing a segment takes three times as long.
    """
    lock_waiters: int = 1_024
    """Maximum concurrent blocking lock requests; each needs a task here and on the leader."""
    copied: int = 65_536
    """Ranges up to this size are copied by reading and writing instead of by reference.

    A copy by reference costs a flush and a log entry, 10 to 20 ms on a busy machine.
    """
    layout: int = 64 * MIB
    """Length of the file range covered by one request for extents."""
    readahead_min: int = 4 * MIB
    readahead_max: int = 16 * MIB
    """Maximum readahead window for sequential reads."""
    space_age_s: float = 1.0
    """Age at which the cached free-space statistics are refreshed."""
    space_margin: int = 32 * MIB
    """Safety margin on the cluster's free space, for other clients' writes since the last query."""

    @property
    def call_s(self) -> float:
        """How long a call waits for a cluster that does not answer, or for another client."""
        return self.timeout_s if self.wait_s is None else self.wait_s

    def flushes_of(self, size: int) -> int:
        """Return how many files of a given size may be flushed concurrently.

        Small files share requests, so their limit is one full batch.
        """
        return self.batch_ops if size <= self.inline else self.flushes
