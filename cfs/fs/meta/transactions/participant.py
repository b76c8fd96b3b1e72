"""A shard leader's side of a cross-shard transaction: prepare, decide, finish.

Between prepare and finish, a part's directory entries and inodes are locked in the state. The
inodes also stay *pending* in the lease table under session 0, so no lease is granted that the
finish would invalidate. A prepare never waits for an entry latch, because two transactions could
deadlock; the later one must retry.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet

import trio

from cfs.core.api.meta import Attr
from cfs.core.errors import Locked, PlanAgain
from cfs.core.meta import commands, intents, results
from cfs.core.meta.conflict import inos_of, names_of
from cfs.fs.meta.leases.latch import ino_key, name_key
from cfs.fs.meta.shard.exclusion import Exclusion
from cfs.fs.meta.shard.leader import ShardLeader

NO_SESSION = 0


async def prepare(leader: ShardLeader, command: commands.TxnPrepare) -> results.Result:
    """Recall conflicting leases, then prepare this shard's part of a cross-shard transaction.

    The steps' records are locked through the log.
    """
    if command.txid in leader.open_parts:
        return await _propose(leader, command)
    names = dict.fromkeys((name_key(*name) for name in names_of(command.steps)), True)
    if not leader.latches.try_take(names):
        return results.failed(PlanAgain("a directory entry is busy; try again"))
    inos = inos_of(command.steps)
    try:
        async with _exclusion(leader, inos, session=command.session, changer=NO_SESSION):
            result = _waits(leader, command) or await _propose(leader, command)
            if isinstance(result, results.Prepared):
                leader.open_parts[command.txid] = inos
                leader.table.mark_pending(NO_SESSION, inos)
    finally:
        leader.latches.release(names)
    return result


async def mark(
    leader: ShardLeader, command: commands.MarkTree | commands.AssignClass | commands.InheritClass
) -> results.Result:
    """Recall the leases and delegations of inodes, then set their quota tree or storage class."""
    inos = command.inos if isinstance(command, commands.InheritClass) else (command.ino,)
    async with _exclusion(leader, inos, session=NO_SESSION, changer=NO_SESSION):
        return await _propose(leader, command)


async def decide(leader: ShardLeader, command: commands.TxnDecide) -> results.Result:
    """Decide a cross-shard transaction; an abort request first waits for an active coordinator."""
    if not command.commit:
        driver = leader.driving.get(command.txid)
        if driver is not None:
            await driver.wait()
        return await _decided(leader, command)
    inos = inos_of(command.steps)
    async with _exclusion(leader, inos, session=command.session, changer=command.session):
        return _waits(leader, command) or await _decided(leader, command)


def _exclusion(
    leader: ShardLeader, inos: Sequence[int], *, session: int, changer: int
) -> Exclusion:
    keys = {ino_key(ino): False for ino in inos}
    return Exclusion(leader, keys, inos, session=session, changer=changer)


def in_doubt(leader: ShardLeader, inos: Iterable[int], but: bytes = b"") -> Locked | None:
    """Return a `Locked` error if another cross-shard transaction holds any of these inodes.

    Only unfinished transactions count, and transaction `but` is ignored.

    Needed before removing a directory: entries moved out of it stay in the state until that
    transaction finishes, and a replica checks for emptiness before it checks for locks.
    """
    for ino in inos:
        lock = leader.locked(ino)
        if lock is not None and lock[0] != but:
            message = f"a transaction across shards holds directory {ino}"
            return Locked(message, txid=lock[0], coordinator=lock[1])
    return None


def unfinished(leader: ShardLeader, inos: AbstractSet[int]) -> Locked | None:
    """Return a `Locked` error if a prepared transaction may still change any of these inodes.

    Its finish recalls nothing, so no WRITE lease on them may be granted before it.
    """
    for txid, changed in leader.open_parts.items():
        if not inos.isdisjoint(changed) and (part := intents.intent(leader.group.state, txid)):
            message = "a transaction across shards is changing the inode"
            return Locked(message, txid=txid, coordinator=part.coordinator)
    return None


def _waits(
    leader: ShardLeader, command: commands.TxnPrepare | commands.TxnDecide
) -> results.Failed | None:
    ended = (step.ino for step in command.steps if isinstance(step, commands.Empty))
    lock = in_doubt(leader, ended, command.txid)
    return None if lock is None else results.failed(lock)


async def _decided(leader: ShardLeader, command: commands.TxnDecide) -> results.Result:
    steps = (*command.steps, *_prepared_steps(leader, command.txid))
    result = await _propose(leader, command)
    _closed(leader, command.txid)
    if isinstance(result, results.Decided):
        _note_orphans(leader, result.attrs, steps)
    return result


async def finish(leader: ShardLeader, command: commands.TxnFinish) -> results.Result:
    """Commit or abort this shard's part of a cross-shard transaction."""
    steps = _prepared_steps(leader, command.txid)
    result = await _propose(leader, command)
    _closed(leader, command.txid)
    if isinstance(result, results.Finished):
        _note_orphans(leader, result.attrs, steps)
    return result


def _closed(leader: ShardLeader, txid: bytes) -> None:
    inos = leader.open_parts.pop(txid, None)
    if inos is not None:
        leader.table.clear_pending(NO_SESSION, inos)
    event = leader.unlocked.pop(txid, None)
    if event is not None:
        event.set()


def _prepared_steps(leader: ShardLeader, txid: bytes) -> tuple[commands.Step, ...]:
    part = intents.intent(leader.group.state, txid)
    return () if part is None else part.steps


def _note_orphans(
    leader: ShardLeader, attrs: Sequence[Attr | None], steps: Sequence[commands.Step]
) -> None:
    """Report the inodes that have lost their last name. A replaced directory always lingers."""
    # Only rmdir records a name for the trash.
    replaced = {s.ino for s in steps if isinstance(s, commands.Empty) and not s.thrown_from[0]}
    for attr in attrs:
        if attr is not None and attr.nlink == 0:
            leader.orphaned(attr.ino, lingers=attr.ino in replaced or leader.may_linger(attr))


async def _propose(leader: ShardLeader, command: commands.Command) -> results.Result:
    _, (result,) = await leader.propose(command)
    return result  # type: ignore[no-any-return]


async def wait_unlocked(leader: ShardLeader, txid: bytes, timeout_s: float) -> bool:
    """Wait until a cross-shard transaction ends in this shard; return False on timeout."""
    event = leader.unlocked.setdefault(txid, trio.Event())
    with trio.move_on_after(timeout_s):
        await event.wait()
        return True
    return False
