"""The writable space never exceeds what a writer gets without knowing the free space."""

import random
from collections import Counter

import pytest

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role
from cfs.core.api.root import Heartbeat, NodeStatus
from cfs.core.api.store import SEGMENT_BYTES_MAX, DiskStat, StoreStat
from cfs.core.place import capacity, stacking
from cfs.core.segment.record import aligned, record_length

PROFILE = Profile(4, 2)
MIB = 1 << 20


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


def writable(machines: list[list[int]], profile: Profile) -> int:
    """Return the writable space of machines whose large disks have so many free bytes."""
    nodes, statuses = [], []
    for number, spaces in enumerate(machines, 1):
        disks = tuple(
            DiskStat(
                name="", disk_id=b"", device=f"{number}/{at}", size=1 << 44, free=free, reserve=0
            )
            for at, free in enumerate(spaces)
        )
        beat = Heartbeat(node_id=number, epoch=1, started_ms=0, store=StoreStat(disks=disks))
        common = {"node_id": number, "name": "", "role": Role.STORAGE, "state": NodeState.IN}
        nodes.append(Node(host="", port=0, domain=str(number), **common))
        statuses.append(NodeStatus(address="", seen_ms_ago=0, heartbeat=beat, **common))
    cluster = ClusterMap(
        epoch=1,
        cluster_id=b"",
        name="",
        site=0,
        shard_count=1,
        profile=profile,
        key_version=1,
        nodes=tuple(nodes),
        groups=(),
        placement=(tuple(node.node_id for node in nodes) * (profile.total // len(nodes)),),
    )
    return capacity.Capacity().measure(cluster, statuses, 0).free


def segments_that_fit(spaces: list[int], depth: int, profile: Profile) -> int:
    """Put `depth` whole fragments of each full segment on the emptiest disks of a machine."""
    span = aligned(record_length(SEGMENT_BYTES_MAX // profile.data))
    for count in range(10_000):
        spaces = sorted(spaces, reverse=True)
        if spaces[depth - 1] < span:
            return count
        spaces[:depth] = (free - span for free in spaces[:depth])
    raise AssertionError("the disks never fill")


@pytest.mark.parametrize(
    ("machines", "profile"), [(1, Profile(1, 1)), (1, Profile(2, 1)), (3, Profile(2, 1))]
)
@pytest.mark.parametrize("disks", [16, 24, 60])
def test_the_remainders_of_many_disks_are_not_writable(machines: int, profile: Profile, disks: int):
    for free in (2 * MIB, 4 * MIB, 6 * MIB, 8 * MIB, 40 * MIB):
        spaces = [free] * disks
        fitting = SEGMENT_BYTES_MAX * segments_that_fit(spaces, profile.total // machines, profile)
        promised = writable([spaces] * machines, profile)
        assert promised < fitting + SEGMENT_BYTES_MAX  # the last segment is partial
        assert promised >= fitting - machines * disks * capacity.REMAINDER_BYTES
