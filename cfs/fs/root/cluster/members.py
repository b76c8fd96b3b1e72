"""Reconciles this node's Raft groups with the cluster map; runs on every metadata node.

If the map assigns this node a group that it lacks, the node creates a passive replica, which waits
for the group's leader to contact it. A group that this node leads changes one step at a time:

1. New members become learners.
2. Learners that have caught up become voters. One that shares a machine with a voter replaces it in
   the same step, because the group would not survive the loss of a machine with two of four votes.
3. Once all wanted voters vote, and a majority of them is up and has caught up, the others leave. A
   leaving leader first transfers leadership.
4. Leadership moves to the preferred voter, if that voter is up and has caught up. Nodes that
   are being upgraded or in maintenance give up their leaderships and receive none.

The voters of a shard that is being added create its group with themselves as the membership.
A node is removed from a group's membership before its replica is deleted.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any

import msgspec
import trio

from cfs.core.api.cluster import NodeState, ShardPlacement
from cfs.core.api.meta import Empty
from cfs.core.api.methods import DiscardReplica
from cfs.core.errors import CfsError, NoSpace
from cfs.core.raft.message import Config
from cfs.fs.membership.view import ClusterView
from cfs.fs.root.runtime.ports import Group, Host
from cfs.net.activity import note_activity
from cfs.net.log import LOG
from cfs.net.periodic import until_due
from cfs.net.workers import Worker

PERIOD_S = 0.25
STEP_S = 10.0
"""Timeout after which a membership change is abandoned and planned again."""
HANDOVER_PAUSE_S = 3.0
"""Minimum interval between leadership transfers from this node."""
HANDOVER_RETRY_S = 30.0
"""Delay after a failed leadership transfer, which blocks proposals for an election timeout."""
CREATES_AT_ONCE = 8
"""The most Raft replicas created per pass; each pauses the log for one sync."""
CHANGES_AT_ONCE = 8
"""Maximum number of concurrent membership changes; each may stream a snapshot."""
LAG_MAX = 256
"""Number of log entries by which a Raft learner may lag and still count as caught up."""


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """A Raft group's next membership, or the target of a leadership transfer."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    transfer: int = 0


def next_step(
    *,
    me: int,
    config: Config,
    wanted: ShardPlacement,
    caught_up: frozenset[int],
    up: frozenset[int],
    avoid: frozenset[int] = frozenset(),
    parents: Mapping[int, int] = MappingProxyType({}),
) -> Step | None:
    """Return the next membership change or leadership transfer for a Raft group led here.

    Returns None if there is nothing to do now.

    `caught_up` holds the members whose logs are nearly current, and `parents` the node of each
    shard process. Leadership transfers come last.
    """
    if config.outgoing:
        return None
    voters, learners = config.voters, config.learners
    absent = tuple(v for v in wanted.voters if v not in voters and v not in learners)
    extra_learners = tuple(n for n in wanted.learners if n not in voters and n not in learners)
    if absent or extra_learners:
        return Step(voters=voters, learners=learners + absent + extra_learners)
    ready = tuple(n for n in learners if n in wanted.voters and n in caught_up)
    if ready:
        machines = {parents.get(n, n) for n in ready}
        staying = tuple(v for v in voters if parents.get(v, v) not in machines) or voters
        if me in voters and me not in staying:
            return next((Step(transfer=v) for v in staying if v in caught_up & up), None)
        return Step(voters=staying + ready, learners=tuple(n for n in learners if n not in ready))
    if not set(wanted.voters) <= set(voters):
        return None  # no voter leaves until every new one has caught up
    if set(voters) != set(wanted.voters) or set(learners) != set(wanted.learners):
        present = ((caught_up & up) | {me}).intersection(wanted.voters)
        if me in wanted.voters and len(voters) > len(wanted.voters) >= 2 * len(present):
            return None  # the smaller group would have no quorum, and the change cannot be undone
        if me not in wanted.voters:
            successor = next((v for v in wanted.voters if v in caught_up and v in up), 0)
            return Step(transfer=successor) if successor else None
        return Step(voters=wanted.voters, learners=wanted.learners)
    candidates = wanted.voters if me in avoid else wanted.voters[:1]
    eligible = (up & caught_up) - avoid - {me}
    return next((Step(transfer=voter) for voter in candidates if voter in eligible), None)


class Members:
    """Reconciles the membership of this node's Raft groups with the cluster map."""

    def __init__(self, *, node_id: int, host: Host, view: ClusterView, worker: Worker) -> None:
        self._me = node_id
        self._host = host
        self._view = view
        self._worker = worker
        self._handed_over_at = -HANDOVER_PAUSE_S
        self._refused_at: dict[int, float] = {}
        self._busy: set[int] = set()
        self._obsolete: dict[int, int] = {}
        """The groups that have removed this node unnoticed, with the epoch of that finding."""
        self._leaving = False
        self._disk_full = False

    async def run(self) -> None:
        """Reconcile Raft group membership until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._create_missing()
                await self._remove_left()
                for number, step in self._due():
                    self._busy.add(number)
                    nursery.start_soon(self._apply_step, number, step)
                self._worker.state = f"changing {len(self._busy)} groups" if self._busy else "idle"
                if not self._busy:  # a failed change is no longer due
                    self._worker.last_error = ""
                await until_due(PERIOD_S, rests=self._is_settled)

    async def hand_over(self) -> None:
        """Before shutdown, transfer this node's Raft leaderships to running, caught-up voters.

        Membership is no longer reconciled afterwards.
        """
        self._leaving = True
        async with trio.open_nursery() as nursery:
            for number, group in list(self._host.groups.items()):
                config: Config = group.config
                if not group.is_leader or not group.machine.config_settled:
                    continue
                successors = caught_up_members(group) & self._up() & frozenset(config.voters)
                successors -= {self._me}
                if successors:
                    successor = min(successors - self._view.avoid_leaders or successors)
                    nursery.start_soon(self._apply_step, number, Step(transfer=successor))

    def on_discard(self, _context: object, request: DiscardReplica, _payload: object) -> Empty:
        """Mark a replica for deletion, because the root leader knows that it has been removed."""
        if request.group in self._host.groups:
            self._obsolete[request.group] = request.epoch
            note_activity()
        return Empty()

    def _is_settled(self) -> bool:
        """Return whether no step is waiting for a peer, for disk space or for some time to pass."""
        for wanted in self._view.map.groups:
            group: Group | None = self._host.groups.get(wanted.group)
            if group is None:
                if self._me in wanted.voters + wanted.learners:
                    return False
            elif group.is_leader:
                members = frozenset(wanted.voters + wanted.learners)
                step = next_step(
                    me=self._me,
                    config=group.config,
                    wanted=wanted,
                    caught_up=members,
                    up=members,
                    avoid=self._view.avoid_leaders,
                )
                if step is not None:
                    return False
        return not (self._busy or self._obsolete)

    def _up(self) -> frozenset[int]:
        return frozenset(
            n.node_id
            for n in self._view.map.nodes
            if n.state in (NodeState.IN, NodeState.DRAINING, NodeState.JOINING)
        )

    async def _create_missing(self) -> None:
        created, cluster = 0, self._view.map
        for wanted in cluster.groups:
            mine = self._me in wanted.voters or self._me in wanted.learners
            if mine and wanted.group not in self._host.groups:
                if self._host.disk_space.full_reason or self._view.map is not cluster:
                    return
                founders = wanted.voters if cluster.is_pending(wanted.group) else ()
                try:
                    await self._host.add(wanted.group, founders)
                except NoSpace as error:  # retried in the next pass
                    if not self._disk_full:
                        LOG.warning("disk_full", group=wanted.group, error=str(error))
                    self._disk_full = True
                    return
                self._disk_full = False
                LOG.info("replica_created", group=wanted.group)
                created += 1
                if created == CREATES_AT_ONCE:
                    return

    async def _remove_left(self) -> None:
        """Delete this node's replicas of the Raft groups that it no longer belongs to.

        A replica stays if the cluster map or the group's membership assigns it to this node.
        """
        wanted = {
            g.group for g in self._view.map.groups if self._me in g.voters or self._me in g.learners
        }
        for number, group in list(self._host.groups.items()):
            config: Config = group.config
            members = config.voters + config.learners + config.outgoing
            # A passive replica that no leader has found yet has an empty membership: it stays.
            # So does one whose membership is not committed: it may be needed after all.
            left = members and self._me not in members and group.machine.config_settled
            obsolete = self._obsolete.pop(number, None) == self._view.epoch
            if number not in wanted and (left or obsolete):
                await self._host.remove(number)
                LOG.info("replica_removed", group=number)

    def _due(self) -> list[tuple[int, Step]]:
        due: list[tuple[int, Step]] = []
        now = trio.current_time()
        up = self._up()
        if self._leaving:
            return due
        parents = {n.node_id: n.parent for n in self._view.map.nodes if n.parent}
        for wanted in self._view.map.groups:
            group: Group | None = self._host.groups.get(wanted.group)
            if group is None or not group.is_leader or not group.ready:
                continue
            if wanted.group in self._busy or not wanted.voters:
                continue
            if not group.machine.config_settled:
                continue
            caught_up = caught_up_members(group)
            # A preferred voter with a full disk would only hand the group back.
            full = self._host.disk_space.full_peers.intersection(wanted.voters[:1])
            step = next_step(
                me=self._me,
                config=group.config,
                wanted=wanted,
                caught_up=caught_up,
                up=up - full,
                avoid=self._view.avoid_leaders,
                parents=parents,
            )
            if step is None:
                continue
            if len(self._busy) + len(due) >= CHANGES_AT_ONCE:
                break
            if step.transfer:
                refused_s = now - self._refused_at.get(wanted.group, -HANDOVER_RETRY_S)
                if now - self._handed_over_at < HANDOVER_PAUSE_S or refused_s < HANDOVER_RETRY_S:
                    continue
                self._handed_over_at = now
            due.append((wanted.group, step))
        return due

    async def _apply_step(self, number: int, step: Step) -> None:
        group: Group | None = self._host.groups.get(number)
        try:
            if group is None:
                return
            with trio.move_on_after(STEP_S):
                if step.transfer:
                    LOG.info("leadership_transfer", group=number, to=step.transfer)
                    await group.transfer(step.transfer)
                else:
                    LOG.info(
                        "members_change", group=number, voters=step.voters, learners=step.learners
                    )
                    await group.change_config(step.voters, step.learners)
            self._worker.last_error = ""
        except CfsError as error:
            self._worker.last_error = f"group {number}: {error}"
            if step.transfer:
                self._refused_at[number] = trio.current_time()
            LOG.info("members_change_failed", group=number, error=str(error))
        finally:
            self._busy.discard(number)


def caught_up_members(group: Any) -> frozenset[int]:
    """Return the members whose logs are close to the leader's, by their match index."""
    machine = group.machine
    config: Config = machine.config
    return frozenset(
        n
        for n in config.voters + config.learners
        if (matched := machine.match(n))
        and matched >= max(machine.last_index - LAG_MAX, machine.first_index - 1)
    )
