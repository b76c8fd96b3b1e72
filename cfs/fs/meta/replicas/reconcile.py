"""Reconciles the write-ahead log with the applied state after a crash.

The log decides which groups exist: creation and removal are its records, and LMDB follows. A state
ahead of its log comes from a snapshot that was installed while the log had not restarted yet, or
from a log that lost a tail; either way what is applied is committed, so the log restarts there.
A state behind the log's mark is damage, which the machine refuses.
"""

from __future__ import annotations

from cfs.core.raft.message import SnapshotMeta
from cfs.fs.meta.log.wal import Replayed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.state.group_record import meta_key
from cfs.fs.meta.state.state import State


def reconcile(log: Wal, state: State) -> dict[int, Replayed]:
    """Reconcile the applied state's Raft groups with the log, and return each group's log.

    Blocks. Takes `log.replayed` over.
    """
    logs, log.replayed = log.replayed, {}
    for number in [g for g in state.groups if g not in logs]:
        state.store.write([(meta_key(number), None)], sync=True)
        del state.groups[number]
    for number, replayed in logs.items():
        group_state = state.groups.get(number)
        if group_state is None:
            state.create(number, replayed.snapshot.config)
        elif _log_lacks(replayed, group_state.flushed):
            replayed.snapshot, replayed.entries = group_state.flushed, []
            log.write([Record(Kind.RESET, number, group_state.flushed)])
    return logs


def _log_lacks(replayed: Replayed, flushed: SnapshotMeta) -> bool:
    """Return whether the Raft log lacks the entry at which the state was flushed."""
    position = flushed.index - replayed.snapshot.index - 1
    if position < -1:
        return False
    if position == -1:
        return replayed.snapshot.term != flushed.term
    return position >= len(replayed.entries) or replayed.entries[position].term != flushed.term
