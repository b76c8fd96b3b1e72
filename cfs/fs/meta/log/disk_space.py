"""Tracks whether the disks of this metadata node and of its peers are full.

The log and the state each have a preallocated reserve (`cfs.fs.disk.reserve`). A node counts as
full as soon as little but these is left, while it can still write. It then tells its peers and
hands its groups to nodes that have space. A shard without a majority of such nodes refuses new
files and data (`is_full`), which keeps the reserves for deletions and for operations that clients
have already acknowledged to programs.

A node whose reserve is spent as well is *blocked*: its writes wait for space.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import trio

from cfs.core.errors import NoSpace
from cfs.core.raft.message import Transfer
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.replicas.group import Group
from cfs.fs.meta.state.state import State
from cfs.net.activity import note_activity
from cfs.net.log import LOG
from cfs.net.ports import Threads

SILENT_MS = 3000
"""How long a Raft voter may be silent before its free disk space no longer counts."""


class DiskSpace:
    """Tracks whether a metadata node's disk is full.

    `is_low` tells whether the log or state of `node` is down to its reserve.
    """

    def __init__(
        self, node: int, writer: LogWriter, is_low: Callable[[], bool] = lambda: False
    ) -> None:
        self._node = node
        self._writer = writer
        self._is_low = is_low
        self._low = False
        self._logged_full = False
        self._state = ""
        """The error of the last flush of metadata to LMDB, or "" if it succeeded."""
        self.full_peers: set[int] = set()
        """Nodes that last reported a full disk. Earlier releases never report it."""

    @property
    def blocked(self) -> str:
        """A description of the write that is waiting for disk space; empty if there is none."""
        return self._writer.full or self._state

    @property
    def full_reason(self) -> str:
        """Why this node's metadata disk counts as full; empty if it does not."""
        return self.blocked or ("only the reserve for deletions is left" if self._low else "")

    def record_peer(self, peer: int, *, full: bool) -> None:
        """Record whether a peer reports a full disk."""
        if full:
            self.full_peers.add(peer)
        else:
            self.full_peers.discard(peer)

    def is_full(self, group: Group) -> bool:
        """Return whether a Raft group led here can commit only by using reserved disk space."""
        voters = group.config.voters
        if not self.full_reason and self.full_peers.isdisjoint(voters):
            return False
        with_space = len(self._peers_with_space(group)) + (not self.full_reason)
        return 2 * with_space <= len(voters)

    async def flush(self, state: State, threads: Threads) -> None:
        """Make the applied state durable. Raises NoSpace, which changes nothing; retry."""
        if not state.begin_flush():
            return
        try:
            await threads.run(state.commit_flush)
        except trio.Cancelled:  # before it began; the node stops, and flushes once more
            state.undo_flush()
            raise
        except NoSpace as error:
            state.undo_flush()
            self._state = str(error)
            raise
        self._state = ""
        state.end_flush()

    async def poll(self, groups: Iterable[Group], threads: Threads) -> None:
        """Check this node's free disk space, and transfer Raft leaderships away while it is full.

        A change is logged.
        """
        self._low = await threads.run(self._is_low)
        reason = self.full_reason
        if bool(reason) != self._logged_full:
            self._logged_full = bool(reason)
            note_activity()
            if reason:
                LOG.error("disk_full", error=reason, advice="free space on this node's disk")
            else:
                LOG.info("disk_has_room")
        if not reason:
            return
        for group in groups:
            if group.is_leader and (candidates := self._successors(group)):
                successor = max(candidates, key=lambda v: (group.machine.match(v), v))
                group.enqueue(Transfer(peer=successor))

    def _successors(self, group: Group) -> list[int]:
        """List the voters that could take over Raft leadership from this node, whose disk is full.

        A transfer that fails holds up all writes.
        """
        with_space = self._peers_with_space(group)
        if self.blocked:
            return with_space or [v for v in group.config.voters if v != self._node]
        return [v for v in with_space if group.machine.match(v) >= group.machine.base.index]

    def _peers_with_space(self, group: Group) -> list[int]:
        return [
            voter
            for voter in group.config.voters
            if voter not in self.full_peers and group.machine.has_heard(voter, within_ms=SILENT_MS)
        ]
