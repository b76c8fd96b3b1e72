"""Which followers a Raft leader feeds in batches, because its commits do not wait for them.

The first entry after each tick goes to all peers, and the majority that commits it gets the next
entries at once. The other peers are *spares*. Their entries are withheld until a batch is full or
the host steps `FeedSpares`, so that they sync and answer once for many entries.

This only delays messages, as a network may, so safety does not depend on it. If a follower of the
majority stalls, a spare gets the entry with the next `FeedSpares` and takes that follower's place.
"""

from __future__ import annotations

from collections.abc import Mapping

from cfs.core.raft.message import EntryKind, LogEntry
from cfs.core.raft.progress import Progress
from cfs.core.raft.quorum import UNBOUNDED
from cfs.core.raft.replica import Replica


class Spares:
    """The spare followers of one term, and the entries that are withheld from them."""

    def __init__(self, replica: Replica, peers: Mapping[int, Progress]) -> None:
        self._replica = replica
        self._peers = peers
        self._needed: list[int] = []
        """The followers that form a majority with the leader; empty while there are no spares."""
        self._choose_at = UNBOUNDED
        """The lowest index whose commit decides which followers are needed."""
        self._bytes = 0
        self.withheld = 0
        """The number of entries at the end of the log that the spares have to wait for."""

    def must_wait(self, peer: int, next_index: int) -> bool:
        """Return whether a peer is a spare that has been sent all but the withheld entries."""
        sent_to = self._replica.log.last_index - self.withheld
        return next_index > sent_to and peer not in self._needed

    def added(self, entry: LogEntry) -> None:
        """Withhold a new entry, unless it fills the batch or is not a command."""
        if entry.kind is not EntryKind.COMMAND:
            self.suspend()
        elif self._needed:
            settings = self._replica.settings
            self.withheld += 1
            self._bytes += len(entry.data)
            if self.withheld >= settings.spare_entries or self._bytes >= settings.spare_bytes:
                self.withheld = self._bytes = 0

    def committed(self, index: int) -> None:
        """Choose a majority among the voters that have `index`, unless the present one has it."""
        peers, replica = self._peers, self._replica
        if index < self._choose_at:
            return
        if self._needed and all(peers[peer].match_index >= index for peer in self._needed):
            return
        voters = replica.config.voters
        count = len(voters) // 2
        if len(peers) > count:
            fastest = [v for v in voters if v != replica.node and peers[v].match_index >= index]
            self._needed = fastest[:count]

    def feed(self) -> None:
        """Release the withheld entries. A batch of one has saved nothing, so it is the last."""
        if self.withheld == 1:
            self.suspend()
        self.withheld = self._bytes = 0

    def suspend(self) -> None:
        """Withhold nothing until the next tick."""
        self._needed, self._choose_at = [], UNBOUNDED
        self.withheld = self._bytes = 0

    def tick(self) -> None:
        """Release the withheld entries, and let all followers compete for the next one."""
        self.suspend()
        self._choose_at = self._replica.log.last_index + 1
