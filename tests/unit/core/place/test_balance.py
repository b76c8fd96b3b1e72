"""Single moves between devices end, and reach the writable space that the estimate promises."""

import random

import pytest

from cfs.core.place import balance
from cfs.core.place.balance import Levels, Space
from tests.unit.seeds import seeds

TIB = 1 << 40


def fitting(free, depth):
    """Count the segments that fit, by storing each on the emptiest devices."""
    free, count = sorted(free), 0
    while all(free[-depth:]):
        free, count = sorted([*free[:-depth], *(space - 1 for space in free[-depth:])]), count + 1
    return count


def spaces_of(sizes, held):
    return {name: Space(len(held[name]), size - len(held[name])) for name, size in sizes.items()}


def move_all(sizes, held, depth):
    """Make one pass, in which the fullest device always has the next turn."""
    levels, moved = Levels(spaces_of(sizes, held), depth), 0
    unread = {name: sorted(segments) for name, segments in held.items()}
    while sources := [name for name in held if unread[name] and levels.targets(name)]:
        segment = unread[source := min(sources, key=levels.free_share)].pop()
        for target in [d for d in levels.targets(source, 1) if segment not in held[d]][:1]:
            held[source].remove(segment)
            held[target].add(segment)
            levels.move(source, target, 1)
            moved += 1
    return moved


@pytest.mark.parametrize("seed", seeds(20))
@pytest.mark.parametrize("depth", [1, 2, 3, 6])
def test_a_full_node_with_new_disks_reaches_the_optimum_and_rests(depth, seed):
    rng = random.Random(seed)
    sizes = {f"old{n}": rng.choice((300, 400, 900)) for n in range(depth + rng.randrange(2))}
    held = {name: set() for name in sizes}
    for segment in range(stored := fitting(sizes.values(), depth)):
        for name in sorted(sizes, key=lambda name: len(held[name]) - sizes[name])[:depth]:
            held[name].add(segment)
    for number in range(rng.randint(1, 3)):
        sizes[f"new{number}"], held[f"new{number}"] = rng.choice((200, 400, 3000)), set()
    best = fitting(sizes.values(), depth) - stored
    before = fitting([space.free for space in spaces_of(sizes, held).values()], depth)
    estimate = balance.imbalance(spaces_of(sizes, held), depth)
    assert estimate.gain == pytest.approx(depth * (best - before), abs=3 * depth)

    moves = [move_all(sizes, held, 0 if number else depth) for number in range(8)]
    assert moves[-1] == 0
    assert sum(moves) <= 1.25 * estimate.misplaced
    spaces = spaces_of(sizes, held)
    assert fitting([space.free for space in spaces.values()], depth) >= 0.98 * best - 2
    assert not balance.imbalance(spaces, depth).wastes_space


@pytest.mark.parametrize(
    ("stored", "free", "depth", "is_wasteful"),
    [
        ([20, 20, 20, 0], [0, 0, 0, 20], 3, True),
        ([20, 20, 19, 19], [0, 0, 1, 1], 3, True),
        ([1, 1, 1, 0], [19, 19, 19, 20], 3, False),
        ([20, 0], [0, 20], 1, False),
        ([4, 4, 4], [0, 16, 16], 3, False),
        ([2, 2, 2, 6], [1, 1, 1, 94], 2, False),
    ],
)
def test_only_space_that_moves_would_gain_counts_as_wasted(stored, free, depth, is_wasteful):
    pairs = enumerate(zip(stored, free, strict=True))
    spaces = {str(number): Space(used * TIB, left * TIB) for number, (used, left) in pairs}
    assert balance.imbalance(spaces, depth).wastes_space == is_wasteful
