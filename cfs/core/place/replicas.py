"""Assigns each Raft group's replicas and preferred leader to metadata nodes.

A group has as many replicas as the setting `meta_replicas` says, and fewer while there are fewer
nodes. Without the setting it has three, and the root group five when five nodes exist. They are
spread over failure domains (`domains`), the largest units first, as far as there are enough.
`voters[0]` is the preferred leader. A node that may stay, stays: replicas move only off nodes that
are gone or share a unit without need, onto nodes that hold more than one replica less than another.
Pure and deterministic.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from cfs.core.api.cluster import ClusterMap, ShardPlacement
from cfs.core.api.root import NodeStatus
from cfs.core.ids import ROOT_GROUP
from cfs.core.place.domains import Domains

REPLICAS = 3
"""The fewest replicas that survive the loss of a node."""
REPLICAS_MAX = 5
MIRROR_COPIES_MIN = 2
"""With two copies, the metadata stays protected while a failed disk's copy is replaced."""
AUTO = 0
"""The value of `meta_replicas` until an administrator sets it."""


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A metadata node that may hold replicas."""

    node_id: int
    domain: str


def mirror_copies_wanted(cluster_map: ClusterMap) -> int:
    """Return the number of mirror copies that a process keeps if it has too few peers."""
    return max(MIRROR_COPIES_MIN, cluster_map.profile.parity)


def mirror_copies(cluster_map: ClusterMap, nodes: Iterable[NodeStatus]) -> dict[str, int]:
    """Return the mirror copies of each process that has a group's only replica, by its name.

    A process without a heartbeat is left out.
    """
    alone = {group.voters[0] for group in cluster_map.groups if len(group.voters) == 1}
    return {
        node.name: node.heartbeat.counters.get("mirror_copies", 0)
        for node in nodes
        if node.node_id in alone and node.heartbeat
    }


def plan(
    groups: Sequence[ShardPlacement], hosts: Sequence[Host], wanted_count: int = AUTO
) -> list[ShardPlacement]:
    """Return the Raft groups whose voters should change, with the preferred leader first.

    Nodes not among `hosts` lose their replicas. With no hosts nothing changes.
    """
    if not hosts:
        return []
    paths = {h.node_id: h.domain for h in hosts}
    voters = {g.group: [v for v in g.voters if v in paths] for g in groups}
    sizes = {group: size_of(group, len(hosts), wanted_count) for group in voters}
    by_size = {size: Domains(paths, paths, size) for size in set(sizes.values())}
    domains = {group: by_size[size] for group, size in sizes.items()}
    load = {h.node_id: 0 for h in sorted(hosts, key=lambda h: h.node_id)}
    for members in voters.values():
        for node in members:
            load[node] += 1
    for group in sorted(voters):
        _resize(voters[group], sizes[group], load, domains[group])
    _separate(voters, load, domains)
    _even(voters, load, domains)
    leaders = _spread_leaders(groups, voters, load)
    changed = []
    for placement in groups:
        first = leaders[placement.group]
        rest = [v for v in placement.voters if v in voters[placement.group] and v != first]
        rest += [v for v in voters[placement.group] if v not in rest and v != first]
        wanted = ShardPlacement(group=placement.group, voters=(first, *rest))
        if wanted != placement:
            changed.append(wanted)
    return changed


def size_of(group: int, host_count: int, wanted_count: int = AUTO) -> int:
    """Return the number of replicas that a Raft group should have."""
    if wanted_count == AUTO and group == ROOT_GROUP and host_count >= REPLICAS_MAX:
        return REPLICAS_MAX
    return min(wanted_count or REPLICAS, host_count)


def _crowding(domains: Domains, node: int, members: Sequence[int]) -> int:
    """Score how much a node shares failure domains with a Raft group's other replicas."""
    return domains.crowding(node, domains.count(m for m in members if m != node))


def _resize(members: list[int], size: int, load: dict[int, int], domains: Domains) -> None:
    while len(members) < size:
        node = min(
            (n for n in load if n not in members),
            key=lambda n: (_crowding(domains, n, members), load[n], n),
        )
        members.append(node)
        load[node] += 1
    while len(members) > size:
        node = max(
            members, key=lambda n: (_crowding(domains, n, members), n != members[0], load[n], n)
        )
        members.remove(node)
        load[node] -= 1


def _separate(
    voters: dict[int, list[int]], load: dict[int, int], domains: dict[int, Domains]
) -> None:
    """Move replicas out of overfull failure domains where another domain has capacity."""
    for group, members in voters.items():
        for node in sorted(members, key=lambda n: (-load[n], n)):
            crowding = _crowding(domains[group], node, members)
            if not crowding:
                continue
            others = [m for m in members if m != node]
            free = [
                (_crowding(domains[group], n, others), load[n], n) for n in load if n not in members
            ]
            if free and min(free)[0] < crowding:
                _swap(members, node, min(free)[2], load)


def _even(voters: dict[int, list[int]], load: dict[int, int], domains: dict[int, Domains]) -> None:
    """Move replicas from the fullest to the emptiest nodes until they differ by one at most."""
    for _ in range(sum(load.values())):
        if not _even_once(voters, load, domains):
            return


def _even_once(
    voters: dict[int, list[int]], load: dict[int, int], domains: dict[int, Domains]
) -> bool:
    for full in sorted(load, key=lambda n: (-load[n], n)):
        for empty in sorted(load, key=lambda n: (load[n], n)):
            if load[full] - load[empty] < 2:
                break
            for group in sorted(voters, reverse=True):
                members = voters[group]
                if full not in members or empty in members:
                    continue
                others = domains[group].count(m for m in members if m != full)
                if domains[group].crowding(empty, others) <= domains[group].crowding(full, others):
                    _swap(members, full, empty, load)
                    return True
    return False


def _swap(members: list[int], old: int, new: int, load: dict[int, int]) -> None:
    members[members.index(old)] = new
    load[old] -= 1
    load[new] += 1


def _spread_leaders(
    groups: Sequence[ShardPlacement], voters: dict[int, list[int]], load: dict[int, int]
) -> dict[int, int]:
    """Balance preferred leaders across nodes, keeping existing ones where possible."""
    leads = dict.fromkeys(load, 0)
    leaders: dict[int, int] = {}
    for placement in groups:
        first = placement.voters[0] if placement.voters else 0
        if first in voters[placement.group]:
            leaders[placement.group] = first
            leads[first] += 1
    for group in sorted(voters):
        if group not in leaders:
            leaders[group] = min(voters[group], key=lambda n: (leads[n], n))
            leads[leaders[group]] += 1
    for _ in range(len(leaders) * len(leads)):
        path = _leader_path(voters, leaders, leads)
        if not path:
            break
        for group, node in path:
            leads[leaders[group]] -= 1
            leaders[group] = node
            leads[node] += 1
    return leaders


def _leader_path(
    voters: dict[int, list[int]], leaders: dict[int, int], leads: dict[int, int]
) -> list[tuple[int, int]]:
    """Find the shortest chain of Raft leadership transfers from a node to a less loaded one.

    That node leads two groups fewer.
    """
    for start in sorted(leads, key=lambda n: (-leads[n], n)):
        previous: dict[int, tuple[int, int]] = {start: (-1, 0)}
        queue = [start]
        for node in queue:
            if leads[node] <= leads[start] - 2:
                path = []
                while node != start:
                    group, before = previous[node]
                    path.append((group, node))
                    node = before  # noqa: PLW2901
                return path
            for group in sorted(leaders, reverse=True):
                if leaders[group] == node:
                    for successor in voters[group]:
                        if successor not in previous:
                            previous[successor] = (group, node)
                            queue.append(successor)
    return []
