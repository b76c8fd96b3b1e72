"""How a client's numbered operations pass through a led shard: the five stages of `led`.

Operations of one request that stay within the shard travel in one log entry; one that spans shards
runs as a transaction (`transactions.coordinator`) in its place. Numbers need not arrive in order:
an operation took effect if, and only if, the state holds its answer.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
import trio

from cfs.core.api import meta
from cfs.core.api.meta import Lease, OpResult
from cfs.core.errors import FsError, Locked, NotLeader, PlanAgain, Unavailable, from_wire
from cfs.core.ids import Ino, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import commands, mirror, read, results
from cfs.core.meta.conflict import touched
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.xattrs import VALUE_BYTES_MAX
from cfs.fs.meta.leases.latch import Key, ino_key, name_key
from cfs.fs.meta.leases.leases import Session
from cfs.fs.meta.replicas.host import Group
from cfs.fs.meta.shard.full_disk import needs_space
from cfs.fs.meta.shard.led import LedShard
from cfs.fs.meta.shard.readers import check_follower
from cfs.fs.meta.shard.reaper import reclaims
from cfs.fs.meta.transactions.coordinator import Transactions
from cfs.fs.meta.transactions.participant import NOBODY, in_doubt
from cfs.fs.meta.transactions.plan import EXCHANGE

ATTEMPTS_MAX = 64


class Mutations:
    """Executes `meta.mutate` for the shards that this node leads."""

    def __init__(self, transactions: Transactions, is_full: Callable[[Group], bool]) -> None:
        self._is_full = is_full
        self._transactions = transactions

    async def run(self, led: LedShard, peer: Any, request: meta.Mutate) -> meta.MutateReply:
        """Apply the operations, each exactly once; see `meta.Mutate`."""
        session = led.table.known(request.session, peer)
        await led.rooms.make(self._transactions.ask, request.ops)
        freezer = led.freezer
        if freezer.epoch:
            await freezer.admitted(session.session, request)
        if mirror.follows(led.group.state):
            check_follower(request.ops)
        freezer.enter()
        try:
            return await self._run(led, session, request)
        finally:
            freezer.leave()

    async def _run(self, led: LedShard, session: Session, request: meta.Mutate) -> meta.MutateReply:
        if not led.group.readable():
            await led.group.read_barrier()  # everything the old leader committed is applied now
        for op in request.ops:
            if isinstance(op, meta.Acquire) and op.more:
                await led.free_soon(session.session, op.more, of_readers=True)
        results: list[OpResult] = []
        ops = tuple(_thinned(led, session.session, op) for op in request.ops)
        request = msgspec.structs.replace(request, ops=ops)
        at = 0
        full = self._is_full(led.group)
        while len(results) < len(ops):
            start = len(results)
            first_seq = request.first_seq + start
            remote = not request.chained and self._transactions.spans(led, ops[start])
            if full and (refused := await self._refuse_for_space(led, session, request, start)):
                index = led.group.applied
                results.append(refused)
            elif remote:
                index, result = await self._run_spanning(led, session, request, start)
                results.append(result)
            else:
                stop = start + 1
                while stop < len(ops) and (
                    request.chained or not (full or self._transactions.spans(led, ops[stop]))
                ):
                    stop += 1
                index, answers = await self._run_local(
                    led, session, request, first_seq, ops[start:stop]
                )
                results.extend(answers)
            at = max(at, index)
        at = at or led.group.applied
        return meta.MutateReply(at=at, results=tuple(results), limits=led.rooms.version, full=full)

    async def _refuse_for_space(
        self, led: LedShard, session: Session, request: meta.Mutate, start: int
    ) -> OpResult | None:
        """Answer an operation with ENOSPC if it needs space; None if it is to be carried out."""
        op, seq, state = request.ops[start], request.first_seq + start, led.group.state
        if request.chained or not needs_space(state, op):
            return None
        names = dict.fromkeys(op_names(op), True)
        await led.latches.take(names)  # an earlier copy of the request may be under way
        try:
            if read.answer(state, session.session, seq) is not None:
                return None
            error = FsError(errno.ENOSPC, f"the metadata disks of shard {led.shard} are full")
            return await _refuse(led, session.session, seq, error)
        finally:
            led.latches.release(names)

    async def _run_spanning(
        self, led: LedShard, session: Session, request: meta.Mutate, start: int
    ) -> tuple[int, OpResult]:
        op, seq = request.ops[start], request.first_seq + start
        names = dict.fromkeys(op_names(op), True)
        for attempt in range(ATTEMPTS_MAX):
            await led.latches.take(names)
            try:
                answer = read.answer(led.group.state, session.session, seq)
                if answer is not None:
                    return led.group.applied, answer
                if not self._transactions.spans(led, op):
                    break  # what made it span is gone: the shard can do it alone
                result = await self._try_spanning(led, session.session, seq, op)
            finally:
                led.latches.release(names)
            if isinstance(result, OpResult):
                return led.group.applied, result
            await self._give_way(led, result, seq, attempt)
        else:
            raise Unavailable("the names stay busy; try again")
        index, answers = await self._run_local(led, session, request, seq, (op,))
        return index, answers[0]

    async def _try_spanning(
        self, led: LedShard, session: int, seq: int, op: Any
    ) -> OpResult | Locked:
        try:
            return await self._transactions.attempt(led, session, seq, op)
        except Locked as lock:
            return lock
        except FsError as error:
            return await _refuse(led, session, seq, error)

    async def _give_way(self, led: LedShard, lock: Locked, seq: int, attempt: int) -> None:
        """Wait before trying again: for the lock met, or so long that two rivals part."""
        txid, coordinator = lock.detail.get("txid", b""), lock.detail.get("coordinator", -1)
        if txid and coordinator >= 0 and txid in led.open_parts:
            await led.wait_unlocked(txid, coordinator)
        else:
            spread = (led.shard * 31 + seq * 17 + attempt * 7) % 16
            await trio.sleep(min(0.5, 0.005 * (attempt + 1) * (1 + spread)))

    async def _run_local(
        self,
        led: LedShard,
        session: Session,
        request: meta.Mutate,
        first_seq: int,
        ops: Sequence[Any],
    ) -> tuple[int, list[OpResult]]:
        names = {key: True for op in ops for key in op_names(op)}
        if request.chained:
            # in a directory delegated to the session nobody else is between checks and log; whoever
            # latched a name there waits for these very operations
            own = session.session
            names = {key: True for key in names if not led.owns(own, key[1])}
        await led.latches.take(names)
        try:
            while True:
                index, answers = await self._attempt(led, session, request, first_seq, ops)
                lock = _lock_met(answers)
                if lock is None:
                    return index, answers
                await self._give_way(led, lock, first_seq, 0)
        finally:
            led.latches.release(names)

    async def _attempt(
        self,
        led: LedShard,
        session: Session,
        request: meta.Mutate,
        first_seq: int,
        ops: Sequence[Any],
    ) -> tuple[int, list[OpResult]]:
        state = led.group.state
        inos = _touched(state, ops)
        own = session.session
        acquired = {i for op in ops if isinstance(op, meta.Acquire) for i in (op.ino, *op.more)}
        await led.recalls.settled(own, acquired)
        await led.locks.make_way(own, ops)
        keys = {ino_key(i): i in acquired for i in inos if read.write_lease(state, i) != own}
        protected = [op.ino for op in ops if isinstance(op, meta.Protect)]
        keys |= {ino_key(i): True for i in protected}
        await led.latches.take(keys)
        try:
            led.table.mark_pending(own, inos)
            try:
                if await led.recalls.clear(own, inos) and not request.chained:
                    self._check_unchanged(led, ops, inos)
                if protected:  # the sender's own buffered writes are committed first, too
                    await led.recalls.recall(protected, but=NOBODY, keep=Lease.READ)
                if not led.group.is_leader:
                    raise NotLeader(f"shard {led.shard} moved", leader=led.group.leader)
                lock = in_doubt(led, _ended(state, ops)) if led.open_parts else None
                if lock is not None:
                    return led.group.applied, [OpResult(error=lock.to_wire())]
                command = commands.ClientOps(
                    session=own,
                    first_seq=first_seq,
                    acked=request.acked,
                    ops=tuple(led.locks.in_order(own, ops)),
                    chained=request.chained,
                )
                with led.reaping_now(_last_names(led, ops)) as unnamed:
                    # under a quota small files go with their last names; the reaper does the rest
                    index, (answers, *removed) = await led.propose(command, *reclaims(unnamed))
            finally:
                led.table.clear_pending(own, inos)
        finally:
            led.latches.release(keys)
        gone = {
            i
            for i, r in zip(unnamed, removed, strict=True)
            if isinstance(r, results.Reclaimed) and r.done
        }
        self._after(led, session, ops, answers, gone)
        return index, answers

    def _check_unchanged(self, led: LedShard, ops: Sequence[Any], inos: Sequence[int]) -> None:
        """Raise `Locked` when what a recalled delegation brought changes what is touched."""
        more = set(_touched(led.group.state, ops)).difference(inos)
        if more or any(self._transactions.spans(led, op) for op in ops):
            raise PlanAgain("the names changed meanwhile; try again")

    def _after(
        self,
        led: LedShard,
        session: Session,
        ops: Sequence[Any],
        answers: list[OpResult],
        gone: set[int],
    ) -> None:
        for op, answer in zip(ops, answers, strict=False):
            if answer.error is not None:
                continue
            match op:
                case meta.Create(lease=lease) if lease:
                    led.table.grant(session, answer.attrs[0].ino, lease & ~Lease.WRITE)
                case meta.Lock():
                    led.locks.applied(session.session, op)
                case meta.MakeOrphan(lease=lease):
                    led.table.grant(session, answer.attrs[0].ino, lease & ~Lease.WRITE)
                    led.orphaned(answer.attrs[0].ino)
                case meta.Link():
                    led.orphans.discard(op.ino)
                case meta.Unlink() | meta.Rmdir() | meta.Rename():
                    for attr in answer.attrs:
                        if attr.nlink == 0 and attr.ino not in gone:
                            led.orphaned(attr.ino, lingers=led.may_linger(attr))


async def _refuse(led: LedShard, session: int, seq: int, error: FsError) -> OpResult:
    """Record a refusal as an operation's answer, so that the same number cannot succeed later."""
    refusal = OpResult(error=error.to_wire())
    _, (stored,) = await led.propose(commands.Refuse(session=session, seq=seq, answer=refusal))
    return stored.answer if isinstance(stored, results.Refused) else refusal


def _thinned(led: LedShard, session: int, op: Any) -> Any:
    """Leave out of an `Acquire` what is not free to be had besides; cut what is refused for length.

    A value that is too long is refused when it is applied: so much of it as shows that is enough.
    """
    if type(op) is meta.SetXattr and len(op.value) > VALUE_BYTES_MAX:
        return msgspec.structs.replace(op, value=op.value[: VALUE_BYTES_MAX + 1])
    if not isinstance(op, meta.Acquire) or not op.more:
        return op
    table, state = led.table, led.group.state
    if table.unasserted or led.open_parts:
        return msgspec.structs.replace(op, more=())
    more = tuple(
        i
        for i in op.more
        if shard_of(Ino(i)) == led.shard
        and read.write_lease(state, i) in {None, session}
        and table.free(i, session)
        and not led.recalls.running(session, i)
    )
    return msgspec.structs.replace(op, more=more)


def _touched(state: Reader, ops: Sequence[Any]) -> tuple[int, ...]:
    return tuple(sorted({ino for op in ops for ino in touched(state, op).inos}))


def op_names(op: Any) -> Iterable[Key]:
    """Give the latch keys of the names an operation touches."""
    return dict.fromkeys(name_key(*name) for name in OPERATIONS[type(op)].names(op))


def _ended(state: Reader, ops: Sequence[Any]) -> list[int]:
    """List the directories that would go, or be replaced."""
    names = [name for op in ops for name in OPERATIONS[type(op)].ends(op)]
    entries = [_entry(state, *name) for name in names]
    return [e.ino for e in entries if e is not None and e.kind == stat.S_IFDIR]


def _last_names(led: LedShard, ops: Sequence[Any]) -> list[int]:
    """List the files that would lose their last name and must give their quota back at once."""
    if not led.rooms.version:
        return []
    inos: list[int] = []
    for op in ops:
        match op:
            case meta.Unlink():
                entry = _entry(led.group.state, op.parent, op.name)
            case meta.Rename(flags=flags) if not flags & EXCHANGE:
                entry = _entry(led.group.state, op.new_parent, op.new_name)
            case _:
                continue
        attr = entry.attr if entry is not None else None
        if attr is not None and attr.nlink == 1 and not led.may_linger(attr):
            inos.append(attr.ino)
    return inos


def _entry(state: Reader, parent: int, name: bytes) -> meta.Entry | None:
    try:
        return read.lookup(state, parent, name)
    except FsError:
        return None  # the operation itself will say so


def _lock_met(answers: list[OpResult]) -> Locked | None:
    for answer in answers:
        if answer.error is not None and answer.error[0] == Locked.code:
            error = from_wire(answer.error)
            assert isinstance(error, Locked)
            return error
    return None
