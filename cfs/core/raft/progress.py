"""A Raft leader's replication state and flow control for one peer.

    PROBE      where the logs agree is not known: one Append at a time, `next_index` goes down
    REPLICATE  they agree up to `match_index`: Appends are pipelined, bounded in number and bytes
    SNAPSHOT   the peer needs entries that are gone: nothing is sent until the stream ended

`match_index` is a lower bound of what the peer holds durably. It falls only when the peer itself
says that it holds less (it lost a torn tail): counting less is always safe.
"""

from __future__ import annotations

import enum
from collections import deque

NEVER_MS = -(1 << 60)
"""The timestamp that stands for "never": it is earlier than every clock reading."""


class ProgressState(enum.Enum):
    """How a Raft leader is updating a follower: probing, streaming entries, or by snapshot."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Progress:
    """The Raft leader's replication state for one peer."""

    __slots__ = (
        "_inflight",
        "acked_ms",
        "acked_round",
        "heard_ms",
        "inflight_bytes",
        "match_index",
        "next_index",
        "probing",
        "quiet",
        "snapshot_index",
        "state",
    )

    def __init__(self, next_index: int, now_ms: int) -> None:
        self.match_index = 0
        self.next_index = next_index
        self.state = ProgressState.PROBE
        self.probing = False
        """Whether the leader awaits the peer's reply to a Raft log probe or to a snapshot."""
        self.quiet = False
        """Whether the Raft follower has acknowledged no append since its last heartbeat reply."""
        self.snapshot_index = 0
        """The last compacted Raft log index at the time this follower needed a snapshot.

        The peer will need the entries after it.
        """
        self.heard_ms = now_ms
        self.acked_ms = NEVER_MS
        """The send time of the latest Raft heartbeat that this follower acknowledged."""
        self.acked_round = 0
        self.inflight_bytes = 0
        self._inflight: deque[tuple[int, int]] = deque()

    @property
    def inflight_count(self) -> int:
        """The number of Raft AppendEntries requests that this follower has not answered yet."""
        return len(self._inflight)

    def may_send(self, count_max: int, bytes_max: int) -> bool:
        """Return whether flow control allows another Raft AppendEntries to this follower."""
        if self.state is ProgressState.REPLICATE:
            return len(self._inflight) < count_max and self.inflight_bytes < bytes_max
        return self.state is ProgressState.PROBE and not self.probing

    def sent(self, last_index: int, size: int) -> None:
        """Record, for flow control, that a Raft AppendEntries was sent to this follower.

        It has entries up to `last_index`, or is an empty probe.
        """
        if self.state is ProgressState.PROBE:
            self.probing, self.quiet = True, False
        elif last_index >= self.next_index:
            if not self._inflight:
                self.quiet = False
            self._inflight.append((last_index, size))
            self.inflight_bytes += size
            self.next_index = last_index + 1

    def accepted(self, index: int) -> bool:
        """Record that the peer's log matches up to `index`; return whether that is progress."""
        self.quiet = False
        advanced = index > self.match_index
        if advanced:
            self.match_index = index
        if self.state is not ProgressState.REPLICATE:
            if self.state is ProgressState.SNAPSHOT and self.match_index < self.snapshot_index:
                return advanced
            self._become(ProgressState.REPLICATE, self.match_index + 1)
            return advanced
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self.inflight_bytes -= inflight.popleft()[1]
        self.next_index = max(self.next_index, self.match_index + 1)
        return advanced

    def rejected(self, index: int) -> None:
        """Record that the peer's log matches at most up to `index`, and probe there next.

        A second rejection of the same pipeline names a place that is being probed already, or a
        later one; it is stale and changes nothing.
        """
        self.quiet = False
        if self.state is ProgressState.SNAPSHOT:
            return
        if self.state is ProgressState.PROBE and index + 1 >= self.next_index:
            return
        self.match_index = min(self.match_index, index)
        self._become(ProgressState.PROBE, index + 1)

    def beat_answered(self) -> bool:
        """Record a peer's heartbeat reply; return whether a lost append must be resent.

        True when an Append is awaited and no reply came between two replies to heartbeats.
        """
        if self.state is ProgressState.SNAPSHOT or not (self.probing or self._inflight):
            return False
        if not self.quiet:
            self.quiet = True
            return False
        self.quiet = self.probing = False
        return True

    def snapshot_started(self, base_index: int) -> None:
        """Pause log replication to the peer while it receives a snapshot.

        The snapshot covers at least `base_index`.
        """
        self._become(ProgressState.SNAPSHOT, self.next_index)
        self.snapshot_index = base_index

    def snapshot_ended(self, *, ok: bool) -> None:
        """Go back to probing a Raft follower's log after its snapshot transfer has ended.

        The leader waits for the peer's reply or two heartbeats, then probes just after the
        snapshot.
        """
        if self.state is not ProgressState.SNAPSHOT:
            return
        following = max(self.match_index, self.snapshot_index if ok else 0) + 1
        self._become(ProgressState.PROBE, following)
        self.probing = True

    def needs_after(self) -> int:
        """Return the highest Raft log index up to which this follower needs no more entries."""
        if self.state is ProgressState.SNAPSHOT:
            return max(self.match_index, self.snapshot_index)
        return self.match_index

    def _become(self, state: ProgressState, next_index: int) -> None:
        self.state = state
        self.next_index = next_index
        self.probing = False
        self._inflight.clear()
        self.inflight_bytes = 0
