"""The root group's commands that add metadata shards.

A new shard is first *pending*: its Raft group is in the cluster map, but `shard_count` does not
cover it, so nothing uses it. Its voters are the group's initial membership, and stay unchanged
until it is active. Activation succeeds only if the state that the shard has inherited is current.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import ClassVar

import msgspec

from cfs.core.api.cluster import ShardPlacement
from cfs.core.errors import Malformed, Retryable
from cfs.core.kv import Reader, Writer
from cfs.core.levels import SHARD_GROWTH
from cfs.core.root import records
from cfs.core.root.command import Command
from cfs.core.root.records import ClusterRecord, SnapshotRecord, TrashRecord


class AddShards(Command, frozen=True, kw_only=True, tag="add_shards"):
    """Append the Raft groups of pending shards, as planned at `placement_epoch`."""

    LEVEL: ClassVar[int] = SHARD_GROWTH

    placement_epoch: int
    groups: tuple[ShardPlacement, ...]


class ActivateShards(Command, frozen=True, kw_only=True, tag="activate_shards"):
    """Raise the number of shards, unless the state that they have inherited is outdated."""

    LEVEL: ClassVar[int] = SHARD_GROWTH

    count: int
    next_round: int
    """The next garbage collection round when the ranges of deleted segments were copied."""
    fingerprint: bytes
    now_ms: int = 0


def placed_count(kv: Reader) -> int:
    """Return the number of shards, including pending ones."""
    return len(records.get_all(kv, ShardPlacement, records.GROUP_PREFIX)) - 1


def fingerprint(kv: Reader) -> bytes:
    """Return a digest of the snapshots, the trash retention and the versions of the volume keys.

    It decides the outcome of a logged command, so its definition must never change.
    """
    snapshots = [
        (record.snapshot.epoch, int(record.phase))
        for prefix in (records.SNAPSHOT_PREFIX, records.LOCAL_SNAPSHOT_PREFIX)
        for record in records.get_all(kv, SnapshotRecord, prefix)
    ]
    trash = records.get(kv, TrashRecord, records.TRASH_KEY) or TrashRecord()
    volume_keys = [name for name in records.read_secrets(kv) if name.startswith("volume/")]
    data = msgspec.msgpack.encode((snapshots, trash.keep_s, volume_keys))
    return blake2b(data, digest_size=16).digest()


def add(kv: Writer, command: AddShards) -> int:
    """Put pending shards into the cluster map, and return the number of all shards."""
    if command.placement_epoch != records.get_counters(kv).placement_epoch:
        raise Retryable("the nodes have changed since the new shards were placed")
    for number, group in enumerate(command.groups, placed_count(kv) + 1):
        if group.group != number or not group.voters:
            raise Malformed(f"Raft group {group.group} is out of sequence or has no voter")
    for group in command.groups:
        records.put_group(kv, group)
    records.bump(kv, placed=True)
    return placed_count(kv)


def activate(kv: Writer, command: ActivateShards) -> int:
    """Put pending shards into service, and return the number of shards."""
    cluster = records.get(kv, ClusterRecord, records.CLUSTER_KEY)
    assert cluster is not None
    if not cluster.shard_count < command.count <= placed_count(kv):
        raise Retryable(f"shard {command.count - 1} is not pending")
    if command.next_round != records.get_counters(kv).next_round:
        raise Retryable("garbage was collected while the new shards were initialised")
    if command.fingerprint != fingerprint(kv):
        raise Retryable("snapshots, trash or keys changed while the new shards were initialised")
    grown = msgspec.structs.replace(cluster, shard_count=command.count)
    kv.put(records.CLUSTER_KEY, records.encode(grown))
    records.bump(kv, placed=True)
    return command.count
