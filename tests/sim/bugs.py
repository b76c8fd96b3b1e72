"""Deliberate bugs that the simulator must detect, enabled only in a run's own process.

Each entry replaces a production function with a faulty one. `focus` lists the fault kinds to draw
from (empty: the seed chooses), and `plan` overrides the clients' workload mix. A bug that needs a
rare order of events names a `script` instead.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.locking import Lock, LockKind
from cfs.core.api.session import SHORT_TURN_MS, Empty
from cfs.core.errors import CfsError
from cfs.core.leases.client import Action, ClientLease
from cfs.core.leases.leader import LeaderLease
from cfs.core.meta import (
    collection,
    file_locks,
    links,
    namespace,
    relocation,
    renaming,
    sessions,
    shard,
    transactions,
)
from cfs.core.meta import locks as meta_locks
from cfs.core.meta.results import Finished
from cfs.core.raft import message as raft
from cfs.core.raft import quorum
from cfs.core.raft.leadership import Leadership
from cfs.core.raft.log import Log
from cfs.core.raft.machine import Machine
from cfs.fs.client import contents, directories
from cfs.fs.client.buffers import journal as client_journal
from cfs.fs.client.buffers.writeback import Writeback
from cfs.fs.client.client import Client
from cfs.fs.client.files import Files
from cfs.fs.client.inodes.cache import Cache
from cfs.fs.client.leases import lock_table
from cfs.fs.client.leases.locked_changes import LockedChanges
from cfs.fs.client.leases.recall import Recalls as ClientRecalls
from cfs.fs.client.leases.states import Leases as ClientLeases
from cfs.fs.client.loans import Loan
from cfs.fs.client.locking import Locking
from cfs.fs.client.programs import Programs
from cfs.fs.client.shards.session import Session
from cfs.fs.data.fetcher import Fetcher
from cfs.fs.data.sender import Sender
from cfs.fs.disk.memory import MemoryFile
from cfs.fs.meta.journal import replayer
from cfs.fs.meta.leases import leases, revocations
from cfs.fs.meta.leases.entry_history import EntryHistory
from cfs.fs.meta.leases.recalls import Recalls
from cfs.fs.meta.log.log_writer import LogWriter
from cfs.fs.meta.log.wal import Wal
from cfs.fs.meta.replicas import group as meta_group
from cfs.fs.meta.shard import leader, mutation, reaper
from cfs.fs.meta.shard.freezer import Freezer
from cfs.fs.meta.shard.read_barrier import ReadBarrier
from cfs.fs.meta.state.state import State
from cfs.fs.meta.transactions import plan
from cfs.fs.root.sites.source import Source
from cfs.fs.root.storage.segments.collector import Collector
from cfs.fs.root.storage.segments.compactor import Compactor
from cfs.fs.store.fragment_log import FragmentLog
from tests.sim import next_version
from tests.sim.engine import CURRENT

POWER = ("power", "power_metas", "power_all", "power_in_call", "power_lagging")
CUTS = ("split", "one_way", "freeze", "bridge")


@dataclasses.dataclass(frozen=True)
class Bug:
    """A deliberately injected bug, with the faults and workload that expose it."""

    name: str
    what: str
    apply: Callable[[], None]
    focus: tuple[str, ...] = ()
    plan: dict[str, Any] = dataclasses.field(default_factory=dict)
    work_s: float = 0.0
    length_s: float = 0.0
    """Duration of each injected fault in seconds; 0 selects random durations."""
    sites: bool = False
    pairs: bool = False
    """Whether `focus` names features instead of faults; see `tests.sim.pairs.bugs`."""
    seed: int = 1
    """The seed to try first. It once detected the bug, and keeps its faults as the code changes."""
    script: str = ""
    steps: tuple[Any, ...] = ()
    """The steps of a run of pairs, in place of random ones."""
    finds: str = ""
    """A regular expression for the violation that the bug must cause."""


BUGS: dict[str, Bug] = {}


def bug(
    what: str,
    *focus: str,
    work_s: float = 0.0,
    length_s: float = 0.0,
    sites: bool = False,
    pairs: bool = False,
    seed: int = 1,
    script: str = "",
    steps: tuple[Any, ...] = (),
    finds: str = "",
    **plan: Any,
) -> Callable[[Callable[[], None]], Callable[[], None]]:
    """Return a decorator that registers a deliberate bug which the simulator must detect."""

    def register(apply: Callable[[], None]) -> Callable[[], None]:
        BUGS[apply.__name__] = Bug(
            apply.__name__,
            what,
            apply,
            focus,
            plan,
            work_s,
            length_s,
            sites,
            pairs,
            seed,
            script,
            steps,
            finds,
        )
        return apply

    return register


# --- durability of metadata


@bug(
    "the write-ahead log is not synced",
    script="directed.the_metadata_node_loses_power",
    finds="the (log|name) is lost",
)
def wal_not_synced() -> None:
    def put(self: Any, parts: Any, records: Any) -> None:
        self._file.append(parts)
        self._offset += sum(map(len, parts))
        self._sizes[self._sequence] = self._offset
        self._batch += 1
        for record in records:
            self._track(record, self._sequence)

    Wal._put = put  # type: ignore[method-assign]


@bug(
    "the page cache is trusted after a failed sync",
    script="directed.a_sync_fails_before_a_power_loss",
    finds="Corrupt: .*wal-",
)
def page_cache_trusted() -> None:
    MemoryFile.read_stored = MemoryFile.pread  # type: ignore[method-assign]


@bug(
    "a follower acknowledges before its save is durable",
    "power_lagging",
    tree=0,
    finds="not logged .* AppendReply",
)
def acknowledged_before_saved() -> None:
    original = meta_group.Group._defer

    def defer(self: Any, number: int, effect: Any) -> None:
        if type(effect) is raft.Send and type(effect.message) is raft.AppendReply:
            self._host.outbox.add(effect.message)
        else:
            original(self, number, effect)

    meta_group.Group._defer = defer  # type: ignore[method-assign]


@bug("an entry counts as committed when one node has it", "split", length_s=4.0, seed=2)
def committed_by_one() -> None:
    quorum.majority_value.__code__ = (
        lambda voters, value_of: max([value_of(voter) for voter in voters], default=1 << 62)
    ).__code__


@bug("the vote is not persisted", "hand_over", finds="not logged .* VoteReply")
def vote_forgotten() -> None:
    original = LogWriter.save

    def save(self: Any, group: Any, save_: Any) -> None:
        state = msgspec.structs.replace(save_.state, vote=0)
        original(self, group, msgspec.structs.replace(save_, state=state))

    LogWriter.save = save  # type: ignore[method-assign]


@bug("a conflicting tail of a follower's log is kept", *CUTS, "kill", seed=2)
def tail_kept() -> None:
    Log.truncate = lambda self, index: None  # type: ignore[method-assign]


@bug("a flush to the state store leaves out every eighth record", *POWER)
def flush_leaves_out() -> None:
    original = State.commit_flush

    def commit_flush(self: Any) -> None:
        store = self.store

        class Lossy:
            @staticmethod
            def write(changes: Any, *, sync: bool) -> None:
                kept = [c for n, c in enumerate(changes) if n % 8 != 3 or c[0][:2] == b"\xff\xff"]
                store.write(kept, sync=sync)

        self.store = Lossy()
        try:
            original(self)
        finally:
            self.store = store

    State.commit_flush = commit_flush  # type: ignore[method-assign]


@bug("replicas apply differently: one node's clock enters the state", finds="replicas differ")
def apply_not_deterministic() -> None:
    original = links.change_entries

    def change_entries(draft: Any, ino: int, **rest: Any) -> Any:
        attr = original(draft, ino, **rest)
        inode = draft.find(ino)
        mark = CURRENT.get().serial
        draft.set_inode(ino, msgspec.structs.replace(inode, generation=inode.generation + mark))
        return attr

    links.change_entries = change_entries


# --- reads and leases


@bug(
    "a leader reads without a lease",
    script="directed.a_deposed_leader_resumes",
    finds="a deposed leader reads",
)
def lease_not_judged() -> None:
    meta_group.Group.readable = lambda self: self.is_leader  # type: ignore[method-assign]


@bug(
    "the leader's lease never expires",
    script="directed.a_deposed_leader_resumes",
    finds="a deposed leader reads",
)
def lease_endless() -> None:
    Leadership.lease_holds = lambda self: True  # type: ignore[method-assign]


@bug("recalls of leases are not sent")
def recall_dropped() -> None:
    async def clear(self: Any, session: int, inos: Any) -> None:
        await trio.lowlevel.checkpoint()

    Recalls.clear = clear  # type: ignore[method-assign]


@bug("read leases are not recalled, only write leases")
def readers_not_recalled() -> None:
    original = Recalls._holders

    def holders(self: Any, inos: Any, but: int, *, readers: bool) -> Any:
        return original(self, inos, but, readers=False)

    Recalls._holders = holders  # type: ignore[method-assign]


@bug("a recall is acknowledged before the client has flushed and invalidated")
def recall_answered_early() -> None:
    original = ClientRecalls._release

    async def give_back(self: Any, ino: int, closed: Any, **how: bool) -> None:
        self._client.nursery.start_soon(lambda: original(self, ino, closed, **how))
        await trio.lowlevel.checkpoint()

    ClientRecalls._release = give_back  # type: ignore[method-assign]


@bug(
    "a client trusts its leases for ever",
    "client_cut",
    work_s=9.0,
    length_s=6.0,
    file=9,
    tree=0,
    swap=0,
    files=5,
    large=0.0,
    readers=5,
)
def trusts_for_ever() -> None:
    Session.trusted = lambda self, shard: shard in self._shards  # type: ignore[method-assign]


@bug(
    "a session expires on the server earlier than on the client",
    "client_cut",
    "client_freeze",
    seed=3,
)
def expired_too_early() -> None:
    leases.Session.trusted_until = lambda self: self.renewed_at  # type: ignore[method-assign]


@bug("a new leader does not wait for sessions to reassert", "hand_over", file=9, readers=3, seed=2)
def no_grace() -> None:
    async def barrier(self: Any, session: int) -> None:
        for silent in self._table.unasserted - {session}:
            self._table.settle(silent)
        await trio.lowlevel.checkpoint()

    Recalls._barrier = barrier  # type: ignore[method-assign]


@bug(
    "a renewal lets grants in during a release",
    script="directed.a_release_is_sent_late",
    finds="WRITE lease .* not on record",
)
def release_hold_shared() -> None:

    def dropped(self: Any, newest: int) -> None:
        self.dropping = self.releasing = 0
        self.outdate(newest)

    def released(self: Any, newest: int) -> None:
        self.releasing = 0
        self.outdate(newest)

    ClientLease.dropped, ClientLease.released = dropped, released  # type: ignore[method-assign]


@bug(
    "a release keeps grants out only once its task runs",
    script="directed.a_release_is_sent_late",
    finds="WRITE lease .* not on record",
)
def release_hold_late() -> None:
    original = ClientLeases._send

    def send_release(self: Any, _newest: int, *, is_numbered: bool) -> Action:
        is_due, self.is_release_due = self.is_release_due, False
        return Action.SEND if is_due else Action.IGNORE

    async def send(self: Any, shard: int, release: Any) -> None:
        for ino in release.inos:
            self._inodes.lease(ino).releasing += 1
        await original(self, shard, release)

    ClientLease.send_release = send_release  # type: ignore[method-assign]
    ClientLeases._send = send  # type: ignore[method-assign]


# --- turns

TURNS: dict[str, Any] = {"turns": 9, "swap": 0, "large": 0.0, "workers": 1}


@bug("a recall is answered when the turn begins, not when it ends", file=3, tree=3, **TURNS)
def turn_outlives_recall() -> None:
    original = ClientRecalls.handle

    async def handle(self: Any, request: Any) -> Any:
        if max(request.turns_ms.values(), default=0) <= SHORT_TURN_MS:
            return await original(self, request)
        self._client.nursery.start_soon(original, self, request)
        return Empty()

    ClientRecalls.handle = handle  # type: ignore[method-assign]


@bug(
    "a grant on its way survives the recall of its WRITE lease",
    script="directed.a_recall_overtakes_its_grant",
    finds="WRITE lease .* not on record",
)
def grant_survives_recall() -> None:
    def outdate_reads_only(self: Any, newest: int) -> None:
        self.cutoff = newest

    ClientLease._outdate_recalled = outdate_reads_only  # type: ignore[method-assign]


@bug(
    "a turn resumes without the entries that changed under an earlier leader",
    script="directed.the_leader_changes_between_two_turns",
    finds="an entry is missing",
)
def history_gap_ignored() -> None:
    original = EntryHistory.between
    EntryHistory.between = lambda *args: original(*args) or ()  # type: ignore[method-assign]


@bug(
    "the leader forgets the READ lease of a downgrade",
    script="directed.a_client_watches_a_growing_file",
    finds="READ lease .* not on record",
)
def downgrade_not_recorded() -> None:
    original = LeaderLease.answered

    def answered(self: Any, session: int, writer: Any, *, writes: bool, downgrades: bool) -> bool:
        return original(self, session, writer, writes=writes, downgrades=False)

    LeaderLease.answered = answered  # type: ignore[method-assign]


@bug("a client takes a suspended lease into use without telling the shard", idle_s=0.005, file=9)
def resumption_not_sent() -> None:
    async def resume(self: Any, inodes: Any, _deadline: float) -> None:
        for inode in inodes:
            inode.lease.resumed(self._replies.newest + 1)

    ClientLeases.resume = resume  # type: ignore[method-assign]


@bug(
    "the locks that are held at the end of a turn are not reported",
    "client_stall",
    length_s=6.0,
    lock=9,
    file=0,
    tree=0,
    holds=0.05,
    **TURNS,
    finds="held it until",
)
def turn_locks_not_reported() -> None:
    original = lock_table.LockTable.report

    def report(self: Any, ino: int, lane: Any) -> Any:
        for record in self.of(ino).values() if self._session.turns.of_locks(ino) else ():
            record.reported = record.ranges or record.reported
        return original(self, ino, lane)

    lock_table.LockTable.report = report  # type: ignore[method-assign]


@bug(
    "a request that must not wait is refused while another client has the WRITE lease",
    lock=9,
    file=0,
    tree=0,
    **TURNS,
    finds="refused without a holder",
)
def leases_refuse_locks() -> None:
    async def take(self: Any, op: Any, record: Any, *, wait: bool) -> bool:
        if wait:
            return await original(self, op, record, wait=wait)
        await self._request(op, record, self.client.deadline())
        return True

    original, Locking._take = Locking._take, take  # type: ignore[method-assign]


# --- exactly once, transactions


@bug("a repeated request is applied again", script="directed.a_reply_is_lost", finds="gives EEXIST")
def applied_twice() -> None:
    original = sessions.run

    def run(draft: Any, command: Any) -> Any:
        before = sessions.answer
        sessions.answer = lambda kv, session, seq: None
        try:
            return original(draft, command)
        finally:
            sessions.answer = before

    sessions.run = run


@bug("a decided transaction is finished in one shard only", tree=8, bases=3, file=0)
def finished_in_part() -> None:
    original = transactions.finish

    def finish(draft: Any, command: Any) -> Any:
        if command.commit:
            part = transactions.intent(draft, command.txid)
            if part is not None and part.steps:
                cut = type(command)(txid=command.txid, commit=False, token=command.token)
                original(draft, cut)
                return Finished()
        return original(draft, command)

    for value in list(vars(shard).values()):
        if isinstance(value, dict):
            for key, function in list(value.items()):
                if function is original:
                    value[key] = finish


@bug(
    "locks of transactions are ignored",
    script="directed.a_name_is_removed_during_its_rename",
    finds="a locked name is removed",
)
def transaction_locks_ignored() -> None:
    for name in ("check_name_free", "check_ino_free"):
        setattr(meta_locks, name, lambda *_a, **_k: None)


@bug(
    "the ancestors of a rename's target are not checked",
    script="directed.a_directory_is_moved_into_itself",
    finds="subdirectory gives ok",
)
def no_ancestry() -> None:
    async def ancestry(_space: Any, _ino: int, _moved: int) -> list[Any]:
        await trio.lowlevel.checkpoint()
        return []

    plan.ancestry = ancestry
    renaming._check_ancestry = lambda *_a: None


@bug("rmdir does not check that the directory is empty", tree=8, file=0)
def rmdir_not_empty() -> None:
    namespace.check_empty = lambda *_a: None


@bug("a hard link does not raise the link count", tree=8, file=0)
def link_not_counted() -> None:
    original = links.change_links

    def change_links(draft: Any, ino: int, by: int, *more: Any, **rest: Any) -> Any:
        return original(draft, ino, min(0, by), *more, **rest)

    links.change_links = change_links


@bug("unlinked inodes are not passed to the reaper", tree=8, file=0, finds="orphans in shard")
def removed_not_reaped() -> None:
    original = mutation.Mutations._after

    def after(self: Any, leader: Any, session: Any, ops: Any, answers: Any, gone: Any) -> None:
        saved = leader.orphaned
        leader.orphaned = lambda ino, **_: None
        try:
            original(self, leader, session, ops, answers, gone)
        finally:
            leader.orphaned = saved

    mutation.Mutations._after = after  # type: ignore[method-assign]
    reaper.ORPHANS_MAX = 0  # a rescan would find them after a minute


@bug(
    "an inode can be pinned while it is being reclaimed",
    script="directed.a_file_is_opened_while_it_is_reclaimed",
    finds="an open file is gone",
)
def pinned_while_reclaimed() -> None:
    leader.ShardLeader.check_pinnable = lambda *_: None  # type: ignore[method-assign]


# --- ordering and durability of client operations


@bug(
    "fsync does not wait for the file's bytes",
    script="directed.a_client_dies_after_fsync",
    finds="synced data is lost",
)
def fsync_without_flush() -> None:
    async def fsync(self: Any, fh: int, *, datasync: bool = False) -> None:
        del datasync
        await self.client.queue.settled(self.handles.handle(fh).file.ino, self.client.deadline())

    contents.Contents.fsync = fsync  # type: ignore[method-assign]


@bug(
    "fsync of a directory does not wait for the queue",
    script="directed.a_client_dies_after_fsync_of_a_directory",
    finds="a synced name is lost",
)
def fsyncdir_without_queue() -> None:
    async def fsyncdir(self: Any, handle: int) -> None:
        del handle
        await trio.lowlevel.checkpoint()

    directories.Directories.fsyncdir = fsyncdir  # type: ignore[method-assign]


@bug(
    "a file is renamed before its bytes are committed",
    script="directed.a_client_dies_after_a_rename",
    finds="lacks its data",
)
def renamed_before_bytes() -> None:
    async def commit(self: Any, ino: int) -> None:
        await trio.lowlevel.checkpoint()

    Client.commit = commit  # type: ignore[method-assign]
    Writeback.queue_commit = lambda *_, **_options: True  # type: ignore[method-assign]


@bug("an append uses a stale file size", file=9)
def append_stale() -> None:
    original = contents.Contents.write

    async def write(self: Any, fh: int, offset: int, data: bytes, **how: Any) -> int:
        handle = self.handles.handle(fh)
        if handle.flags & contents._APPEND:
            offset = handle.file.size
            flags, handle.flags = handle.flags, handle.flags & ~contents._APPEND
            try:
                return await original(self, fh, offset, data, **how)
            finally:
                handle.flags = flags
        return await original(self, fh, offset, data, **how)

    contents.Contents.write = write  # type: ignore[method-assign]


@bug("locks never conflict", lock=9, finds="held it until")
def locks_never_conflict() -> None:
    file_locks.overlaps = lambda *_a, **_k: False


@bug(
    "a client trusts its locks after its session has expired",
    script="directed.a_silent_client_loses_a_lock",
    finds="writes under a lock",
)
def locks_kept() -> None:
    Session.trusted = lambda self, shard: True  # type: ignore[method-assign]


@bug(
    "the loss of one lock ends a session",
    script="directed.a_silent_client_loses_a_lock",
    finds="without a rival",
)
def lock_ends_session() -> None:
    revocations.LOST_LOCKS_MAX = 0


@bug(
    "a client is not told of a revocation",
    script="directed.a_reader_resumes_after_a_revocation",
    finds="stale size|READ lease .* not on record",
)
def revocation_not_told() -> None:
    leases.LeaseTable.lapse = lambda self, entry, inos: None  # type: ignore[method-assign]


@bug(
    "locks are granted locally without a blanket lock, and outlive their lease",
    script="directed.a_silent_gateway_has_granted_a_lock_itself",
    finds="two clients hold one lock",
)
def no_blanket() -> None:
    lock_table._blanket_locks = lambda ino, _kind: [Lock(ino=ino, owner=0, kind=LockKind.NONE)]


@bug(
    "a lock file is created again after its lease was lost, and its program goes on",
    script="directed.a_client_returns_with_a_queued_lock_file",
    finds="goes on without its lock",
)
def double_lock() -> None:
    async def accept(*_: Any) -> None:
        """Refuse nothing."""

    mutation._refuse_outdated = accept
    Programs.fence = lambda *_: None  # type: ignore[method-assign]


@bug(
    "a program that has lost its lock goes on changing other files",
    script="directed.a_client_returns_without_its_lock",
    finds="goes on without its lock",
)
def loser_not_fenced() -> None:
    Programs.fence = lambda *_: None  # type: ignore[method-assign]


@bug(
    "queued operations do not wait for the shard of their lock",
    script="directed.a_finished_job_returns_to_one_shard_first",
    finds="appears under another's lock",
)
def lock_shard_not_awaited() -> None:
    LockedChanges._shards_of = lambda *_: set()  # type: ignore[method-assign]


# --- data on storage nodes


@bug(
    "a fragment is acknowledged before the disk has it",
    script="directed.the_storage_nodes_lose_power_after_fsync",
    finds="data is not stored",
)
def fragment_not_synced() -> None:
    FragmentLog.sync = lambda self, log_file=None: None  # type: ignore[method-assign]


@bug(
    "a segment counts as durable when a fragment failed",
    script="directed.a_storage_node_dies_before_a_write",
    finds="data is not stored",
)
def fragments_missing() -> None:
    original = Sender._store

    async def store(self: Any, *args: Any, **rest: Any) -> bool:
        await original(self, *args, **rest)
        return True

    Sender._store = store  # type: ignore[method-assign]


@bug(
    "a condemned segment is deleted while it is referred to",
    script="directed.a_commit_arrives_before_the_condemnation",
    finds="data is not stored",
)
def deleted_early() -> None:
    original = Collector._condemn

    async def condemn(self: Any, record: Any) -> list[bytes]:
        await original(self, record)
        return list(record.segments)

    Collector._condemn = condemn  # type: ignore[method-assign]


@bug(
    "segments that are mostly dead are never compacted",
    script="directed.most_of_a_segment_is_overwritten",
    finds="space is not reclaimed",
)
def never_compacted() -> None:
    Compactor._due = lambda self: []  # type: ignore[method-assign]


@bug(
    "a relocated extent keeps its offset from the old segment",
    script="directed.most_of_a_segment_is_overwritten",
    finds="Corrupt: chunk",
)
def relocated_wrongly() -> None:
    original = relocation._changed

    def changed(segment: bytes, refs: Any, tile: Any) -> Any:
        new = original(segment, refs, tile)
        if new is tile:
            return tile
        return msgspec.structs.replace(new, at=min(tile.at, new.segment_length - new.stored))

    relocation._changed = changed


@bug(
    "unreadable data is returned as zeroes",
    "slow_link",
    "slow_disk",
    "stall",
    file=9,
    large=0.8,
    seed=3,
)
def zeroes_for_missing() -> None:
    original = Fetcher.read

    async def read(self: Any, extents: Any, offset: int, length: int) -> bytes:
        with trio.move_on_after(0.02):
            try:
                return await original(self, extents, offset, length)
            except CfsError:
                pass
        return bytes(length)

    Fetcher.read = read  # type: ignore[method-assign]


@bug(
    "references to a condemned segment are accepted",
    script="directed.a_commit_arrives_before_the_deletion",
    finds="data is not stored",
)
def condemned_accepted() -> None:
    collection.check_segments = lambda *_a: None


@bug(
    "a whole file is stored although its early upload was collected",
    script="directed.an_early_upload_stalls_until_it_is_collected",
    finds="data is not stored",
)
def collected_upload_accepted() -> None:
    collection.check_segments = lambda *_a: None


@bug(
    "leases are timed by wall clocks",
    script="directed.a_deposed_leader_resumes",
    finds="a deposed leader reads",
)
def wall_clock_leases() -> None:
    original = Machine._tick

    def tick(self: Any, now_ms: int, missed_ms: int) -> None:
        original(self, now_ms + CURRENT.get().wall.offset_ns // 1_000_000, missed_ms)

    Machine._tick = tick  # type: ignore[method-assign]


# --- journals


@bug(
    "a new leader does not ask others for their journal records",
    script="journals.the_lead_goes_to_a_replica_without_the_records",
    finds="committed.. == len.CONTENTS",
)
def journals_not_collected() -> None:
    async def collect(self: Any, _call: Any) -> Any:
        return list(self._records())

    replayer.Replayer._collect = collect  # type: ignore[method-assign]


@bug(
    "a session ends before its journals are replayed",
    script="journals.session_expiry_replays_and_drops_records",
    finds="read.. == CONTENTS",
)
def journals_not_replayed() -> None:
    replayer.POLL_S = 1000.0
    leader.ended_by = lambda _batch: None


@bug(
    "a journal record counts when the leader alone has it",
    script="journals.all_lose_power_and_the_leader_never_returns",
    finds="read.. == CONTENTS",
)
def record_without_majority() -> None:
    client_journal.majority = lambda kept: [node for node in kept if kept[node].voters]


# --- two versions


@bug(
    "a field is used before every node knows it, and dropped by those that do not",
    script="directed.a_new_field_is_used_during_an_upgrade",
    finds="replicas differ",
)
def unknown_field_dropped() -> None:
    levels.needed = lambda _message: levels.OLDEST
    Files.supports_new_features = lambda _self: True  # type: ignore[attr-defined]


@bug(
    "an entry that a replica cannot read counts as applied",
    script="directed.a_new_command_is_used_during_an_upgrade",
    finds="replicas differ",
)
def unknown_entry_applied() -> None:
    levels.needed = lambda _message: levels.OLDEST
    next_version.is_supported = lambda *_: True
    original = shard.Shard.apply

    def apply(self: Any, kv: Any, index: int, command: bytes) -> Any:
        try:
            return original(self, kv, index, command)
        except levels.Newer:
            return []

    shard.Shard.apply = apply  # type: ignore[method-assign]


# --- the native engine


@bug("extents stay lent to the engine after their lease is lost", finds="is still lent")
def loan_outlives_lease() -> None:
    original = Cache._clear

    def clear(self: Any, inode: Any) -> None:
        file, inode.file = inode.file, None
        original(self, inode)
        inode.file = file

    Cache._clear = clear  # type: ignore[method-assign]


@bug("a write leaves its range lent to the engine")
def loan_hides_write() -> None:
    Loan.withdraw_range = lambda *_: None  # type: ignore[method-assign]


# --- two sites


@bug(
    "a secondary recalls no leases before it applies a recovery point",
    sites=True,
    fault_free=True,
    finds="as secondary: .* expected",
)
def moments_not_recalled() -> None:
    async def close(self: Any, _leader: Any) -> None:
        self.closed = True

    ReadBarrier.close = close  # type: ignore[method-assign]


@bug(
    "shards are marked one at a time while writes continue",
    sites=True,
    fault_free=True,
    shards=3,
    finds="both the source and the target|have gaps",
)
def moment_not_held() -> None:
    async def hold(self: Any, _leader: Any, epoch: int) -> None:
        self.epoch = epoch

    async def remember(self: Any, number: int) -> None:
        await trio.sleep(0.8 * (self._group.group % 2))
        await self._group.mark(number)

    Freezer.hold, Freezer.mark_recovery_point = hold, remember  # type: ignore[method-assign]


@bug(
    "the old primary keeps accepting writes after a failover",
    sites=True,
    fault_free=True,
    forced=True,
    finds="still accepts writes",
)
def taken_over_unheard() -> None:
    async def stop(*_: Any) -> None:
        await trio.lowlevel.checkpoint()

    Source._stop = stop  # type: ignore[method-assign]
