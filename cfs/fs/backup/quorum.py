"""Recovers from a lost quorum by making one surviving metadata node the only voter.

The node continues from its own log and state. Changes that only the lost nodes had are lost.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from cfs.core.errors import Refused
from cfs.core.ids import ROOT_GROUP, ShardId, group_of
from cfs.core.kv import MemoryStore
from cfs.core.raft.membership import encode_config
from cfs.core.raft.message import Config, EntryKind
from cfs.core.root import records
from cfs.core.root.records import NodeRecord
from cfs.fs.backup.format import (
    DIGEST_MASK,
)
from cfs.fs.backup.restore import rewrite_root
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.group_record import (
    GroupRecord,
    encode_group,
    meta_key,
    pack_slot,
    record_hash,
)
from cfs.fs.meta.state.state import GroupState, State


def require_all_groups(name: str, held: Collection[int], shard_count: int) -> None:
    """Raise Refused unless the surviving node has a replica of the root group and every shard."""
    groups = (ROOT_GROUP, *(group_of(ShardId(shard)) for shard in range(shard_count)))
    if missing := ", ".join(str(group) for group in groups if group not in held):
        raise Refused(
            f"{name} has no replica of group {missing}, so it cannot recover the whole file "
            "system; try another surviving node, or restore a backup with 'cfs admin restore'"
        )


def make_sole_voter(log: Wal, store: LmdbStore, state: State, node_id: int) -> None:
    """Rewrite a stopped node's log and state to make it the only voter of its Raft groups."""
    config = Config(voters=(node_id,))
    writes: list[tuple[bytes, bytes | None]] = []
    for number, replayed in log.replayed.items():
        entries = tuple(
            msgspec.structs.replace(e, data=encode_config(config))
            if e.kind is EntryKind.CONFIG
            else e
            for e in replayed.entries
        )
        snapshot = msgspec.structs.replace(replayed.snapshot, config=config)
        batch = [Record(Kind.RESET, number, snapshot), Record(Kind.STATE, number, replayed.state)]
        if entries:
            batch.append(Record(Kind.ENTRIES, number, entries))
        log.write([*batch, Record(Kind.DOUBT, number, False)])
        held = state.groups.get(number)
        if held is not None:
            kept = msgspec.structs.replace(held.record(), config=config)
            if number == ROOT_GROUP:
                kept = _remove_other_nodes(held, kept, node_id, writes)
            writes.append((meta_key(number), encode_group(kept)))
    store.write(writes, sync=True)


def _remove_other_nodes(
    group: GroupState, record: GroupRecord, node_id: int, writes: list[tuple[bytes, bytes | None]]
) -> GroupRecord:
    """Remove the other metadata nodes from the cluster state.

    Return the updated Raft group record.
    """
    before = dict(group.scan(b"\0", b"\xff"))
    after = MemoryStore()
    after.write(before.items(), sync=False)
    node_record = records.get(after, NodeRecord, records.number_key(records.NODE_PREFIX, node_id))
    if node_record is None:
        return record  # the root group has not been flushed yet, so its log holds everything
    rewrite_root(after, node_record.node, None)
    total = int.from_bytes(record.digest, "little")
    for key in [k for k in before if after.get(k) is None]:
        total -= record_hash(key, before[key])
        writes.append((pack_slot(group.slot) + key, None))
    for key, value in after.scan(b"\0", b"\xff"):
        old = before.get(key)
        if old != value:
            total += record_hash(key, value) - (0 if old is None else record_hash(key, old))
            writes.append((pack_slot(group.slot) + key, value))
    return msgspec.structs.replace(record, digest=(total & DIGEST_MASK).to_bytes(16, "little"))
