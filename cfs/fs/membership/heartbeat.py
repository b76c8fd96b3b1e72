"""Sends this node's liveness and statistics to the cluster leader once or twice a second.

An idle node sends one heartbeat a second, and another as soon as anything happens.

A node whose software is too old for the cluster's feature level exits, because its peers no longer
accept its connections. So does a process that the leader finds to be a copy of a running node.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.methods import ROOT_HEARTBEAT
from cfs.core.api.root import GroupLoad, Heartbeat, HeartbeatReply, RequestTotals
from cfs.core.api.store import StoreStat
from cfs.core.api.workers import WorkerStatus, for_heartbeat
from cfs.core.errors import CfsError
from cfs.fs.membership.incarnation import ThisIncarnation
from cfs.fs.membership.leader import RootLeader
from cfs.fs.membership.view import ClusterView
from cfs.net import native
from cfs.net.activity import current_activity, note_activity
from cfs.net.log import LOG
from cfs.net.peer import Peer
from cfs.net.ports import WallClock
from cfs.net.system import SystemClock

PERIOD_S = 0.5
IDLE_PERIOD_S = 1.0
MANY_NODES = 100
"""The cluster size above which nodes send half as many heartbeats, to spare the leader."""
TIMEOUT_S = 2.0
ATTEMPT_S = 0.7
"""The timeout of one heartbeat; short, so that a stalled leader cannot get a node marked down."""
REJECTED_EVENT = "shut_out"
SILENCE_S = 5.0
"""How long the cluster leader may be unreachable before an error is logged."""
CLIENT_NAMES_MAX = 64
"""Clients named for each data path. Every mount polls the status, which repeats heartbeats."""


class ReplicaHost(Protocol):
    """The interface through which node heartbeats read Raft replica and disk space status."""

    @property
    def groups(self) -> Mapping[int, Any]:
        """This node's replicas, by Raft group number."""
        ...

    @property
    def disk_space(self) -> Any:
        """The free-space monitor of this node's metadata disk."""
        ...


class HeartbeatSender:
    """Sends this node's heartbeats to the cluster leader until cancelled."""

    def __init__(
        self,
        *,
        node_id: int,
        view: ClusterView,
        leader: RootLeader,
        started_ms: int,
        version: str,
        host: ReplicaHost | None = None,
        store_stat: Callable[[], StoreStat] | None = None,
        meta_bytes: Callable[[], tuple[int, int]] | None = None,
        counters: Callable[[], Mapping[str, int]] | None = None,
        memory: Callable[[], int] | None = None,
        clock: WallClock | None = None,
        older_mounts: Callable[[], Sequence[str]] = tuple,
        requests: Callable[[], dict[str, RequestTotals]] = dict,
        peers: Callable[[], Iterable[Peer]] = tuple,
        connections: Callable[[], dict[str, int] | None] = lambda: None,
        workers: Callable[[], Iterable[WorkerStatus]] = tuple,
        unapplied: Callable[[], tuple[str, ...]] = tuple,
        incarnation: ThisIncarnation | None = None,
        slow_log_ms: Callable[[], int] = int,
    ) -> None:
        self._slow_log_ms = slow_log_ms
        self._incarnation = incarnation
        self._unapplied = unapplied
        self._node_id = node_id
        self._view = view
        self._leader = leader
        self._started_ms = started_ms
        self._version = version
        self._host = host
        self._store_stat = store_stat
        self._meta_bytes = meta_bytes
        self._counters = counters
        self._last_reply_at = 0.0
        self.was_answered = False
        """Whether a root leader has answered any heartbeat of this process."""
        self._has_failed = False
        self._logged_event = ""
        self.last: Heartbeat | None = None
        """The most recent heartbeat that this node built for the cluster leader."""
        self._memory = memory or rss_anon_bytes
        self._clock = clock or SystemClock()
        self._older_mounts = older_mounts
        self._requests = requests
        self._peers = peers
        self._workers = workers
        self._connections = connections

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send heartbeats periodically. A failed heartbeat is dropped, never queued.

        Raises Newer if the cluster's feature level is too high for this software, and Excluded.
        """
        task_status.started()
        activity = current_activity()
        due = self._last_reply_at = trio.current_time()
        while True:
            reply: HeartbeatReply | None = None
            try:
                request = self.last = self.make()
                sent_at = trio.current_time()
                reply = await self._leader.call(
                    ROOT_HEARTBEAT, request, timeout_s=TIMEOUT_S, attempt_s=ATTEMPT_S
                )
                self._view.on_epoch(reply.epoch)
                self._view.note_reached(self._view.root_leader)
                self._learn_time(request, reply, trio.current_time() - sent_at)
                if (avoided := frozenset(reply.avoid_leaders)) != self._view.avoid_leaders:
                    self._view.avoid_leaders = avoided
                    note_activity()
                self._view.lock_grace_s = reply.lock_grace_s
                self._view.silent_session_s = reply.silent_session_s
                self._on_reply()
            except (CfsError, OSError) as error:
                self._on_failure(error)
            self._has_failed = reply is None
            rests = reply is not None and activity.is_idle
            period = IDLE_PERIOD_S if rests else period_s(len(self._view.map.nodes))
            due = max(due - due % period + period, trio.current_time())  # with the pollers
            if self._incarnation is not None:
                self._incarnation.answered(reply)
            with activity.resting(due) if rests else trio.move_on_at(due):
                await (self._incarnation.first_write if self._incarnation else trio.sleep_forever)()
            due = min(due, trio.current_time())

    @property
    def is_rejected(self) -> bool:
        """Whether the cluster rejects this node."""
        return self._logged_event == REJECTED_EVENT

    def _learn_time(self, request: Heartbeat, reply: HeartbeatReply, delay_s: float) -> None:
        if reply.time is not None:
            self._view.time.adopt(reply.time, delay_s)
        else:
            self._view.time.observe(request.now_ms - reply.ahead_ms + 1000 * delay_s)

    def _on_reply(self) -> None:
        """Note that a node heartbeat was answered, and log the end of any reported outage."""
        self._last_reply_at, self.was_answered = trio.current_time(), True
        if self._logged_event:
            LOG.info("root_reached_again")
            self._logged_event = ""

    def _on_failure(self, error: Exception) -> None:
        """Log a failure of this node's heartbeats, only once per outage or rejection.

        A rejection is logged immediately, an outage after `SILENCE_S`.
        """
        if isinstance(error, CfsError) and error.is_outdated:
            raise levels.Newer(
                (
                    "the cluster's feature level is too high for this software, which "
                    f"supports levels up to {levels.newest()}: install the release that the "
                    "other nodes run (cfs status)"
                ),
                reason="level",
            ) from error
        if isinstance(error, CfsError) and error.is_turned_away:
            event, advice = (
                REJECTED_EVENT,
                (
                    "check the clocks and that a majority of metadata nodes is "
                    "running; if this node was revoked, enrol an empty directory: cfs "
                    "node token, cfs node join"
                ),
            )
        elif trio.current_time() - self._last_reply_at < SILENCE_S:
            return
        else:
            event, advice = (
                "root_out_of_reach",
                "check that a majority of metadata nodes is running",
            )
        if self._logged_event != event:
            LOG.error(event, error=str(error), advice=advice)
            self._logged_event = event

    def make(self) -> Heartbeat:
        """Build a heartbeat from the node's current state."""
        log_bytes, state_bytes = self._meta_bytes() if self._meta_bytes is not None else (0, 0)
        groups = self._host.groups if self._host is not None else {}
        return Heartbeat(
            node_id=self._node_id,
            epoch=self._view.epoch,
            started_ms=self._started_ms,
            rss_anon=self._memory(),
            version=self._version,
            store=self._store_stat() if self._store_stat is not None else None,
            groups=tuple(load_of(number, group) for number, group in sorted(groups.items())),
            meta_log_bytes=log_bytes,
            meta_state_bytes=state_bytes,
            counters=dict(self._counters()) if self._counters is not None else {},
            full=self._host.disk_space.full_reason if self._host is not None else "",
            unreached=self._view.unreached,
            now_ms=self._clock.time_ns() // 1_000_000,
            newest=levels.newest(),
            level=min([self._view.kept_level, *(group.level for group in groups.values())]),
            older_mounts=tuple(self._older_mounts()),
            requests=self._requests(),
            native=native.available(),
            native_clients=_client_names(peer for peer in self._peers() if peer.native),
            python_clients=_client_names(peer for peer in self._peers() if not peer.native),
            connections=self._connections(),
            workers=for_heartbeat(self._workers()),
            address=self._view.own_move,
            unapplied=self._unapplied(),
            incarnation=self._incarnation.report() if self._incarnation is not None else None,
            slow_log_ms=self._slow_log_ms(),
            follows_failure=self._has_failed,
        )


def _client_names(peers: Iterable[Peer]) -> tuple[str, ...]:
    names = {peer.name for peer in peers if peer.role in (Role.CLIENT, Role.READER, Role.GATEWAY)}
    return tuple(sorted(names)[:CLIENT_NAMES_MAX])


def period_s(nodes: int) -> float:
    """Return the interval between heartbeats in a cluster with this number of nodes."""
    return 2 * PERIOD_S if nodes > MANY_NODES else PERIOD_S


_VOTING = ("follower", "candidate")


def load_of(number: int, group: Any) -> GroupLoad:
    """Describe a Raft replica for a heartbeat.

    A voter that may have lost its log tail has the role `doubtful`.
    """
    settled = group.role == "leader" and group.machine.config_settled
    return GroupLoad(
        group=number,
        role="doubtful" if group.doubtful and group.role in _VOTING else group.role,
        term=group.term,
        leader=group.leader,
        applied=group.applied,
        committed=group.commit,
        last=group.last_index,
        voters=group.config.voters if settled else (),
    )


def rss_anon_bytes() -> int:
    """Return this process's anonymous memory in bytes, which /proc calls RssAnon."""
    with open("/proc/self/statm", "rb", buffering=0) as file:  # noqa: PTH123 - a third of the cost
        _, resident, shared, *_ = file.read(256).split()
    return (int(resident) - int(shared)) * mmap.PAGESIZE
