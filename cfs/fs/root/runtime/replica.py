"""Access to this node's replica of the root Raft group: proposals, reads and the cluster map.

With more than five metadata nodes, a node may hold no replica. Then every use raises NotLeader, and
the view fetches maps from other nodes.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import ClusterMap
from cfs.core.errors import NotLeader, Unavailable
from cfs.core.ids import ROOT_GROUP
from cfs.core.kv import Reader
from cfs.core.root import commands, events, records
from cfs.core.root.commands import AnyCommand
from cfs.core.root.event_texts import Event
from cfs.core.root.map import read_map
from cfs.core.root.nodes import degraded_since
from cfs.core.root.records import ClusterRecord, NodeRecord
from cfs.core.times import FUTURE_MS
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.ports import Group, Host
from cfs.net.periodic import pause_or_rest

SYNC_S = 0.2
"""The shortest pause between two refreshes of the map from a replica that keeps changing."""
POLL_S = 0.5
"""The longest wait for a change. A new replica and an installed snapshot announce none."""


class RootReplica:
    """Access to this node's replica of the root Raft group."""

    def __init__(
        self,
        host: Host,
        view: ClusterView,
        *,
        now_ms: Callable[[], int] = lambda: 0,
        earliest_ms: Callable[[], int] | None = None,
        latest_ms: Callable[[], int] | None = None,
    ) -> None:
        self._now_ms = now_ms
        self._earliest_ms = earliest_ms or now_ms
        self._latest_ms = latest_ms or now_ms
        self._host = host
        self._view = view
        self._seen_index = -1
        self.site_serials: set[int] = set()
        """The certificates with which another site has asked this node for the cluster map."""
        self.certificate_lock = trio.Lock()
        """The lock held while certificates are looked up and then recorded or revoked.

        Without it, a member revoked during its renewal would keep the new certificate.
        """

    @property
    def group(self) -> Group | None:
        """This node's replica of the root Raft group, if it holds one."""
        group: Group | None = self._host.groups.get(ROOT_GROUP)
        return group

    @property
    def leads(self) -> bool:
        """Whether this node leads the root Raft group and is ready to handle requests."""
        group = self.group
        return group is not None and group.is_leader and group.ready

    @property
    def leader(self) -> int | None:
        """The root Raft leader's node id, as far as this node knows."""
        group = self.group
        leader = group.leader if group is not None else None
        return leader if leader is not None else self._view.root_leader

    @property
    def is_recovering(self) -> bool:
        """Whether this node knows no leader, and its log may have lost its tail."""
        group = self.group
        return group is not None and group.leader is None and group.doubtful

    def require(self, *, made: bool = True) -> Group:
        """Return this node's replica of the root Raft group, which must be the leader.

        Raises NotLeader unless it leads, Unavailable if it is not ready.

        With `made`, the cluster must already exist; only the command that creates it waives that.
        """
        group = self.group
        if group is None or not group.is_leader:
            raise NotLeader("this node does not lead the root group", leader=self.leader)
        if not group.ready:
            raise Unavailable("the root leader has only just been elected")
        if made and group.state.get(records.CLUSTER_KEY) is None:
            raise Unavailable("the cluster is being created")
        return group

    @property
    def state(self) -> Reader:
        """The applied key-value state of the root Raft group.

        Raises NotLeader where there is no replica.
        """
        group = self.group
        if group is None:
            raise NotLeader("this node holds no replica of the root group", leader=self.leader)
        return group.state

    async def read(self) -> Reader:
        """Return the root Raft group's key-value state for a linearizable read.

        Raises NotLeader, Unavailable.
        """
        group = self.require()
        await group.read_barrier()
        return group.state

    async def confirm_leadership(self) -> None:
        """Wait until no other node can lead, so that this one may renew a lease.

        Unlike `read`, this does not wait for entries that the followers have committed before this
        node's slow disk has stored them. `state` lacks only such entries, whose commands are still
        unanswered.

        Raises NotLeader, Unavailable.
        """
        group = self.require()
        if not group.holds_lease():
            await group.read_barrier()

    async def propose(self, command: AnyCommand) -> int:
        """Replicate and apply a command, and return its integer result.

        Raises the state machine's refusal, NotLeader, or Unavailable (the outcome is unknown). On
        return, the view holds the resulting map.
        """
        group = self.require(made=not isinstance(command, commands.CreateCluster))
        if getattr(command, "now_ms", None) == 0:
            command = msgspec.structs.replace(command, now_ms=self._now_ms())
        levels.check(command, group.level)
        _index, result = await group.propose(commands.encode(command))
        self.sync()
        assert isinstance(result, commands.Result)
        return result.unwrap()

    async def note(self, event: Event) -> None:
        """Add an event to the cluster's event log. Raises as `propose` does."""
        await self.propose(events.command_for(event, self.require().level))

    async def settle(self) -> None:
        """Wait until every earlier proposal to the root Raft group is applied or discarded.

        Raises as `propose` does.
        """
        await self.propose(commands.SetStates(changes=()))

    def cluster(self) -> ClusterRecord:
        """Return the cluster's stored description, such as its name.

        Raises Unavailable before the cluster is created.
        """
        record = records.get(self.state, ClusterRecord, records.CLUSTER_KEY)
        if record is None:
            raise Unavailable("the cluster is being created")
        return record

    def may_be_behind(self) -> bool:
        """Return whether this node's metadata mirror may have changes that the state lacks."""
        return False

    def degraded(self) -> int:
        """Return the epoch since which segments may not match the erasure profile, or 0."""
        return degraded_since(self.state)

    def nodes(self) -> list[NodeRecord]:
        """Return all node records."""
        return records.get_all(self.state, NodeRecord, records.NODE_PREFIX)

    def now_ms(self) -> int:
        """Return the cluster's time in milliseconds, for timestamps and schedules."""
        return self._now_ms()

    def earliest_ms(self) -> int:
        """Return the time for deleting by age. It ignores a leap forward, and is 0 if unknown."""
        return self._earliest_ms()

    def latest_ms(self) -> int:
        """Return the time for the validity of credentials. It ignores a leap backward."""
        return self._latest_ms()

    def is_time_in_doubt(self) -> bool:
        """Return whether the cluster's time is unknown, or has leaped."""
        return self.latest_ms() - self.earliest_ms() > FUTURE_MS

    # --- the map

    def sync(self) -> None:
        """Refresh this process's cached cluster map if its local Raft replica has a newer one.

        Otherwise this costs one read.
        """
        group = self.group
        if group is None or group.applied == self._seen_index:
            return
        self._seen_index = group.applied
        leader = group.leader
        newer: ClusterMap | None = None
        if records.get_counters(group.state).epoch > self._view.epoch:
            newer = read_map(group.state)
        self._view.offer(newer, leader)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep this process's cluster map in sync with the applied state, until cancelled."""
        task_status.started()
        while True:
            if (group := self.group) is None or group.applied == self._seen_index:
                await self._changed()
            else:
                self.sync()
                await trio.sleep(SYNC_S)

    async def until_leader(self) -> int:
        """Wait until this node leads the root Raft group and can serve; return the Raft term."""
        while not self.leads:
            await self._changed()
        group = self.group
        assert group is not None
        self.sync()  # jobs need the same placement groups in the map as in the state
        return group.term

    async def until_lost(self, term: int, then: Callable[[], None]) -> None:
        """Run a callback once this node is no longer the Raft leader of the given term."""
        while self.leads and (group := self.group) is not None and group.term == term:
            await self._changed()
        then()

    async def _changed(self) -> None:
        """Wait until the replica may have changed."""
        with pause_or_rest(POLL_S):
            if (group := self.group) is None:
                await trio.sleep_forever()
            else:
                await group.changed()
