"""Distributes a metadata node's shard replicas and leaders over its processes.

`replicas` chooses the nodes of a Raft group, and this module chooses the process within each node,
so a group never has two voters on one machine. The root group stays in the main processes.

A move has two steps. The target first becomes a learner, and replaces the source as voter only when
it has caught up, so a process that does not work costs no redundancy. Each group and each node has
one move at a time. Leaders are balanced before followers, because they use more CPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from cfs.core.api.cluster import ShardPlacement
from cfs.core.ids import ROOT_GROUP


@dataclass(frozen=True, kw_only=True)
class Observed:
    """The state of the metadata processes and Raft groups, according to their heartbeats."""

    node_of: Mapping[int, int]
    """The node of every metadata process; a main process has its node's id."""
    usable: Collection[int]
    """The processes that may receive replicas."""
    leaving: Collection[int]
    """The processes that must give up their replicas."""
    voters: Mapping[int, frozenset[int]]
    """The committed voters of the groups whose leaders have reported them."""
    caught_up: Collection[tuple[int, int]]
    """The group and process of each learner that is ready to vote."""

    def is_settled(self, group: ShardPlacement) -> bool:
        """Return whether a group's actual voters are those in the cluster map."""
        return self.voters.get(group.group) == frozenset(group.voters)


def plan(groups: Sequence[ShardPlacement], observed: Observed) -> list[ShardPlacement]:
    """Return the Raft groups that should begin, complete or abandon a move now."""
    node_of = observed.node_of
    advanced = {group.group: _advance(group, observed) for group in groups}
    idle = [
        group
        for group in groups
        if group.group != ROOT_GROUP and not group.learners and observed.is_settled(group)
    ]
    busy = {node_of[learner] for group in advanced.values() for learner in group.learners}
    load = _Load(advanced.values(), observed)
    replicas = [(group, group.voters[0]) for group in idle]
    replicas += [(group, voter) for group in idle for voter in group.voters[1:]]
    for group, source in replicas:
        if node_of[source] in busy or advanced[group.group].learners:
            continue
        if target := load.better_process(group, source):
            busy.add(node_of[source])
            advanced[group.group] = ShardPlacement(
                group=group.group, voters=group.voters, learners=(target,)
            )
    return [advanced[group.group] for group in groups if advanced[group.group] != group]


def _advance(group: ShardPlacement, observed: Observed) -> ShardPlacement:
    """Complete or abandon a group's move, if either is due."""
    node_of = observed.node_of
    if group.learners:
        target = group.learners[0]
        if target not in observed.usable:
            return ShardPlacement(group=group.group, voters=group.voters)
        if (group.group, target) not in observed.caught_up or not observed.is_settled(group):
            return group
        voters = (target if node_of[v] == node_of[target] else v for v in group.voters)
    else:  # the target may have failed just before it would have replaced the source
        actual = {node_of.get(v): v for v in sorted(observed.voters.get(group.group, ()))}
        voters = (v if v in observed.usable else actual.get(node_of[v], v) for v in group.voters)
    return ShardPlacement(group=group.group, voters=tuple(voters))


class _Load:
    """The number of preferred leaders and of replicas in each process."""

    def __init__(self, groups: Collection[ShardPlacement], observed: Observed) -> None:
        self._observed = observed
        self._leaders = Counter(group.voters[0] for group in groups)
        self._replicas = Counter(voter for group in groups for voter in group.voters)
        self._targets: dict[int, list[int]] = {}
        for process in sorted(observed.usable):
            self._targets.setdefault(observed.node_of[process], []).append(process)

    def better_process(self, group: ShardPlacement, source: int) -> int:
        """Return the process of the same node to which a replica should move, or 0."""
        observed = self._observed
        leads = int(source == group.voters[0])

        def load(process: int) -> tuple[int, int]:
            own = process == source
            return leads * (self._leaders[process] - own), self._replicas[process] - own

        target = min(self._targets.get(observed.node_of[source], ()), key=load, default=0)
        if source in observed.leaving:
            return target
        healthy = all(voter in observed.usable for voter in group.voters)
        return target if healthy and load(target) < load(source) else 0
