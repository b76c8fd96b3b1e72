"""Recovers from a lost quorum by making one surviving metadata node the only voter.

The node continues from its own log and state. Changes that only the lost nodes had are lost. If it
has several processes, each group continues in the one with the most recent replica.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import msgspec

from cfs.core.api.cluster import Node
from cfs.core.errors import NotFound, Refused
from cfs.core.ids import ROOT_GROUP, ShardId, group_of
from cfs.core.kv import MemoryStore
from cfs.core.mirror.lineage import Mark
from cfs.core.raft.membership import encode_config
from cfs.core.raft.message import Config, EntryKind, LogEntry
from cfs.core.root import records, restore_review
from cfs.core.root.records import NodeRecord
from cfs.fs.disk.real import RealDirectory
from cfs.fs.disk.whole import RealStateFile
from cfs.fs.kv.lmdb_store import LmdbStore
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.membership.process_directory import process_directories
from cfs.fs.meta.log.wal import Replayed, Wal
from cfs.fs.meta.log.wal_format import Kind, Record
from cfs.fs.meta.mirror import history
from cfs.fs.meta.mirror.copies import Copies
from cfs.fs.meta.mirror.sources import MirroredLog
from cfs.fs.meta.state.group_record import (
    GroupRecord,
    encode_group,
    meta_key,
    pack_slot,
)
from cfs.fs.meta.state.state import GroupState, State
from cfs.fs.meta.state.tracker import HEADER_KEY
from cfs.fs.node.processes import require_stopped
from cfs.fs.recovery.restore import replace_records, rewrite_root
from cfs.net.system import SystemClock, SystemEntropy


def require_all_groups(name: str, held: Collection[int], shard_count: int) -> None:
    """Raise Refused unless the surviving node has a replica of the root group and every shard."""
    groups = (ROOT_GROUP, *(group_of(ShardId(shard)) for shard in range(shard_count)))
    if missing := ", ".join(str(group) for group in groups if group not in held):
        raise Refused(
            f"{name} has no replica of group {missing}, so it cannot recover the whole file "
            "system; try another surviving node, or restore a backup with 'cfs admin restore'"
        )


class Survivor:
    """The logs and states of a stopped metadata node, by process id.

    Each of `record_runs` is called before anything is changed.
    """

    def __init__(
        self,
        opened: Mapping[int, tuple[Wal, State]],
        shard_processes: Mapping[int, Node],
        record_runs: Sequence[Callable[[], None]] = (),
    ) -> None:
        self._record_runs = record_runs
        self._opened = opened
        self._shard_processes = shard_processes
        found = sorted(
            (_recency(replayed), group, process)
            for process, (log, _) in opened.items()
            for group, replayed in log.replayed.items()
        )
        self._holders = {group: process for _, group, process in found}
        self.replicas = {g: opened[process][0].replayed[g] for g, process in self._holders.items()}
        """The most recent log of each Raft group. An interrupted move leaves two."""

    def make_sole_voter(self) -> None:
        """Rewrite the logs and states so that each Raft group has only one voter, on this node."""
        for record_run in self._record_runs:
            record_run()
        nodes = self._shard_processes
        moved = {g: nodes[process] for g, process in self._holders.items() if process in nodes}
        for process, (log, state) in self._opened.items():
            for group in [g for g in log.replayed if self._holders[g] != process]:
                log.write([Record(Kind.REMOVE, group, None)])
                del log.replayed[group]
            _make_sole_voter(log, state, process, moved)


@contextmanager
def open_survivor(node_directory: NodeDirectory, main_id: int = 0) -> Iterator[Survivor]:
    """Open the metadata of all processes of a stopped node. Raises Refused, Corrupt.

    `main_id` is the id of a node whose directory has no membership yet.
    """
    paths = {main_id or node_directory.membership().node_id: node_directory.path}
    nodes: dict[int, Node] = {}
    for process in process_directories(node_directory.path):
        if process.load_map() is None and (process.path / "wal").exists():
            raise Refused(
                f"{process.path} has a log but no map: copy {node_directory.path}/map there"
            )
        try:
            nodes[process.node_id] = process.node()
        except NotFound:
            continue  # removed from the cluster, but not deleted yet
        require_stopped(process.path, nodes[process.node_id].name)
        paths[process.node_id] = process.path
    with ExitStack() as stack:
        opened, record_runs = {}, []
        for node_id, path in paths.items():
            files = MirroredLog(RealDirectory(path / "wal"), Copies(SystemClock(), SystemEntropy()))
            log = stack.enter_context(closing(Wal(files)))
            state = State(stack.enter_context(closing(LmdbStore(path / "state"))))
            opened[node_id] = log, state
            start = Mark(
                {n: group.applied for n, group in state.groups.items()}, files.recovered_end
            )
            file = RealStateFile(path / history.FILE_NAME)
            record_runs.append(partial(history.record_run, file, start, files.copies.now_s()))
        yield Survivor(opened, nodes, record_runs)


def _recency(replayed: Replayed) -> tuple[int, int, int]:
    last = replayed.entries[-1] if replayed.entries else replayed.snapshot
    return last.term, last.index, len(replayed.journals)


def _make_sole_voter(log: Wal, state: State, node_id: int, moved: Mapping[int, Node]) -> None:
    """Make one process the only voter of its groups; `moved` is as for `rewrite_root`."""
    config = Config(voters=(node_id,))
    writes: list[tuple[bytes, bytes | None]] = []
    for number, replayed in log.replayed.items():
        entries = tuple(_rewritten(entry, config) for entry in replayed.entries)
        snapshot = msgspec.structs.replace(replayed.snapshot, config=config)
        batch = [Record(Kind.RESET, number, snapshot), Record(Kind.STATE, number, replayed.state)]
        if entries:
            batch.append(Record(Kind.ENTRIES, number, entries))
        log.write([*batch, Record(Kind.DOUBT, number, False)])
        held = state.groups.get(number)
        if held is not None:
            kept = msgspec.structs.replace(held.record(), config=config)
            if number == ROOT_GROUP:
                kept = _remove_other_nodes(held, kept, node_id, moved, writes)
            writes.append((meta_key(number), encode_group(kept)))
            writes.append((pack_slot(held.slot) + HEADER_KEY, None))  # forget the stored marks
    state.store.write(writes, sync=True)


def _rewritten(entry: LogEntry, config: Config) -> LogEntry:
    if entry.kind is EntryKind.CONFIG:
        return msgspec.structs.replace(entry, data=encode_config(config))
    if entry.kind is EntryKind.MARK:  # a lost entry may have moved this recovery point
        return msgspec.structs.replace(entry, kind=EntryKind.EMPTY, data=b"")
    return entry


def _remove_other_nodes(
    group: GroupState,
    record: GroupRecord,
    node_id: int,
    moved: Mapping[int, Node],
    writes: list[tuple[bytes, bytes | None]],
) -> GroupRecord:
    """Remove the other metadata nodes from the cluster state.

    Return the updated Raft group record.
    """
    after = MemoryStore()
    after.write(group.scan(b"\0", b"\xff"), sync=False)
    node_record = records.get(after, NodeRecord, records.number_key(records.NODE_PREFIX, node_id))
    if node_record is None:
        return record  # the root group has not been flushed yet, so its log holds everything
    rewrite_root(after, node_record.node, None, moved)
    reason = "the last changes of the lost metadata nodes may be missing"
    restore_review.request(after, reason, time.time_ns() // 1_000_000)
    return replace_records(group, record, after, writes)
