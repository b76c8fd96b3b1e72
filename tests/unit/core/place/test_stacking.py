"""Plans and repairs of placement groups that name a node several times."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from cfs.core.place import planner, stacking
from cfs.core.place.planner import Target
from cfs.core.place.repair import Copies, lacking, misplaced, owner_of
from tests.unit.core.place.test_repair import row
from tests.unit.seeds import seeds

GROUPS = 24


def machines(*disks: int) -> list[Target]:
    return [Target(node_id=n, domain=f"h{n}", weight=d, slots=d) for n, d in enumerate(disks, 1)]


@pytest.mark.parametrize(
    ("disks", "total", "depth", "length"),
    [
        ((6,), 6, 6, 6),
        ((4,), 6, 4, 4),
        ((4, 4, 4), 6, 2, 6),
        ((4, 4, 4), 3, 1, 3),
        ((12, 1, 1), 6, 4, 6),
        ((2, 3, 4, 12), 6, 2, 6),
        ((12,) * 300, 6, 1, 6),
    ],
)
def test_stacks_are_as_low_as_the_machines_allow(disks, total, depth, length):
    for members in planner.fresh(machines(*disks), GROUPS, total):
        counts = Counter(members)
        assert (len(members), max(counts.values())) == (length, depth)
        assert all(count <= disks[node - 1] for node, count in counts.items())
        assert len(set(members[: len(counts)])) == len(counts)


def test_a_lonely_rack_is_no_reason_for_a_stack():
    targets = [Target(node_id=n, domain=f"r{n > 1}/h{n}", slots=6) for n in range(1, 5)]
    assert not stacking.is_stacked(planner.fresh(targets, GROUPS, 4))


@pytest.mark.parametrize("seed", seeds(20))
def test_data_spreads_as_machines_join(seed):
    rng = random.Random(seed)
    disks = [6, *(rng.randint(1, 6) for _ in range(6))]
    lists = planner.fresh(machines(6), GROUPS, 6)
    for count in range(2, len(disks) + 1):
        targets = machines(*disks[:count])
        depth = stacking.least_depth(disks[:count], 6)
        for _ in range(50):
            for group, old, new in (moves := planner.even(lists, targets, 6, GROUPS)):
                lists[group] = planner.replaced(lists[group], old, new)
                assert lists[group].count(new) <= min(depth, disks[new - 1])
        assert not moves
        assert max(stacking.depths(lists).values(), default=1) == depth
        quotas = planner.quotas(targets, 6, GROUPS)
        assert all(abs(sum(m.count(n) for m in lists) - quotas[n]) < 1.01 for n in quotas)


@pytest.mark.parametrize(("disks", "kept"), [((2, 2, 2), 1), ((2, 2, 3), 1), ((4, 4, 4, 4), 0)])
def test_the_estimate_of_a_shortage_matches_the_plan(disks, kept):
    lists = planner.fresh(machines(*disks), GROUPS, 6)
    targets = [Target(node_id=1, domain="h1", weight=0), *machines(*disks)[1:]]
    shortage = planner.shortage(lists, targets, 6, {1: kept})
    for _ in range(3):
        for group, old, new in planner.replace(lists, targets, 6, {1}, GROUPS, kept=kept):
            lists[group] = planner.replaced(lists[group], old, new)
    assert shortage == (sum(max(0, members.count(1) - kept) for members in lists), 0)


def test_a_node_that_stays_gives_up_only_the_fragment_that_moves():
    copies = Copies(held=[(1, row(0)), (1, row(1)), (1, row(2))])
    assert lacking(copies, (1, 1, 2), 2, 1, source_answers=True) == [2]
    assert [held.index for held in misplaced(copies, (1, 1, 2), 1)] == [2]
    assert lacking(Copies(held=[(1, row(1))]), (1, 1, 1), 0, 0, source_answers=False) == [0, 2]


def test_a_node_keeps_as_many_copies_as_it_has_positions():
    copies = Copies(held=[(1, row(0, data=1)), (1, row(1, data=1))])
    assert lacking(copies, (1, 1, 2), 2, 1, source_answers=True) == []
    assert misplaced(copies, (1, 1, 2), 1) == []
    assert lacking(copies, (1, 3, 2), 1, 1, source_answers=True) == [1]
    assert [held.index for held in misplaced(copies, (1, 3, 2), 1)] == [1]
    assert owner_of(copies, 1, (1, 3, 2), 1) == (3, 1)
    lost = Copies(held=[(1, row(1, data=1, parity=2))])
    assert lacking(lost, (1, 1, 2, 2), 0, 0, source_answers=False) == [0]
    assert lacking(lost, (1, 1, 2, 2), 2, 0, source_answers=False) == [0, 2]
