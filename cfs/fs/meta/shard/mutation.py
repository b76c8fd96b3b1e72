"""Executes a client's sequence-numbered mutations on a metadata shard leader.

`leader` describes the five stages.

Operations of one request that stay within the shard travel in one log entry; one that spans shards
runs as a transaction (`transactions.coordinator`) in its place. Numbers need not arrive in order:
an operation took effect if, and only if, the state holds its answer.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.locking import BLANKET
from cfs.core.api.meta import Lease, OpResult
from cfs.core.errors import FsError, Locked, NotLeader, PlanAgain, Refused, Unavailable, from_wire
from cfs.core.ids import Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.leases.leader import needs_latch
from cfs.core.meta import commands, lost_delegations, read, results, secondary, visibility
from cfs.core.meta.conflict import touched
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.xattrs import VALUE_BYTES_MAX
from cfs.fs.kv.prefetch import rehearse, rehearse_each
from cfs.fs.meta.leases.latch import Key, ino_key, name_key
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard import confinement, tentative
from cfs.fs.meta.shard.confined_operations import ConfinedOperations, check_request
from cfs.fs.meta.shard.exclusion import Exclusion
from cfs.fs.meta.shard.full_disk import needs_space
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.shard.readers import check_secondary
from cfs.fs.meta.shard.reaper import reclaims
from cfs.fs.meta.transactions.coordinator import Transactions
from cfs.fs.meta.transactions.participant import NO_SESSION, in_doubt, unfinished
from cfs.fs.meta.transactions.plan import EXCHANGE

ATTEMPTS_MAX = 64


class Mutations:
    """Executes clients' mutation requests (`meta.mutate`) in the shards that this node leads."""

    def __init__(
        self,
        transactions: Transactions,
        is_full: Callable[[Group], bool],
        shard_count: Callable[[], int],
    ) -> None:
        self._confined = ConfinedOperations(transactions, shard_count)
        self._is_full = is_full
        self._transactions = transactions

    async def run(self, leader: ShardLeader, peer: Any, request: meta.Mutate) -> meta.MutateReply:
        """Apply a client's batch of metadata operations, each exactly once.

        See `meta.Mutate`.
        """
        session = leader.table.require_session(request.session, peer)
        check_request(request, peer.scope)
        _check_unexpired(leader, request)
        sent = request.ops
        if confinement.visible_volume(leader, peer) is not None:
            request = await self._confined.admit(leader, peer.scope, request)
        await rehearse_each(
            partial(self._read_for_checks, leader, session, request), range(len(request.ops))
        )
        await leader.quota_shares.ensure(self._transactions.call, request.ops)
        if leader.freezer.epoch:
            await leader.freezer.admitted(session.session, peer.scope.volume, request)
        if secondary.is_secondary(leader.group.state):
            check_secondary(sent)
        return await self._run(leader, session, request)

    def _read_for_checks(
        self, leader: ShardLeader, session: Session, request: meta.Mutate, at: int
    ) -> None:
        """Read the records that decide what an operation has to wait for, and where it runs."""
        state, op, seq = leader.group.state, request.ops[at], request.first_seq + at
        if 0 <= seq < 1 << 63 and (answer := read.answer(state, session.session, seq)):
            for attr in answer.attrs:  # `_after` also runs for a repeated request
                leader.recalls.read_records(attr.ino)
        for ino in (*touched(state, op).inos, *(op.inos if type(op) is meta.Release else ())):
            leader.recalls.read_records(ino)
        _last_names(leader, (op,))
        if not request.chained and not (at and self._starts_entry(leader, session, op)):
            self._transactions.spans(leader, op)

    async def _run(
        self, leader: ShardLeader, session: Session, request: meta.Mutate
    ) -> meta.MutateReply:
        if not leader.group.readable():
            await leader.group.read_barrier()  # everything the old leader committed is applied now
        for op in request.ops:
            if isinstance(op, meta.Acquire) and op.more:
                await leader.free_soon(session.session, op.more, of_readers=True)
        _keep_reads(leader, session, request.ops)
        full = self._is_full(leader.group)
        if (scope := session.peer.scope).tenant:
            leader.reserve_shares.charge(scope.volume, request.ops, full=full)
        if request.tentative:
            request = tentative.settle(leader, session, request, full=full)
        results: list[OpResult] = []
        ops = tuple(_trimmed(leader, session.session, op) for op in request.ops)
        request = msgspec.structs.replace(request, ops=ops)
        at = 0
        while len(results) < len(ops):
            start = len(results)
            first_seq = request.first_seq + start
            remote = not request.chained and self._transactions.spans(leader, ops[start])
            if full and (refused := await self._refuse_for_space(leader, session, request, start)):
                index = leader.group.applied
                results.append(refused)
            elif remote:
                with leader.contention.waiting(session.session, ops=(ops[start],)):
                    index, result = await self._run_spanning(leader, session, request, start)
                results.append(result)
            else:
                stop = start + 1
                while stop < len(ops) and (
                    request.chained or not (full or self._starts_entry(leader, session, ops[stop]))
                ):
                    stop += 1
                may_wait = () if request.chained else ops[start:stop]
                with leader.contention.waiting(session.session, ops=may_wait):
                    index, answers = await self._run_local(
                        leader, session, request, first_seq, ops[start:stop]
                    )
                results.extend(answers)
            at = max(at, index)
        at = at or leader.group.applied
        return meta.MutateReply(
            at=at,
            results=tuple(results),
            limits=leader.quota_shares.version,
            full=full,
            loaded=leader.spreader.is_loaded(),
        )

    def _starts_entry(self, leader: ShardLeader, session: Session, op: Any) -> bool:
        """Return whether an operation spans shards, or a tenant could make that slow to decide."""
        moves = type(op) is meta.Rename and op.parent != op.new_parent
        return (moves and session.peer.scope.tenant) or self._transactions.spans(leader, op)

    async def _refuse_for_space(
        self, leader: ShardLeader, session: Session, request: meta.Mutate, start: int
    ) -> OpResult | None:
        """On a full metadata disk, fail an operation with ENOSPC if it needs space.

        Returns None if the operation is to be carried out.
        """
        op, seq, state = request.ops[start], request.first_seq + start, leader.group.state
        if request.chained or not needs_space(state, op):
            return None
        names = dict.fromkeys(op_names(op), True)
        await leader.latches.take(names)  # an earlier copy of the request may be in flight
        try:
            if read.answer(state, session.session, seq) is not None:
                return None
            error = FsError(errno.ENOSPC, f"the metadata disks of shard {leader.shard} are full")
            return await _refuse(leader, session.session, seq, error)
        finally:
            leader.latches.release(names)

    async def _run_spanning(
        self, leader: ShardLeader, session: Session, request: meta.Mutate, start: int
    ) -> tuple[int, OpResult]:
        op, seq = request.ops[start], request.first_seq + start
        names = dict.fromkeys(op_names(op), True)
        for attempt in range(ATTEMPTS_MAX):
            await leader.latches.take(names)
            try:
                # After a wait, or an earlier operation of the batch, a name may have another inode.
                await rehearse(self._read_for_checks, leader, session, request, start)
                answer = read.answer(leader.group.state, session.session, seq)
                if answer is not None:
                    return leader.group.applied, answer
                if not self._transactions.spans(leader, op):
                    break  # it no longer spans shards
                _check_unexpired(leader, request)
                result = await self._try_spanning(leader, session.session, seq, op)
            finally:
                leader.latches.release(names)
            if isinstance(result, OpResult):
                return leader.group.applied, result
            await self._back_off(leader, result, seq, attempt)
        else:
            raise Unavailable("the directory entries are still locked; try again")
        index, answers = await self._run_local(leader, session, request, seq, (op,))
        return index, answers[0]

    async def _try_spanning(
        self, leader: ShardLeader, session: int, seq: int, op: Any
    ) -> OpResult | Locked:
        try:
            return await self._transactions.attempt(leader, session, seq, op)
        except Locked as lock:
            return lock
        except FsError as error:
            return await _refuse(leader, session, seq, error)

    async def _back_off(self, leader: ShardLeader, lock: Locked, seq: int, attempt: int) -> None:
        """Wait before retrying a metadata operation that a transaction's lock blocked.

        It waits for the conflicting lock, or for a staggered back-off.
        """
        txid, coordinator = lock.detail.get("txid", b""), lock.detail.get("coordinator", -1)
        if txid and coordinator >= 0 and txid in leader.open_parts:
            await leader.wait_unlocked(txid, coordinator)
        else:
            spread = (leader.shard * 31 + seq * 17 + attempt * 7) % 16
            await trio.sleep(min(0.5, 0.005 * (attempt + 1) * (1 + spread)))

    async def _run_local(
        self,
        leader: ShardLeader,
        session: Session,
        request: meta.Mutate,
        first_seq: int,
        ops: Sequence[Any],
    ) -> tuple[int, list[OpResult]]:
        names = {key: True for op in ops for key in op_names(op)}
        if request.chained:
            # In a directory delegated to this session, no other operation is between its checks and
            # the log. Any holder of a latch there is waiting for these operations.
            own = session.session
            names = {key: True for key in names if not leader.owns(own, key[1])}
        await leader.latches.take(names)
        try:
            while True:
                if names and not request.chained:
                    self._check_local(leader, ops)
                index, answers = await self._attempt(leader, session, request, first_seq, ops)
                lock = _first_lock(answers)
                if lock is None:
                    return index, answers
                await self._back_off(leader, lock, first_seq, 0)
        finally:
            leader.latches.release(names)

    async def _attempt(
        self,
        leader: ShardLeader,
        session: Session,
        request: meta.Mutate,
        first_seq: int,
        ops: Sequence[Any],
    ) -> tuple[int, list[OpResult]]:
        state, planned_at = leader.group.state, leader.group.applied
        own = session.session
        inos = _touched(state, _unanswered(state, own, first_seq, ops) if request.chained else ops)
        acquired = {i for op in ops if isinstance(op, meta.Acquire) for i in (op.ino, *op.more)}
        await leader.recalls.settled(own, acquired)
        await leader.locks.expire_dead_holders(own, ops)
        keys = {
            ino_key(i): i in acquired
            for i in inos
            if needs_latch(own, read.write_lease(state, i), acquires=i in acquired)
        }
        protected = [op.ino for op in ops if isinstance(op, meta.Protect)]
        keys |= {ino_key(i): True for i in protected}
        wanted = [
            op.ino for op in ops if isinstance(op, meta.Acquire) and not leader.owns(own, op.ino)
        ]
        if not request.chained:
            _join_queues(leader, own, inos, wanted)
        async with Exclusion(leader, keys, inos, session=own, changer=own, wanted=wanted):
            if protected:  # the sender's own buffered writes are committed first, too
                await leader.recalls.recall(protected, but=NO_SESSION, keep=Lease.READ)
            await _pass_freeze(leader, ops)
            if leader.group.applied != planned_at and not request.chained:
                self._check_unchanged(leader, own, ops, [i for i in inos if ino_key(i) in keys])
            if request.versions and keys and leader.level >= levels.WRITE_GRACE:
                await _refuse_outdated(leader, own, request, first_seq, ops)
                await _pass_freeze(leader, ops)  # a refusal waits for the log
            if not leader.group.is_leader:
                raise NotLeader(f"shard {leader.shard} moved", leader=leader.group.leader)
            session.check_not_lapsed()  # a new WRITE lease would vouch for its stale cache
            _check_unexpired(leader, request)
            lock = (
                unfinished(leader, acquired) or in_doubt(leader, _removed_directories(state, ops))
                if leader.open_parts
                else None
            )
            if lock is not None:
                return leader.group.applied, [OpResult(error=lock.to_wire())]
            last_names = _last_names(leader, ops)
            command = commands.ClientOps(
                session=own,
                first_seq=first_seq,
                acked=request.acked,
                ops=tuple(leader.locks.in_order(own, ops)),
                chained=request.chained,
                volume=session.peer.scope.volume if leader.level >= levels.VOLUMES else None,
            )
            with leader.freezer.proposing(), leader.reaping_now(last_names) as unnamed:
                # Under a quota, small files are reclaimed with their last link. The reaper does the
                # rest.
                index, (answers, *removed) = await leader.propose(command, *reclaims(unnamed))
        gone = {
            i
            for i, r in zip(unnamed, removed, strict=True)
            if isinstance(r, results.Reclaimed) and r.done
        }
        self._after(leader, session, ops, answers, gone)
        if request.chained or type(ops[0]) is meta.Commit:
            session.note_stored(first_seq, len(ops))
        return index, answers

    def _check_local(self, leader: ShardLeader, ops: Sequence[Any]) -> None:
        """Force a retry if an entry came to name another shard's inode during a wait."""
        for op in ops:
            if not isinstance(op, meta.Create) and self._transactions.spans(leader, op):
                raise PlanAgain("the directory entries changed meanwhile; try again")

    def _check_unchanged(
        self, leader: ShardLeader, session: int, ops: Sequence[Any], latched: Sequence[int]
    ) -> None:
        """Force a retry if, after a wait, other clients may hold leases on an affected inode.

        A recalled delegation can change the inodes that a name refers to, and the session can lose
        a WRITE lease that stood in for the latch. Raises `Locked`.
        """
        unlatched = set(_touched(leader.group.state, ops)).difference(latched)
        is_exposed = not all(leader.owns(session, ino) for ino in unlatched)
        if is_exposed or any(self._transactions.spans(leader, op) for op in ops):
            raise PlanAgain("the directory entries changed meanwhile; try again")

    def _after(
        self,
        leader: ShardLeader,
        session: Session,
        ops: Sequence[Any],
        answers: list[OpResult],
        gone: set[int],
    ) -> None:
        for op, answer in zip(ops, answers, strict=False):
            _note_for_turns(leader, session.session, op, answer)
            if answer.error is not None:
                continue
            match op:  # the answer is another operation's if the client has reused a number
                case meta.Create(lease=lease) if lease and answer.attrs:
                    leader.grant(session, answer.attrs[0].ino, lease & ~Lease.WRITE)
                case meta.Lock():
                    leader.locks.applied(session.session, op)
                    leader.contention.locked(op.host or session.session, op)
                case meta.MakeOrphan(lease=lease) if answer.attrs and not answer.attrs[0].nlink:
                    leader.grant(session, answer.attrs[0].ino, lease & ~Lease.WRITE)
                    leader.orphaned(answer.attrs[0].ino)
                case meta.Link():
                    leader.orphans.discard(op.ino)
                case meta.Unlink() | meta.Rmdir() | meta.Rename() | meta.Store():
                    for attr in answer.attrs:
                        if attr.nlink == 0 and attr.ino not in gone:
                            leader.orphaned(attr.ino, lingers=_lingers(leader, op, attr))


def _check_unexpired(leader: ShardLeader, request: meta.Mutate) -> None:
    """Raise Refused if a gateway's successor may have answered the calls behind a request."""
    if request.expires is not None:
        (term, until_ms), now_ms = request.expires, int(trio.current_time() * 1000)
        if term != leader.term or now_ms >= until_ms:
            raise Refused("the request has expired; send it again", clock=(leader.term, now_ms))


def _keep_reads(leader: ShardLeader, session: Session, ops: Sequence[Any]) -> None:
    """Record READ leases in place of the WRITE leases that a session is about to release."""
    releases = (op for op in ops if type(op) is meta.Release and op.keeps_read)
    for ino in (ino for op in releases for ino in op.inos):
        if 0 < ino < visibility.INO_END:
            leader.table.downgrade(session, ino, read.write_lease(leader.group.state, ino))


async def _pass_freeze(leader: ShardLeader, ops: Sequence[Any]) -> None:
    """Wait while the shard is frozen. Raises EROFS if a freeze has made it a secondary's."""
    await leader.freezer.unfrozen()
    if secondary.is_secondary(leader.group.state):
        check_secondary(ops)


def _join_queues(
    leader: ShardLeader, session: int, inos: Sequence[int], wanted: Sequence[int]
) -> None:
    """Count a session among the writers of the contended inodes that it is about to change."""
    turns = leader.turns
    for ino in wanted:
        if leader.recalls.others(ino, session):
            turns.note_conflict(ino)
        turns.lock_retried(session, ino)  # or the head of the queue would wait for it
    for ino in inos:
        turns.note_writer(session, ino, wants_turn=ino in wanted)


def _note_for_turns(leader: ShardLeader, session: int, op: Any, answer: OpResult) -> None:
    """Record the entries that an operation has changed, or the outcome of a lock request."""
    if not isinstance(op, meta.Lock):
        if answer.error is None:
            leader.entry_history.applied(op, answer)
        return
    is_kept = answer.error is not None and "keeper" in from_wire(answer.error).detail
    if is_kept and op.owner != BLANKET and not op.held:
        leader.turns.lock_refused(session, op.ino)
    else:
        leader.turns.lock_retried(session, op.ino)


async def _refuse(leader: ShardLeader, session: int, seq: int, error: FsError) -> OpResult:
    """Store a refusal as an operation's reply, so that a retry of it cannot succeed later."""
    refusal = OpResult(error=error.to_wire())
    _, (stored,) = await leader.propose(commands.Refuse(session=session, seq=seq, answer=refusal))
    return stored.answer if isinstance(stored, results.Refused) else refusal


async def _refuse_outdated(
    leader: ShardLeader, session: int, request: meta.Mutate, first_seq: int, ops: Sequence[Any]
) -> None:
    """Refuse the first operation that conflicts with a change since its client lost a lease.

    `lost_delegations` decides that. The operations are chained, so the shard skips those behind it.
    The caller has recalled the other clients' leases.
    """
    state, versions, user = leader.group.state, request.versions, None
    for seq, op in enumerate(ops, first_seq):
        user = request.users.get(seq - request.first_seq, user)
        if read.answer(state, session, seq) is not None:
            continue
        affected = touched(state, op)
        for ino in affected.inos:
            if ino not in versions or leader.owns(session, ino):
                continue
            inode = read.inode(state, ino)
            if inode is None or inode.version == versions[ino]:
                continue
            names = [name for parent, name in affected.names if parent == ino]
            if not lost_delegations.is_unaffected(state, session, ino, op, names, user):
                error = FsError(errno.ESTALE, f"inode {ino} has changed since its lease was lost")
                await _refuse(leader, session, seq, error)
                return


def _trimmed(leader: ShardLeader, session: int, op: Any) -> Any:
    """Reduce a client operation to its essential parts before it enters the Raft log.

    It drops contended optional inodes from a lease request, and shortens an oversized xattr value.

    The value is refused when applied, for which one byte over the limit is enough.
    """
    if type(op) is meta.SetXattr and len(op.value) > VALUE_BYTES_MAX:
        return msgspec.structs.replace(op, value=op.value[: VALUE_BYTES_MAX + 1])
    if not isinstance(op, meta.Acquire) or not op.more:
        return op
    table, state = leader.table, leader.group.state
    if table.unasserted or leader.open_parts:
        return msgspec.structs.replace(op, more=())
    more = tuple(
        i
        for i in op.more
        if shard_of(Ino(i)) == leader.shard
        and read.write_lease(state, i) in {None, session}
        and table.of(i).is_free(session)
        and not leader.recalls.running(session, i)
    )
    return msgspec.structs.replace(op, more=more)


def _unanswered(state: Reader, session: int, first_seq: int, ops: Sequence[Any]) -> Sequence[Any]:
    """Return the operations from the first one that has no stored reply.

    A repeated request may have released a file already. It must not wait for the file's next
    writer, whose recall waits for the reply.
    """
    done = 0
    while done < len(ops) and read.answer(state, session, first_seq + done) is not None:
        done += 1
    return ops[done:]


def _touched(state: Reader, ops: Sequence[Any]) -> tuple[int, ...]:
    return tuple(sorted({ino for op in ops for ino in touched(state, op).inos}))


def op_names(op: Any) -> Iterable[Key]:
    """Return the latch keys of the directory entries that an operation touches."""
    return dict.fromkeys(name_key(*name) for name in OPERATIONS[type(op)].names(op))


def _removed_directories(state: Reader, ops: Sequence[Any]) -> list[int]:
    """List the directories that the operations would remove or replace."""
    names = [name for op in ops for name in OPERATIONS[type(op)].ends(op)]
    entries = [_entry(state, *name) for name in names]
    return [e.ino for e in entries if e is not None and e.kind == stat.S_IFDIR]


def _last_names(leader: ShardLeader, ops: Sequence[Any]) -> list[int]:
    """List the files whose last link these operations remove, to release their quota at once."""
    if not leader.quota_shares.version:
        return []
    inos: list[int] = []
    for op in ops:
        match op:
            case meta.Unlink() | meta.Store(kept_as=None):
                entry = _entry(leader.group.state, op.parent, op.name)
            case meta.Rename(flags=flags) if not flags & EXCHANGE:
                entry = _entry(leader.group.state, op.new_parent, op.new_name)
            case _:
                continue
        attr = entry.attr if entry is not None else None
        if attr is not None and attr.nlink == 1 and not _lingers(leader, op, attr):
            inos.append(attr.ino)
    return inos


def _lingers(leader: ShardLeader, op: Any, attr: meta.Attr) -> bool:
    """Return whether an inode that has lost its last name stays for calls that have just found it.

    A replaced directory always does: it is empty, and a mount cannot have such a call repeated.
    """
    return (type(op) is meta.Rename and stat.S_ISDIR(attr.mode)) or leader.may_linger(attr)


def _entry(state: Reader, parent: int, name: bytes) -> meta.DirectoryEntry | None:
    try:
        return read.lookup(state, parent, name)
    except FsError:
        return None  # the operation itself reports the error


def _first_lock(answers: list[OpResult]) -> Locked | None:
    for answer in answers:
        if answer.error is not None and answer.error[0] == Locked.code:
            error = from_wire(answer.error)
            assert isinstance(error, Locked)
            return error
    return None
