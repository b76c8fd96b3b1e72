"""MinIO's health checks against clusters with failed nodes."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from cfs.core.api.cluster import ClusterMap, Node, NodeState, Profile, Role, ShardPlacement
from cfs.fs.gateway.s3.api.minio_paths import Ability
from cfs.fs.node.s3_health import FRESH_S, Health

NAMES = ("a", "b", "c", "a-disk", "b-disk", "c-disk")


def status_of(down=(), follows="", host="{}.example"):
    nodes = tuple(
        Node(
            node_id=number,
            name=name,
            role=Role.STORAGE if number > 3 else Role.META,
            host=host.format(name[0]),
            port=number,
            domain=name[0],
            state=NodeState.DOWN if name in down else NodeState.IN,
        )
        for number, name in enumerate(NAMES, 1)
    )
    cluster_map = ClusterMap(
        epoch=1,
        cluster_id=b"",
        name="n",
        site=0,
        shard_count=1,
        profile=Profile(2, 1),
        key_version=1,
        nodes=nodes,
        groups=(ShardPlacement(group=0, voters=(1, 2, 3)),),
        placement=((4, 5, 6),),
        follows=follows,
    )
    return SimpleNamespace(map=cluster_map, nodes=())


def run(story):
    return trio.run(story, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize(
    ("cluster", "reads", "writes", "may_leave"),
    [
        ({}, True, True, True),
        ({"down": ["a", "a-disk"]}, True, True, True),
        ({"down": ["b"]}, True, True, False),
        ({"down": ["b-disk"]}, True, True, False),
        ({"down": ["b-disk", "c-disk"]}, False, False, False),
        ({"down": ["b", "c"]}, False, False, False),
        ({"follows": "primary"}, True, False, False),
        ({"host": "127.0.0.1"}, True, True, False),
    ],
)
def test_the_abilities_follow_the_nodes(cluster, reads, writes, may_leave):
    async def fetch():
        return status_of(**cluster)

    async def story():
        health = Health("a-gateway", str, fetch)
        checks = (Ability.READ, False), (Ability.WRITE, False), (Ability.WRITE, True)
        return [not (await health.diagnose(*check)).fault for check in checks]

    assert run(story) == [reads, writes, may_leave]


def test_a_silent_cluster_is_asked_once_and_is_not_healthy():
    calls, stall = [], [""]

    async def fetch():
        calls.append(trio.current_time())
        return await trio.sleep_forever() if len(calls) == 1 else status_of()

    async def story():
        health = Health("gateway", lambda: stall[0], fetch)
        for _ in range(3):
            assert "no leader" in (await health.diagnose(Ability.READ, False)).fault
        assert not (await health.diagnose(Ability.SERVE, False)).fault
        await trio.sleep(FRESH_S)
        assert await health.diagnose(Ability.WRITE, False) == ("", 2)
        stall[0] = "stalled"
        assert {(await health.diagnose(one, False)).fault for one in Ability} == {"stalled"}

    run(story)
    assert len(calls) == 2
