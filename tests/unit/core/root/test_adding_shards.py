"""Tests the root group's conditions for putting new shards into service."""

from __future__ import annotations

import pytest

from cfs.core import levels
from cfs.core.api.cluster import Node, NodeState, Profile, Role, ShardPlacement
from cfs.core.errors import Retryable
from cfs.core.kv import MemoryStore
from cfs.core.root import commands, shards
from cfs.core.root.machine import RootMachine
from cfs.core.root.map import read_map


def apply(kv, command):
    return RootMachine().apply(kv, 1, commands.encode(command)).unwrap()


@pytest.fixture
def kv():
    """The root state of a cluster with one active and one pending shard."""
    kv = MemoryStore()
    node = Node(
        node_id=1, name="m", role=Role.META, host="m", port=1, domain="m", state=NodeState.IN
    )
    create = commands.CreateCluster(
        cluster_id=bytes(16),
        name="c",
        site=0,
        shard_count=1,
        placement_count=1,
        profile=Profile(1, 0),
        ca_bundle=b"",
        created_ms=1,
        node=node,
        certificate_expires_ms=1,
        secrets={},
        volume_key=b"",
    )
    apply(kv, create)
    apply(kv, commands.SetLevel(level=levels.newest()))
    apply(kv, commands.AddShards(placement_epoch=1, groups=(ShardPlacement(group=2, voters=(1,)),)))
    return kv


def test_activation_with_the_golden_fingerprint(kv):
    assert read_map(kv).is_pending(2)
    golden = bytes.fromhex("39eed53f3fb1ad2864a115a7cf5077ae")
    apply(kv, commands.ActivateShards(count=2, next_round=1, fingerprint=golden))
    assert read_map(kv).shard_count == 2
    with pytest.raises(Retryable, match="not pending"):
        apply(kv, commands.ActivateShards(count=3, next_round=1, fingerprint=golden))


@pytest.mark.parametrize(
    "change",
    [
        commands.OpenRound(segments=(bytes(16),)),
        commands.KeepTrash(keep_s=60),
        commands.AddVolumeKey(version=2, blob=b""),
        commands.BeginSnapshot(name="s", scope=1, path="/", schedule="", now_ms=1),
        commands.BeginLocalSnapshot(name="s", scope=1, path="/", schedule="", now_ms=1),
    ],
)
def test_shards_with_outdated_state_stay_pending(kv, change):
    activate = commands.ActivateShards(count=2, next_round=1, fingerprint=shards.fingerprint(kv))
    apply(kv, change)
    with pytest.raises(Retryable, match="while the new shards were initialised"):
        apply(kv, activate)
    assert read_map(kv).shard_count == 1
