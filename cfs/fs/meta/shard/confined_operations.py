"""Confines a client's operations to its volume, before they recall, latch or reserve anything.

An operation may proceed if each inode that it `reaches` exists in the caller's volume, or does not
exist and has a number that the caller reserved. No other volume can get such an inode later, so the
check holds until the operation is applied. Any other operation is replaced by a `Refusal`.

That covers transactions too: their steps follow from those inodes and from directory entries, which
never lead into another volume. The one exception, the root's `.volumes`, is refused by name.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from typing import Any

import trio
from msgspec.structs import replace

from cfs.core.api import meta
from cfs.core.api.methods import META_GETATTR, META_LOOKUP
from cfs.core.api.refusal import Refusal
from cfs.core.api.volumes import DIRECTORY, Scope
from cfs.core.errors import FsError, Malformed, Unavailable
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO, Ino, group_of, shard_of
from cfs.core.meta import reservations, visibility
from cfs.core.meta.namespace import RESERVED_MAX
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.kv.prefetch import rehearse
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.transactions.coordinator import STEP_S, Transactions

SEQUENCE_END = 1 << 62
OPERATIONS_MAX = 256
"""The most operations in a tenant's request, which is twice what a client sends."""
MORE_MAX = 1024
"""The most optional leases that one of a tenant's requests acquires; each enlarges its reply."""
NAME_BYTES_MAX = 1024
"""The length above which a tenant's name is refused without quoting it in a stored error."""
NUMBERS_PER_S = 20_000
"""The rate at which a volume's tenants may reserve inode numbers in a shard.

A shard cannot create files faster, and its numbers are never reused.
"""
NUMBERS_AHEAD_S = 4.0
_NOTHING = meta.Release(inos=())


def check_request(request: meta.Mutate, scope: Scope) -> None:
    """Raise Malformed for a request that no client sends, and that a shard must not log."""
    if not 0 <= request.first_seq < SEQUENCE_END:
        raise Malformed(f"{request.first_seq} is not the number of an operation")
    if any(type(op) is Refusal for op in request.ops):
        raise Malformed("only the leader of a shard refuses operations")
    if not scope.tenant:
        return
    if max(len(request.ops), len(request.tentative)) > OPERATIONS_MAX:
        raise Malformed(f"a request has more than {OPERATIONS_MAX} operations: send fewer at once")


class ConfinedOperations:
    """Checks the operations of confined callers in the shards that this node leads."""

    def __init__(self, transactions: Transactions, shard_count: Callable[[], int]) -> None:
        self._transactions = transactions
        self._shard_count = shard_count

    async def admit(self, leader: ShardLeader, scope: Scope, request: meta.Mutate) -> meta.Mutate:
        """Return the request with only the operations that the caller may send."""
        if not leader.group.readable():
            await leader.group.read_barrier()
        await rehearse(_read_volumes, leader, request.ops)
        allowed: dict[int, bool] = {}
        ops: list[Any] = []
        more_left = MORE_MAX
        for op in request.ops:
            checked = await self._confine_operation(leader, scope, request, op, allowed)
            if type(checked) is meta.Acquire and checked.more:
                state, more = leader.group.state, tuple(dict.fromkeys(checked.more))
                more = more[:more_left] if scope.tenant else more
                more_left = max(0, more_left - len(more))
                more = tuple(i for i in more if visibility.is_visible(state, i, scope.volume))
                checked = replace(checked, more=more)
            elif type(checked) is meta.ReserveInos and scope.tenant:
                await _pace(leader, scope.volume, checked.count)
            ops.append(checked)
        return replace(request, ops=tuple(ops))

    async def _confine_operation(
        self,
        leader: ShardLeader,
        scope: Scope,
        request: meta.Mutate,
        op: Any,
        allowed: dict[int, bool],
    ) -> Any:
        row = OPERATIONS[type(op)]
        if scope.tenant and not row.tenants(op):
            return Refusal(
                errno=errno.EPERM, message=f"a tenant may not send this {type(op).__name__}"
            )
        if scope.tenant and _longest_name(op) > NAME_BYTES_MAX:
            return Refusal(errno=errno.ENAMETOOLONG, message="the name is too long")
        names = row.names(op)
        for ino in row.reaches(op):
            if not 0 < ino < visibility.INO_END:
                allowed[ino] = False
            elif shard_of(Ino(ino)) != leader.shard and (request.chained or not names):
                continue  # the shard refuses it, whether or not it exists
            if ino not in allowed:
                allowed[ino] = await self._may_reach(leader, scope.volume, request.session, ino)
            if not allowed[ino]:
                is_unlock = type(op) is meta.Lock and op.kind == meta.LockKind.NONE
                message = visibility.missing(ino).message
                return _NOTHING if is_unlock else Refusal(errno=errno.ENOENT, message=message)
        if (ROOT_INO, DIRECTORY) in names and await self._has_volumes():
            return Refusal(errno=errno.EPERM, message="the directory of volumes is out of reach")
        return op

    async def _may_reach(self, leader: ShardLeader, volume: int, session: int, ino: int) -> bool:
        if shard_of(Ino(ino)) != leader.shard:
            return await self._volume_of(ino) == volume
        found = visibility.volume_of(leader.group.state, ino)
        if found is None:
            return reservations.covers(leader.group.state, session, volume, ino)
        return found == volume

    async def _volume_of(self, ino: int) -> int | None:
        """Ask an inode's shard for its volume, which recalls nothing; None if it does not exist."""
        shard = shard_of(Ino(ino))
        if shard >= self._shard_count():
            raise Unavailable(f"this node knows no shard {shard}; try again", taken=False)
        request = meta.GetAttr(shard=shard, session=0, ino=ino, committed=True)
        try:
            reply = await self._transactions.call(
                group_of(shard), META_GETATTR, request, timeout_s=STEP_S
            )
        except FsError as error:
            if error.errno != errno.ENOENT:
                raise
            return None
        return reply.attr.volume

    async def _has_volumes(self) -> bool:
        """Return whether the root's `.volumes` holds volumes, and is not an ordinary name."""
        shard = shard_of(ROOT_INO)
        request = meta.Lookup(
            shard=shard, session=0, parent=ROOT_INO, name=DIRECTORY, committed=True
        )
        reply = await self._transactions.call(
            group_of(shard), META_LOOKUP, request, timeout_s=STEP_S
        )
        return reply.entry is not None and await self._volume_of(reply.entry.ino) != DEFAULT_VOLUME


def _read_volumes(leader: ShardLeader, ops: Sequence[Any]) -> None:
    for op in ops:
        more = op.more[:MORE_MAX] if type(op) is meta.Acquire else ()
        for ino in (*OPERATIONS[type(op)].reaches(op), *more):
            visibility.volume_of(leader.group.state, ino)


def _longest_name(op: Any) -> int:
    names = [name for _, name in OPERATIONS[type(op)].names(op)]
    return max(map(len, (getattr(op, "name", b""), *names)))


async def _pace(leader: ShardLeader, volume: int, count: int) -> None:
    """Wait until a volume may reserve more inode numbers."""
    paid_at = leader.numbers_paid_at
    while True:
        due = paid_at.get(volume, 0.0) - NUMBERS_AHEAD_S
        if due <= trio.current_time():
            break
        await trio.sleep_until(due)
    cost_s = min(max(0, count), RESERVED_MAX) / NUMBERS_PER_S
    paid_at[volume] = max(paid_at.get(volume, 0.0), trio.current_time()) + cost_s
