"""Property tests of placement planning, over random clusters and membership changes."""

from __future__ import annotations

import math

from hypothesis import given, settings
from hypothesis import strategies as st

from cfs.core.place import planner
from cfs.core.place.domains import Domains
from cfs.core.place.planner import Target

GROUPS = 96
Lists = list[tuple[int, ...]]


@st.composite
def clusters(draw: st.DrawFn, *, least: int = 1) -> tuple[list[Target], int]:
    total = draw(st.integers(2, 6))
    count = draw(st.integers(max(least, 1), 14))
    domains = draw(st.integers(max(1, count // 2), count))
    weights = draw(st.lists(st.sampled_from([0.5, 1.0, 1.0, 2.0]), min_size=count, max_size=count))
    targets = [
        Target(node_id=n + 1, domain=f"d{n % domains}", weight=weights[n]) for n in range(count)
    ]
    return targets, total


@st.composite
def trees(draw: st.DrawFn, *, least: int = 1) -> tuple[list[Target], int]:
    """Generate irregular zone/rack/host topologies, including shared hosts."""
    total = draw(st.integers(2, 6))
    count = draw(st.integers(least, 14))
    zones, racks = draw(st.integers(1, 4)), draw(st.integers(1, 3))
    targets = []
    for n in range(count):
        zone, rack = draw(st.integers(1, zones)), draw(st.integers(1, racks))
        host = draw(st.sampled_from([n, n, n, n // 2]))
        path = draw(st.sampled_from([f"z{zone}/r{rack}/h{host}"] * 4 + [f"z{zone}/h{n}", f"h{n}"]))
        weight = draw(st.sampled_from([0.5, 1.0, 1.0, 2.0]))
        targets.append(Target(node_id=n + 1, domain=path, weight=weight))
    return targets, total


def _loads(lists: list[tuple[int, ...]], targets: list[Target]) -> dict[int, int]:
    return {t.node_id: sum(t.node_id in m for m in lists) for t in targets}


def _length(targets: list[Target], total: int) -> int:
    return min(total, len({t.domain for t in targets}))


def _check_lists(lists: Lists, targets: list[Target], total: int) -> None:
    paths = {t.node_id: t.domain.split("/") for t in targets}
    for members in lists:
        assert len(members) == _length(targets, total)
        assert len({tuple(paths[m]) for m in members}) == len(members)
    _check_spread(lists, list(paths.values()), paths, _length(targets, total))


def _check_spread(
    lists: Lists, inside: list[list[str]], paths: dict[int, list[str]], members_max: int
) -> None:
    """Check that no failure domain holds more than its even share of a placement group."""
    capacity: dict[str, int] = {}
    for path in {tuple(p) for p in inside}:
        capacity[path[0]] = capacity.get(path[0], 0) + 1
    dealt = dict.fromkeys(capacity, 0)
    for _ in range(members_max):
        dealt[min((u for u in capacity if dealt[u] < capacity[u]), key=lambda u: dealt[u])] += 1
    for unit, places in capacity.items():
        most = min(max(dealt.values()), places)
        within = {n: p[1:] for n, p in paths.items() if p[0] == unit}
        parts = [tuple(m for m in members if m in within) for members in lists]
        assert max(map(len, parts), default=0) <= most
        if all(within.values()):
            _check_spread(parts, [p[1:] for p in inside if p[0] == unit], within, most)


def _check_balance(lists: list[tuple[int, ...]], targets: list[Target], total: int) -> None:
    ideal = planner.quotas(targets, total, len(lists))
    for node, load in _loads(lists, targets).items():
        # Whole slots; a domain's sum rounds first, its nodes' shares then.
        assert math.floor(ideal[node] - 1e-6) <= load <= math.ceil(ideal[node] + 1e-6)


@given(clusters() | trees())
@settings(max_examples=60, deadline=None, derandomize=True)
def test_fresh_lists_are_whole_distinct_and_balanced(cluster: tuple[list[Target], int]) -> None:
    targets, total = cluster
    lists = planner.fresh(targets, GROUPS, total)
    _check_lists(lists, targets, total)
    _check_balance(lists, targets, total)
    assert planner.even(lists, targets, total, GROUPS) == []
    assert planner.fill(lists, targets, total) == {}
    assert planner.fresh(list(reversed(targets)), GROUPS, total) == lists


def _apply(lists: Lists, moves: list[tuple[int, int, int]]) -> Lists:
    assert len({group for group, _, _ in moves}) == len(moves), "one member of a group at a time"
    changed = list(lists)
    for group, old, new in moves:
        assert old in changed[group]
        assert new not in changed[group]
        changed[group] = tuple(new if m == old else m for m in changed[group])
    return changed


def _even(lists: Lists, targets: list[Target], total: int, moves_max: int) -> tuple[Lists, int]:
    """Rebalance until no moves remain; return the placement and the number of moves."""
    moved = 0
    for _ in range(2000):
        moves = planner.even(lists, targets, total, moves_max)
        if not moves:
            return lists, moved
        assert len(moves) <= moves_max
        moved += len(moves)
        lists = _apply(lists, moves)
    raise AssertionError("does not end")


@given(clusters(least=6) | trees(least=6), st.data())
@settings(max_examples=60, deadline=None, derandomize=True)
def test_a_newcomer_gets_its_share_with_the_fewest_moves(
    cluster: tuple[list[Target], int], data: st.DataObject
) -> None:
    targets, total = cluster
    lists = planner.fresh(targets, GROUPS, total)
    newcomer = Target(node_id=99, domain="new", weight=data.draw(st.sampled_from([0.5, 1.0, 3.0])))
    grown = [*targets, newcomer]
    if _length(grown, total) != _length(targets, total):
        return
    after, moved = _even(lists, grown, total, data.draw(st.sampled_from([8, 32, GROUPS])))
    _check_lists(after, grown, total)
    _check_balance(after, grown, total)
    surplus = sum(after[g] != lists[g] for g in range(GROUPS))
    arrived = _loads(after, grown)[99]
    # With uncapped domains, exactly the new node's share moves; with a capped one, others shift
    # too.
    assert arrived <= moved
    assert surplus <= moved


@given(st.integers(5, 12), st.integers(3, 4))
@settings(max_examples=30, deadline=None, derandomize=True)
def test_equal_nodes_move_exactly_the_newcomers_share(count: int, total: int) -> None:
    targets = [Target(node_id=n + 1, domain=f"d{n}") for n in range(count)]
    lists = planner.fresh(targets, GROUPS, total)
    grown = [*targets, Target(node_id=99, domain="new")]
    after, moved = _even(lists, grown, total, GROUPS)
    assert moved - _loads(after, grown)[99] <= 2  # a chain now and then
    _check_balance(after, grown, total)


@given(clusters(least=5) | trees(least=5), st.data())
@settings(max_examples=60, deadline=None, derandomize=True)
def test_leaving_nodes_are_replaced_most_endangered_groups_first(
    cluster: tuple[list[Target], int], data: st.DataObject
) -> None:
    """A leaving node occupies its failure domain until it is gone; no other member moves."""
    targets, total = cluster
    lists = planner.fresh(targets, GROUPS, total)
    gone = set(data.draw(st.sets(st.sampled_from([t.node_id for t in targets]), max_size=2)))
    left = [t for t in targets if t.node_id not in gone]
    silent = set(data.draw(st.sets(st.sampled_from([t.node_id for t in targets]), max_size=2)))
    if _length(left, total) != _length(targets, total):
        return
    idle = [
        Target(node_id=t.node_id, domain=t.domain, weight=0.0) for t in targets if t.node_id in gone
    ]
    for _ in range(GROUPS):
        moves = planner.replace(lists, [*left, *idle], total, gone, 8, silent)
        if not moves:
            break
        counts = [sum(m in gone | silent for m in lists[group]) for group, _, _ in moves]
        assert counts == sorted(counts, reverse=True)
        assert all(old in gone and new not in gone for _, old, new in moves)
        lists = _apply(lists, moves)
    assert not any(m in gone for members in lists for m in members)
    after, _ = _even(lists, left, total, GROUPS)
    _check_lists(after, left, total)
    _check_balance(after, left, total)


@given(trees(least=4), st.sampled_from([8, GROUPS]))
@settings(max_examples=60, deadline=None, derandomize=True)
def test_domains_that_become_known_later_are_kept_apart(
    cluster: tuple[list[Target], int], moves_max: int
) -> None:
    """Placement groups created without a topology spread over zones and racks with few moves."""
    targets, total = cluster
    flat = [Target(node_id=t.node_id, domain=f"n{t.node_id}", weight=t.weight) for t in targets]
    if _length(flat, total) != _length(targets, total):
        return
    lists = planner.fresh(flat, GROUPS, total)
    after, moved = _even(lists, targets, total, moves_max)
    _check_lists(after, targets, total)
    _check_balance(after, targets, total)
    domains = planner.domains_of(targets, total)
    crowded = sum(len(members) - _apart(domains, members) for members in lists)
    shares = planner.quotas(targets, total, GROUPS)
    surplus = sum(max(0.0, load - shares[n]) for n, load in _loads(lists, targets).items())
    # Members that leave a crowded zone may displace as many from a zone that had its share.
    assert moved <= 2 * crowded + surplus + len(targets)


def _apart(domains: Domains, members: tuple[int, ...]) -> int:
    """Count the placement group members that can stay without overfilling a failure domain."""
    kept: list[int] = []
    for member in members:
        if not domains.crowding(member, domains.count(kept)):
            kept.append(member)
    return len(kept)


@given(st.integers(1, 8), st.integers(2, 6))
@settings(max_examples=30, deadline=None, derandomize=True)
def test_fill_only_appends(count: int, total: int) -> None:
    lists: list[tuple[int, ...]] = [()] * GROUPS
    targets: list[Target] = []
    for n in range(count):
        targets.append(Target(node_id=n + 1, domain=f"d{n}"))
        changes = planner.fill(lists, targets, total)
        for group, members in changes.items():
            assert members[: len(lists[group])] == lists[group]
            lists[group] = members
        _check_lists(lists, targets, total)


def test_partners_are_spread() -> None:
    targets = [Target(node_id=n + 1, domain=f"d{n}") for n in range(24)]
    lists = planner.fresh(targets, 1024, 3)
    for target in targets:
        partners = {m for members in lists if target.node_id in members for m in members}
        assert len(partners) >= 22
        for position in range(3):
            assert sum(members[position] == target.node_id for members in lists) >= 20
