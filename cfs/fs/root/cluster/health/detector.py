"""The failure detector: decides from heartbeats which nodes are down, back or out.

Time is the root leader's monotonic clock, counted from the start of its term, so a new leader waits
a full timeout before it marks any node down. Time during which the leader itself was stalled
(stopped or starved) does not count against any node.

A node that is DOWN becomes OUT after the grace period, unless

* it is in maintenance,
* that would leave fewer failure domains (storage) or nodes (metadata) than the cluster needs, or
* more than `share_max` of its role is missing, which suggests a network fault.

A shard process does not count as a node here, and becomes OUT only after its node.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cfs.core.api.cluster import NodeState, Role
from cfs.core.api.root import Heartbeat
from cfs.core.api.store import DiskStat, StoreStat
from cfs.core.place.replicas import REPLICAS
from cfs.core.root.commands import StateChange
from cfs.core.root.records import NodeRecord
from cfs.fs.root.cluster.health.lag import Progress
from cfs.net.activity import note_activity

QUEUE_BYTES_BUSY = 4 << 20
"""Queued bytes (about one data segment) above which a node's disks are slowing clients down."""


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """The timeouts and thresholds of the failure detector."""

    silence_s: float = 3.0
    """Time without a heartbeat after which a node is down: three to six missed heartbeats."""
    grace_s: float = 600.0
    share_max: float = 0.34
    stall_s: float = 1.0
    """The gap between failure detector runs above which this process counts as having stalled."""


class Beat(msgspec.Struct):
    """The last heartbeat of a node and when it came (monotonic seconds)."""

    at: float
    heartbeat: Heartbeat


def lacks_fragments(record: NodeRecord, stats: StoreStat) -> bool:
    """Return whether a node may have lost fragments since its last complete repair."""
    is_noted = stats.lost_ms not in (0, record.mended_ms)
    return record.is_suspected or is_noted or bool(record.sole_disks)


def disks_lacking(record: NodeRecord, stats: StoreStat) -> int:
    """Count a node's data disks that are missing or have failed."""
    usable = stats.usable_disks
    return sum(disk not in usable for disk in record.disks)


def lists_no_lost_disk(stats: StoreStat) -> bool:
    """Return whether all disks in a node's own list work, as after a restore without a lost one."""
    working = {disk.name for disk in stats.disks if disk.usable and not disk.hung}
    named = {*(disk.name for disk in stats.disks), *(c.disk for _, c in stats.coded_warnings)}
    return bool(working) and named == working


def vacancies(count: int) -> tuple[bytes, ...]:
    """Return ids that stand for the devices that a node lacks after a partial rebuild.

    They are in `NodeRecord.disks`, and no disk has them. The lost disks' own ids would not do: if
    one returned, its fragments might be those that were rebuilt, and not those that are missing.
    """
    return tuple(b"vacancy %d" % number for number in range(count))


def used_of(disk: DiskStat) -> float:
    """Return the used fraction of a disk's usable capacity."""
    capacity = disk.size - disk.reserve
    return 1.0 - disk.free / capacity if capacity > 0 else 1.0


def _has_news(old: Heartbeat, new: Heartbeat) -> bool:
    """Return whether a heartbeat differs from the last one in more than its statistics."""
    if _facts(old) != _facts(new):
        return True
    return old.store != new.store and _store_facts(old.store) != _store_facts(new.store)


def _facts(beat: Heartbeat) -> Heartbeat:
    return msgspec.structs.replace(
        beat, now_ms=0, rss_anon=0, counters=None, requests=None, workers=(), store=None
    )


def _store_facts(store: StoreStat | None) -> object:
    """Leave out the scrub's progress, and the small changes of space that other programs make."""
    if store is None:
        return None
    disks = [
        (msgspec.structs.replace(d, size=0, free=0), int(100 * used_of(d))) for d in store.disks
    ]
    sizes = [disk.size >> 30 for disk in store.disks]
    rest = msgspec.structs.replace(store, capacity=0, free=0, scrub_bytes=0, scrub=None, disks=())
    return rest, disks, sizes


class Detector:
    """The failure detector: tracks node heartbeats and derives node state changes from them."""

    def __init__(self, limits: Limits | None = None) -> None:
        self._limits = limits or Limits()
        self._since = 0.0
        self._polled_at = 0.0
        self._missing: dict[int, float] = {}
        self.beats: dict[int, Beat] = {}
        self.active_disks: dict[int, set[bytes]] = {}
        """The disks of each node that took new data in any heartbeat. The reader empties it."""
        self.progress = Progress()
        self.in_maintenance: frozenset[int] = frozenset()
        """The nodes whose absence is planned: neither rebuilt, nor a sign of a network fault."""

    def configure(self, *, grace_s: float, share_max: float) -> None:
        """Set after how long, and up to what share, down nodes are taken out of data placement."""
        self._limits = msgspec.structs.replace(self._limits, grace_s=grace_s, share_max=share_max)

    def clients_queue(self) -> bool:
        """Return whether clients waited for any node's disks in the last half second."""
        return any(map(self.clients_queue_at, self.beats))

    def newest_epoch(self) -> int:
        """Return the newest epoch of the cluster map in the nodes' last heartbeats."""
        return max((beat.heartbeat.epoch for beat in self.beats.values()), default=0)

    def clients_queue_at(self, node_id: int) -> bool:
        """Return whether clients wait for a node's disks; a dead node's last report is ignored."""
        beat = self.beats.get(node_id)
        return (
            beat is not None
            and beat.heartbeat.store is not None
            and beat.heartbeat.store.queued_bytes > QUEUE_BYTES_BUSY
            and self._polled_at - beat.at < self._limits.silence_s
        )

    def stores(self) -> dict[int, StoreStat | None]:
        """Return the storage statistics in the last heartbeats. A thread may call this."""
        return {node_id: beat.heartbeat.store for node_id, beat in dict(self.beats).items()}

    def disks_answer(self, node_id: int) -> bool:
        """Return False if a node has reported that all its disks hang."""
        beat = self.beats.get(node_id)
        disks = beat.heartbeat.store.disks if beat and beat.heartbeat.store else ()
        return not disks or not all(disk.hung for disk in disks)

    def fullest(self) -> float:
        """Return the used fraction of the fullest working disk of the running nodes."""
        stores = [b.heartbeat.store for n, b in self.beats.items() if not self.is_silent(n)]
        return max((used_of(d) for s in stores if s for d in s.disks if d.usable), default=0.0)

    def free_bytes(self, node_ids: Iterable[int]) -> int | None:
        """Return the total free bytes of these storage nodes; None until all have reported."""
        beats = [self.beats.get(node_id) for node_id in node_ids]
        stores = [beat.heartbeat.store for beat in beats if beat is not None]
        free = [store.free for store in stores if store is not None]
        return sum(free) if free and len(free) == len(beats) else None

    def sealed_bytes(self, node_ids: Iterable[int]) -> int:
        """Return the total bytes of data that these storage nodes hold."""
        beats = [self.beats[node_id] for node_id in node_ids if node_id in self.beats]
        stores = [beat.heartbeat.store for beat in beats]
        return sum(store.sealed_bytes for store in stores if store is not None)

    def begin(self, now: float) -> None:
        """Reset the node failure detector when this node becomes the root Raft leader."""
        self._since = self._polled_at = now
        self._missing.clear()
        self.beats.clear()
        self.active_disks.clear()
        self.progress.clear()

    def beat(self, now: float, heartbeat: Heartbeat) -> None:
        """Record a heartbeat, and wake the resting workers if it has news."""
        last = self.beats.get(heartbeat.node_id)
        if last is None or _has_news(last.heartbeat, heartbeat):
            note_activity()
        if heartbeat.store is not None:
            self.active_disks.setdefault(heartbeat.node_id, set()).update(
                d.disk_id for d in heartbeat.store.disks if d.usable and not (d.hung or d.draining)
            )
        self.beats[heartbeat.node_id] = Beat(at=now, heartbeat=heartbeat)
        self.progress.note(now, heartbeat.groups)

    def silent_s(self, now: float, node_id: int) -> float:
        """Return the seconds since a node's last heartbeat or, if later, the term's start."""
        beat = self.beats.get(node_id)
        return now - max(self._since, beat.at if beat is not None else 0.0)

    def is_silent(self, node_id: int) -> bool:
        """Return whether, as of the last poll, a node has been silent long enough to be down."""
        return self.silent_s(self._polled_at, node_id) >= self._limits.silence_s

    def poll(
        self, now: float, nodes: list[NodeRecord], domains_needed: int
    ) -> tuple[StateChange, ...]:
        """Return the node state changes due at `now`. Call this about twice a second."""
        stalled_s = now - self._polled_at - self._limits.stall_s
        if stalled_s > 0:
            self._discount_stall(stalled_s)
        self._polled_at = now
        changes = [c for r in nodes if (c := self._change_of(now, r)) is not None]
        return (*changes, *self._outs(now, nodes, domains_needed))

    def _discount_stall(self, seconds: float) -> None:
        self._since += seconds
        for beat in self.beats.values():
            beat.at += seconds
        for node_id in self._missing:
            self._missing[node_id] += seconds

    def _change_of(self, now: float, record: NodeRecord) -> StateChange | None:
        node = record.node
        heard = node.node_id in self.beats
        silent = self.silent_s(now, node.node_id) >= self._limits.silence_s
        match node.state:
            case NodeState.JOINING if heard and not silent:
                return StateChange(node.node_id, node.state, NodeState.IN)
            case NodeState.IN | NodeState.DRAINING if silent:
                return StateChange(node.node_id, node.state, NodeState.DOWN, False)
            case NodeState.DOWN | NodeState.OUT if heard and not silent:
                settled = record.resting
                back = NodeState.IN if settled == NodeState.JOINING else settled
                if back not in (node.state, NodeState.DOWN):
                    return StateChange(node.node_id, node.state, back)
            case _:
                pass
        return None

    def _outs(self, now: float, nodes: list[NodeRecord], domains_needed: int) -> list[StateChange]:
        outs: list[StateChange] = []
        down = {r.node.node_id for r in nodes if r.node.state == NodeState.DOWN}
        self._missing = {n: self._missing.get(n, now) for n in sorted(down)}
        unplanned = down - self.in_maintenance
        for role in (Role.META, Role.STORAGE):
            members = [r.node for r in nodes if r.node.role == role and not r.node.parent]
            members = [n for n in members if n.state not in (NodeState.OUT, NodeState.JOINING)]
            missing = [n for n in members if n.node_id in unplanned]
            alive = [n for n in members if n.state != NodeState.DOWN]
            if len(missing) > max(1, int(self._limits.share_max * len(members))):
                continue
            if role == Role.STORAGE and len({n.domain for n in alive}) < domains_needed:
                continue
            if role == Role.META and len(alive) < REPLICAS:
                continue
            outs += [
                StateChange(n.node_id, NodeState.DOWN, NodeState.OUT, False)
                for n in missing
                if now - self._missing[n.node_id] >= self._limits.grace_s
                and self.silent_s(now, n.node_id) >= self._limits.grace_s
            ]
        out = {r.node.node_id for r in nodes if r.node.state == NodeState.OUT}
        return outs + [
            StateChange(r.node.node_id, r.node.state, NodeState.OUT, False)
            for r in nodes
            if r.node.parent in out
            and r.node.state in (NodeState.DOWN, NodeState.JOINING)
            and self.silent_s(now, r.node.node_id) >= self._limits.silence_s
        ]
