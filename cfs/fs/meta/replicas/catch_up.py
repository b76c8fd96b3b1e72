"""Retains a leader's log for replicas that receive a snapshot, and sends it to them afterwards.

A snapshot takes time in proportion to the shard's size, and the log in memory is short. So from the
start of a snapshot the leader *retains* the log for that peer: entries that compaction evicts
before the peer has them go to a `Backlog` on disk. After the snapshot they travel as ordinary
Appends, which replicas of every release accept, until the peer is within the log in memory.

Invariant: the backlog holds every entry between the lowest retained index and the log's base.

Retention lasts for the leader's term, so a peer that falls behind again needs no second snapshot.
It ends earlier when the peer is silent or the disk is full; the machine then asks for another
snapshot.

A peer normally applies entries faster than clients produce them. If it does not, the leader slows
clients down (`admit`), but only until the peer has caught up once after its snapshot: a replica
that is always slow must not set the pace of the shard.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import trio

from cfs.core.errors import Corrupt, NoSpace, Unavailable
from cfs.core.raft import message as raft
from cfs.core.raft.settings import RaftSettings
from cfs.fs.meta.log.backlog import Backlog
from cfs.fs.meta.log.disk_space import DiskSpace
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.replicas.group import Group
from cfs.net.log import LOG
from cfs.net.ports import Threads

TIMEOUT_S = 30.0
"""How long a leader retains its log for a peer that is silent or accepts no entries."""
WRITE_SHARE = 0.75
"""Bytes that clients may write per byte of backlog that a catching-up peer accepts."""
WRITE_BYTES_PER_S_MIN = 64 << 10
"""The lowest rate to which client writes are throttled while a Raft replica catches up."""
DELAY_S_MAX = 2.0
"""The longest that a client request is delayed to let a lagging Raft replica catch up."""
STALL_S = 10.0
"""How long a lagging Raft replica may make no progress before client throttling for it ends."""
_POLL_S = 0.01


class Node(Protocol):
    """The metadata node facilities needed to bring lagging Raft replicas up to date.

    `Host` provides them.
    """

    log: Wal
    disk_space: DiskSpace
    settings: RaftSettings
    threads: Threads

    def step_now(self, group: Group, events: list[raft.Event]) -> None:
        """Deliver events to a Raft group's state machine immediately."""
        ...


class _Retention:
    """The log entries that one Raft group's leader retains for lagging peers in one term."""

    def __init__(self, term: int) -> None:
        self.term = term
        self.after: dict[int, int] = {}
        """For each lagging peer, the Raft log index after which entries must be retained."""


class _Feed:
    """The progress of one lagging peer through the Raft log entries retained for it."""

    def __init__(self, backlog: Backlog, position: int, *, resend_s: float) -> None:
        self.sent = position
        self._backlog = backlog
        self._confirmed = position
        self._first_resend_s = self._resend_s = resend_s
        self._began_at = self._progress_at = trio.current_time()
        self._began_offset = backlog.offset_after(position)
        self._began_end = backlog.end

    @property
    def stalled_s(self) -> float:
        """The time since the peer last accepted Raft log entries."""
        return trio.current_time() - self._progress_at

    @property
    def in_flight_bytes(self) -> int:
        """The bytes of Raft log entries sent to a lagging peer and not yet acknowledged."""
        return self._backlog.offset_after(self.sent) - self._backlog.offset_after(self._confirmed)

    @property
    def is_outpaced(self) -> bool:
        """Whether clients have been writing too fast for this lagging peer to catch up.

        That is, they have written more than their share since the feed began.
        """
        accepted = self._backlog.offset_after(self._confirmed) - self._began_offset
        elapsed_s = trio.current_time() - self._began_at
        allowed = WRITE_SHARE * accepted + WRITE_BYTES_PER_S_MIN * elapsed_s
        return self._backlog.end - self._began_end > allowed and self.stalled_s < STALL_S

    def note(self, position: int) -> None:
        """Record how much of the log a lagging peer has acknowledged; after a stall, resend."""
        if position > self._confirmed:
            self._confirmed, self.sent = position, max(self.sent, position)
            self._progress_at, self._resend_s = trio.current_time(), self._first_resend_s
        elif self.stalled_s >= self._resend_s:
            self.sent = position
            self._resend_s = 2 * self.stalled_s


class CatchUp:
    """Retains log entries for the lagging replicas of all Raft groups that this node leads."""

    def __init__(self, host: Node) -> None:
        self._host = host
        self._retentions: dict[Group, _Retention] = {}
        self._backlogs: dict[Group, Backlog] = {}
        self._feeds: dict[tuple[Group, int], _Feed] = {}
        """The catch-up transfers for which clients may be throttled, by Raft group and peer."""
        self._lock = trio.Lock()
        """The lock that guards the files of Raft log entries retained for lagging peers.

        It is held while a backlog is used, and from evicting entries until they are in it.
        """

    @property
    def backlog_bytes(self) -> int:
        """The disk space taken by Raft log entries that are retained for lagging peers."""
        return sum(backlog.size for backlog in self._backlogs.values())

    def retain(self, group: Group, peer: int, index: int) -> None:
        """Retain the Raft log entries after `index` for a lagging peer.

        They must still be in memory.
        """
        assert index >= group.machine.base.index
        retention = self._retentions.get(group)
        if retention is None or retention.term != group.term:
            retention = self._retentions[group] = _Retention(group.term)
        retention.after[peer] = index

    def release(self, group: Group, peer: int) -> None:
        """Stop retaining Raft log entries for `peer`."""
        self._retained(group).pop(peer, None)

    def covers(self, group: Group, peer: int) -> bool:
        """Return whether the retained log entries suffice for `peer` to catch up.

        They must continue the log that the peer has confirmed.
        """
        after = self._retained(group).get(peer)
        return after is not None and 0 < after <= group.machine.match(peer)

    async def compact(self, group: Group) -> None:
        """Evict flushed Raft entries from memory, saving to disk those a lagging peer needs."""
        async with self._lock:
            if group.paused or group.removed:
                return
            machine, base = group.machine, group.machine.base
            entries = machine.entries_after(base.index)
            self._host.step_now(group, [raft.Compact(index=group.state.flushed.index)])
            evicted = entries[: machine.base.index - base.index]
            needed = min(self._retained(group).values(), default=machine.last_index)
            try:
                if needed >= base.index:
                    await self._close(group)
                if evicted and needed < evicted[-1].index:
                    await self._append(group, base.term, evicted)
            except (OSError, NoSpace) as error:
                await self._abandon(group, error)

    @property
    def is_retaining(self) -> bool:
        """Whether any log entries are kept for a lagging peer."""
        return bool(self._retentions or self._backlogs)

    async def trim(self) -> None:
        """Free the Raft log entries that no peer needs any more."""
        for group in list(self._retentions):
            if not self._retained(group):
                del self._retentions[group]
        if not self._backlogs:
            return
        async with self._lock:
            for group, backlog in list(self._backlogs.items()):
                base = group.machine.base.index
                needed = min(self._retained(group).values(), default=base)
                try:
                    if needed >= base:
                        await self._close(group)
                    else:
                        await self._check_space()
                        await self._host.threads.run(backlog.discard, needed)
                except (OSError, NoSpace) as error:
                    await self._abandon(group, error)

    async def send(self, group: Group, peer: int, *, throttle: bool) -> None:
        """Send a lagging peer the entries retained on disk, until it reaches the in-memory log.

        Raises Unavailable.

        With `throttle`, clients are slowed down while the peer does not gain on them.
        """
        if self._position(group, peer) >= group.machine.base.index:
            return
        async with self._lock:  # the latest evicted entries are in the backlog
            position, backlog = self._position(group, peer), self._backlogs.get(group)
        if backlog is None or position >= group.machine.base.index:
            return
        settings = self._host.settings
        feed = _Feed(backlog, position, resend_s=settings.election_ms_max / 1000)
        if throttle:
            self._feeds[group, peer] = feed
        try:
            while (position := self._position(group, peer)) < group.machine.base.index:
                feed.note(position)
                if feed.stalled_s >= TIMEOUT_S:
                    raise Unavailable(f"group {group.group}: node {peer} accepts no entries")
                window = settings.log_bytes_max - feed.in_flight_bytes
                if feed.sent < group.machine.base.index and window >= settings.log_bytes_max // 2:
                    feed.sent = await self._send_batches(group, peer, feed.sent, window)
                else:
                    await trio.sleep(_POLL_S)
        finally:
            self._feeds.pop((group, peer), None)

    async def admit(self, group: Group) -> None:
        """Throttle a client's request while a catching-up replica is falling further behind.

        The delay is at most `DELAY_S_MAX`.
        """
        if self._feeds:
            with trio.move_on_after(DELAY_S_MAX):
                while self._is_throttled(group):  # noqa: ASYNC110 - it depends on the time
                    await trio.sleep(_POLL_S)

    def _is_throttled(self, group: Group) -> bool:
        return any(feed.is_outpaced for (fed, _), feed in self._feeds.items() if fed is group)

    def close(self) -> None:
        """Free all log entries retained for lagging peers, once the node has stopped."""
        while self._backlogs:
            self._backlogs.popitem()[1].close()

    def _retained(self, group: Group) -> dict[int, int]:
        """Return, for each lagging peer, the index after which Raft entries are retained."""
        retention, machine = self._retentions.get(group), group.machine
        if retention is None or group.removed or retention.term != group.term:
            return {}
        retention.after = {
            peer: max(index, machine.match(peer))
            for peer, index in retention.after.items()
            if machine.has_heard(peer, within_ms=int(TIMEOUT_S * 1000))
        }
        return retention.after

    def _position(self, group: Group, peer: int) -> int:
        position = self._retained(group).get(peer)
        if position is None:
            raise Unavailable(f"group {group.group}: the log is no longer retained for node {peer}")
        return position

    async def _send_batches(self, group: Group, peer: int, after: int, size: int) -> int:
        """Send a lagging peer the next retained Raft entries; return the last index sent.

        It sends about `size` bytes of the entries that follow `after`.
        """
        async with self._lock:
            if (position := self._position(group, peer)) > after:
                return position
            try:
                batches = await self._host.threads.run(self._backlogs[group].read, after, size)
            except (OSError, Corrupt) as error:
                await self._abandon(group, error)
                raise Unavailable(f"group {group.group}: its backlog cannot be read") from error
        for term, entries in batches:
            group.enqueue(raft.Backfill(peer=peer, previous_term=term, entries=entries))
        return batches[-1][1][-1].index

    async def _append(self, group: Group, term: int, entries: Sequence[raft.LogEntry]) -> None:
        host = self._host
        await self._check_space()
        if group not in self._backlogs:
            self._backlogs[group] = await host.threads.run(Backlog, host.log.directory)
        await host.threads.run(self._backlogs[group].append, term, entries)

    async def _check_space(self) -> None:
        """Raise NoSpace once retained log entries take half of the otherwise free disk space."""
        _, free = await self._host.threads.run(self._host.log.directory.usage)
        if self._host.disk_space.full_reason or self.backlog_bytes > free:
            raise NoSpace("the disk of the write-ahead log has too little free space")

    async def _abandon(self, group: Group, error: Exception) -> None:
        LOG.warning(
            "backlog_dropped",
            group=group.group,
            error=str(error),
            advice="lagging replicas need another snapshot: check this node's disk",
        )
        self._retentions.pop(group, None)
        await self._close(group)

    async def _close(self, group: Group) -> None:
        if (backlog := self._backlogs.get(group)) is not None:
            await self._host.threads.run(backlog.close)  # freeing a large file takes time
            del self._backlogs[group]
