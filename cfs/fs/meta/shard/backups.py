"""A shard leader's part in full backups: reading a snapshot's records, and loading them again."""

from __future__ import annotations

from cfs.core.api import meta
from cfs.core.api.backup import LoadRecords, ReadRecords, RecordPage
from cfs.core.errors import NoSpace, from_wire
from cfs.core.ids import ROOT_INO
from cfs.core.meta import keys, loading, results, snapshot_records
from cfs.fs.kv.prefetch import rehearse
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.shard.read_barrier import NO_SESSION


async def read_records(leader: ShardLeader, request: ReadRecords) -> RecordPage:
    """Return the next records of a local snapshot."""
    await rehearse(leader.group.state.query, lambda kv: snapshot_records.read_page(kv, request))
    await leader.group.read_barrier()
    return snapshot_records.read_page(leader.group.state, request)


async def load_records(leader: ShardLeader, request: LoadRecords, *, full: bool) -> meta.Empty:
    """Add records from a backup durably. `full` says whether the metadata disks are full."""
    if full:
        raise NoSpace(f"the metadata disks of shard {leader.shard} are full: free space there")
    loading.check(request)
    _, (result,) = await leader.propose(request)
    if isinstance(result, results.Failed):
        raise from_wire(result.error)
    # The root directory is loaded last, so no client can have cached any other inode.
    if any(keys.number_at(key, 1) == ROOT_INO for key, _ in request.records):
        await leader.recalls.rehearse((ROOT_INO,))
        await leader.recalls.clear(NO_SESSION, (ROOT_INO,))
    return meta.Empty()
