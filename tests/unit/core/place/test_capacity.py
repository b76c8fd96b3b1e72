"""The writable space never exceeds what a writer gets without knowing the free space."""

import random
from collections import Counter

import pytest

from cfs.core.api.cluster import Profile
from cfs.core.place import capacity, stacking

PROFILE = Profile(4, 2)


def copies_that_fit(free: dict[int, dict[str, float]], depth: int, rng: random.Random) -> int:
    """Store units as replicas on random nodes, each of which uses its emptiest devices."""
    for count in range(10_000):
        members = [n for n in free for _ in range(min(depth, sum(map(bool, free[n].values()))))]
        rng.shuffle(members)
        if len(holders := stacking.distinct_first(members)[: PROFILE.parity + 1]) <= PROFILE.parity:
            return count
        for node, copies in Counter(holders).items():
            for device, _ in Counter(free[node]).most_common(copies):
                free[node][device] -= 1
    raise AssertionError("the disks never fill")


@pytest.mark.parametrize("depth", [1, 2])
def test_the_space_for_replicas_is_a_close_lower_bound(depth: int):
    nodes = range(PROFILE.total // depth)
    shares = capacity._Shares(dict.fromkeys(nodes, 1 / len(nodes)), dict.fromkeys(nodes, depth))
    for rng in map(random.Random, range(20)):
        free = {
            node: {str(at): rng.randrange(100) * bool(node) for at in range(rng.randint(depth, 3))}
            for node in nodes
        }
        promised = capacity._logical_free(free, shares, {n: str(n) for n in nodes}, PROFILE)
        assert promised <= copies_that_fit(free, depth, rng) <= 2 * promised + 2
