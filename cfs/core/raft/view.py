"""Cheap, read-only access to a Raft machine's state as of its last step."""

from __future__ import annotations

from cfs.core.raft.election import Campaign
from cfs.core.raft.follower import Follower
from cfs.core.raft.leadership import Leadership
from cfs.core.raft.message import Config, SnapshotMeta
from cfs.core.raft.replica import Replica


class View:
    """The read-only properties of a Raft machine."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._follower = Follower(replica)
        self._leadership: Leadership | None = None
        self._campaign: Campaign | None = None

    def accepts_snapshot(self, meta: SnapshotMeta) -> bool:
        """Return whether a Raft snapshot is ahead of this replica and so may be installed."""
        replica = self._replica
        has_entry = replica.log.term_at(meta.index) == meta.term
        return self._leadership is None and meta.index > replica.commit and not has_entry

    @property
    def role(self) -> str:
        """The Raft replica's role: follower, candidate, leader or learner."""
        if self._leadership is not None:
            return "leader"
        if self._campaign is not None:
            return "candidate"
        return "follower" if self._replica.is_voter else "learner"

    @property
    def term(self) -> int:
        """The current Raft term."""
        return self._replica.term

    @property
    def leader(self) -> int | None:
        """The leader of the current Raft term, if known."""
        return self._replica.leader

    @property
    def commit(self) -> int:
        """Highest log index known to be committed."""
        return self._replica.commit

    @property
    def applied(self) -> int:
        """The highest Raft log index that was passed to the host to be applied."""
        return self._replica.applied

    @property
    def durable(self) -> int:
        """The highest Raft log index that is durable on this replica's disk."""
        return self._replica.durable

    @property
    def first_index(self) -> int:
        """The index of the first Raft log entry that has not been compacted away."""
        return self._replica.log.first_index

    @property
    def last_index(self) -> int:
        """The index of the last entry in the Raft log."""
        return self._replica.log.last_index

    def term_at(self, index: int) -> int | None:
        """Return the term of a Raft log entry, or None if the entry is not in memory."""
        return self._replica.log.term_at(index)

    @property
    def base(self) -> SnapshotMeta:
        """The compaction point of the Raft log; pass it as `snapshot` after a restart."""
        return self._replica.meta_at(self._replica.log.base_index)

    def meta_at(self, index: int) -> SnapshotMeta:
        """Return the Raft snapshot metadata for the state at log position `index`.

        The index must be that of an entry in memory or of the log's compacted base.
        """
        return self._replica.meta_at(index)

    @property
    def config(self) -> Config:
        """The current Raft membership configuration."""
        return self._replica.config

    @property
    def config_settled(self) -> bool:
        """Whether the current Raft membership is committed and not joint."""
        replica = self._replica
        return replica.membership.current_index <= replica.commit and not replica.config.outgoing

    @property
    def doubtful(self) -> bool:
        """Whether this Raft replica lost its log's tail and has not caught up since."""
        return self._replica.doubtful

    @property
    def waits_for(self) -> tuple[int, ...]:
        """The voters whose votes this candidate still lacks in an election that must be unanimous.

        Lost log tails make unanimity necessary.
        """
        return self._campaign.waits_for if self._campaign is not None else ()

    def match(self, peer: int) -> int:
        """Return the highest Raft log index known to be durable on a peer, or 0 if unknown."""
        if peer == self._replica.node:
            return self._replica.durable
        progress = self._leadership.peers.get(peer) if self._leadership is not None else None
        return progress.match_index if progress is not None else 0

    @property
    def has_peers(self) -> bool:
        """Whether this replica is a leader that replicates to others, including departing ones."""
        return self._leadership is not None and bool(self._leadership.peers)

    def has_heard(self, peer: int, *, within_ms: int) -> bool:
        """Return whether this replica is the leader and heard from `peer` within the interval."""
        progress = self._leadership.peers.get(peer) if self._leadership is not None else None
        return progress is not None and self._replica.now_ms - progress.heard_ms < within_ms

    @property
    def lease_holds(self) -> bool:
        """Whether the Raft leader lease allowed a local read at the last clock tick."""
        return self._leadership is not None and self._leadership.lease_holds()

    @property
    def withholds(self) -> bool:
        """Whether this replica leads, and has entries that wait for `FeedSpares`."""
        return self._leadership is not None and self._leadership.spares.withheld > 0

    @property
    def others_over_ms(self) -> int:
        """The monotonic time by which all earlier Raft leaders had stopped serving reads.

        At worst it is the time of the last Tick.
        """
        leadership = self._leadership
        return self._replica.now_ms if leadership is None else leadership.others_over_ms

    @property
    def log_bytes(self) -> int:
        """The size in bytes of the Raft log entries held in memory."""
        return self._replica.log.bytes_size

    @property
    def saves_pending(self) -> int:
        """The number of Raft log writes that were requested and are not yet durable."""
        return self._replica.saves_pending
