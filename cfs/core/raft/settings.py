"""The timeouts and limits of a Raft group, each with its reason.

Every queue of a machine is bounded here. Times are milliseconds of the host's monotonic clock.
"""

from __future__ import annotations

import msgspec


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and limits of a Raft replica; all replicas must use the same timeouts."""

    heartbeat_ms: int = 200
    """The heartbeat interval; several fit into the shortest election timeout."""
    election_ms_min: int = 1000
    """A follower that heard from a Raft leader refuses other candidates for this long."""
    election_ms_max: int = 2000
    """The upper bound of the randomised Raft election timeout.

    A leader without a quorum resigns after this time.
    """
    lease_margin_ms: int = 250
    """How long before the minimum election timeout a Raft leader lease ends.

    The margin covers clock drift and the age of the last Tick.
    """
    save_ms_max: int = 5000
    """How long a Raft replica's disk may stall before it stops leading or campaigning.

    Nothing is applied under such a leader. The value is longer than a loaded disk takes and shorter
    than clients wait.
    """
    lease_reads: bool = True
    """Whether reads use the Raft leader lease; disable for ReadIndex if clocks are unreliable."""
    append_bytes_max: int = 1 << 20
    """The most entry bytes in one Raft AppendEntries; a single larger entry is sent alone."""
    entry_bytes_max: int = 7 << 20
    """The size of the largest command that may be proposed.

    An entry must fit in one 8 MiB frame, and one that cannot be sent would block all later ones.
    """
    inflight_max: int = 64
    """The maximum number of unacknowledged Raft AppendEntries requests per follower."""
    inflight_bytes_max: int = 8 << 20
    """The maximum bytes of unacknowledged Raft log entries in flight per follower."""
    spare_entries: int = 15
    """The entries in a full batch for a spare follower. The host keeps 16 write sets for it."""
    spare_bytes: int = 64 << 10
    """The bytes in a full batch for a spare follower; larger ones would save little more."""
    log_bytes_max: int = 4 << 20
    """The most log bytes retained for slow followers after a compaction.

    A quarter of this is always retained, so that a leader change needs no snapshot.
    """
    uncommitted_bytes_max: int = 32 << 20
    """The bytes of uncommitted Raft log above which a leader rejects new proposals."""
    reads_max: int = 65536
    """The most reads that may wait for a heartbeat round; further ones fail immediately."""


ENTRY_OVERHEAD_BYTES = 32
"""The fixed size counted for each log entry, so that limits cover empty entries too."""
