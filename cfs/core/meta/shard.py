"""A metadata shard of the namespace: a deterministic state machine over the ordered key-value port.

One Raft entry is a batch of commands; `apply` gives a result for each. A refused command changes
nothing and its result says why. Nothing is kept between entries but what is in the keys, so any
replica, started anywhere, goes on from them. Two exceptions leave `apply`: `Corrupt` (a stored
value fails its checksum: that replica must stop and be rebuilt) and `Newer` (`cfs.core.machine`).
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable
from typing import Any

from cfs.core.errors import CfsError, Corrupt, FsError
from cfs.core.ids import ROOT_INO, serial_of
from cfs.core.kv import Writer
from cfs.core.levels import Newer
from cfs.core.machine import decode_committed
from cfs.core.meta import (
    announcing,
    attributes,
    classes,
    collection,
    index_check,
    journal,
    limiting,
    loading,
    local_snapshots,
    lost_delegations,
    name_index,
    namespace,
    orphans,
    outbox,
    packing,
    queue_journal,
    quota,
    reencryption,
    relocation,
    repair,
    secondary,
    seeding,
    sessions,
    transactions,
    trash,
    trash_index,
    tree_walks,
    trimming,
    versions,
    watching,
)
from cfs.core.meta.commands import (
    Accessed,
    Acknowledge,
    AddDeleted,
    Announce,
    ApplyStaged,
    AssignClass,
    BeginLoad,
    ClientOps,
    Collected,
    Condemn,
    CountCondemned,
    DropEntry,
    DropLeases,
    DropLocalSnapshot,
    DropSnapshot,
    EmptyTrash,
    EndLoad,
    Evict,
    ExpireSession,
    Follow,
    ForgetSession,
    GrantCredit,
    IndexNames,
    IndexTrash,
    InheritClass,
    InitShard,
    Lead,
    LoadRecords,
    MarkTree,
    Mend,
    NoteDrained,
    OpenSession,
    Pack,
    ParkSession,
    PurgeRetired,
    Reclaim,
    RecordChanges,
    RecordEarlyLosses,
    Recount,
    Reencrypt,
    Refuse,
    Reindex,
    Relocate,
    Replay,
    ReplayQueue,
    ResumeSession,
    RetireKeys,
    RevokeLeases,
    RevokeLocks,
    Seed,
    SetCaps,
    SetShardCount,
    SetTrash,
    Stage,
    StaggerSerials,
    Subscribe,
    SwapCheckpoint,
    TakeLocalSnapshot,
    TakeSnapshot,
    TxnDecide,
    TxnFinish,
    TxnForget,
    TxnPrepare,
    Unload,
    Unstage,
    WalkTrees,
    Withdraw,
    decode_batch,
)
from cfs.core.meta.draft import Draft
from cfs.core.meta.results import Done, failed

ROOT_MODE = stat.S_IFDIR | 0o755


class Shard:
    """The state machine of one metadata shard; see `cfs.core.machine.StateMachine`."""

    def __init__(self, site: int, shard: int) -> None:
        self.site = site
        self.shard = shard

    def apply(self, kv: Writer, index: int, command: bytes) -> list[Any]:
        """Apply one Raft log entry and return one result per command."""
        batch = decode_committed(decode_batch, command, index)
        draft = Draft(kv, self.site, self.shard, batch.time_ns, batch.expiry_ns)
        draft.records_writers = batch.records_writers
        results: list[Any] = []
        for item in batch.commands:
            if type(item) is ClientOps:
                results.append(sessions.run(draft, item))
            else:
                results.append(_run(draft, item))
        if not secondary.is_secondary(kv):
            trimming.step(draft)
            quota.step(draft)
            versions.step(draft)
        draft.close()
        return results


def init(draft: Draft, command: InitShard) -> Done:
    """Initialise the metadata shard and, in shard 0, create the root directory."""
    if not draft.state.inodes and not draft.state.serial:
        draft.state.counted = quota.ALL  # a new shard counts inodes as they are created
    if draft.is_local(ROOT_INO):
        draft.state.serial = max(draft.state.serial, serial_of(ROOT_INO))
        if command.root and draft.find(ROOT_INO) is None:
            root = namespace.new_inode(draft, mode=ROOT_MODE, uid=0, gid=0, parent=ROOT_INO)
            draft.set_inode(ROOT_INO, root)
    return Done()


def take_snapshot(draft: Draft, command: TakeSnapshot) -> Done:
    """Take a snapshot of the metadata shard."""
    versions.take(draft, command.epoch)
    return Done()


def drop_snapshot(draft: Draft, command: DropSnapshot) -> Done:
    """Delete a snapshot of the metadata shard."""
    versions.drop(draft, command.epoch)
    return Done()


_RUN: dict[type[Any], Callable[[Draft, Any], Any]] = {
    InitShard: init,
    OpenSession: sessions.open_session,
    ExpireSession: sessions.expire,
    ForgetSession: sessions.forget,
    DropLeases: sessions.drop_leases,
    RevokeLeases: sessions.revoke_leases,
    RecordChanges: lost_delegations.begin,
    GrantCredit: sessions.grant_credit,
    RecordEarlyLosses: sessions.record_early_losses,
    NoteDrained: sessions.note_drained,
    RevokeLocks: sessions.revoke_locks,
    ParkSession: sessions.park,
    ResumeSession: sessions.resume,
    Replay: journal.replay,
    ReplayQueue: queue_journal.replay,
    Refuse: sessions.refuse,
    Reclaim: orphans.reclaim,
    Pack: packing.pack,
    Relocate: relocation.relocate,
    Reencrypt: reencryption.reencrypt,
    RetireKeys: reencryption.retire_keys,
    Condemn: collection.condemn,
    Withdraw: collection.withdraw,
    CountCondemned: lambda draft, command: collection.count_condemned(draft, command.round),
    Collected: collection.collected,
    SetCaps: limiting.set_caps,
    MarkTree: limiting.mark,
    AssignClass: classes.assign,
    InheritClass: classes.inherit,
    Recount: limiting.recount,
    TxnPrepare: transactions.prepare,
    TxnDecide: transactions.decide,
    TxnFinish: transactions.finish,
    TxnForget: transactions.forget,
    Mend: repair.repair_inode,
    DropEntry: repair.drop_entry,
    TakeSnapshot: take_snapshot,
    DropSnapshot: drop_snapshot,
    TakeLocalSnapshot: local_snapshots.take,
    DropLocalSnapshot: local_snapshots.drop,
    PurgeRetired: local_snapshots.purge_retired,
    SetShardCount: seeding.set_shard_count,
    AddDeleted: seeding.add_deleted,
    StaggerSerials: seeding.stagger_serials,
    Seed: seeding.seed,
    BeginLoad: loading.begin,
    LoadRecords: loading.load,
    EndLoad: loading.end,
    Unload: loading.unload,
    Evict: secondary.evict,
    Stage: secondary.stage,
    ApplyStaged: secondary.apply_staged,
    SwapCheckpoint: secondary.swap_checkpoint,
    Unstage: secondary.unstage,
    Follow: secondary.follow,
    Lead: secondary.lead,
    SetTrash: trash.set_trash,
    EmptyTrash: trash.empty,
    IndexTrash: trash_index.build,
    IndexNames: name_index.build,
    Reindex: index_check.repair,
    Accessed: attributes.accessed,
    Subscribe: watching.subscribe,
    WalkTrees: tree_walks.step,
    Announce: announcing.announce,
    Acknowledge: outbox.acknowledge,
}


def _run(draft: Draft, command: Any) -> Any:
    try:
        result = _RUN[type(command)](draft, command)
        draft.commit()
    except (Corrupt, Newer):
        raise
    except CfsError as error:
        draft.rollback()
        return failed(error)
    except OverflowError as error:
        draft.rollback()
        return failed(FsError(errno.EINVAL, f"a number is out of range: {error}"))
    return result
