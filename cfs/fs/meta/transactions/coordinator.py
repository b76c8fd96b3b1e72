"""Coordinates cross-shard operations on the leader of the coordinating shard.

This is two-phase commit with every step in a Raft log. The other shards *prepare* their parts. The
coordinator *decides*, with its own part and the client's result in the same entry. The others
*finish*, and all *forget*. Any shard may abort until the decision is in the log, and any shard can
finish afterwards. The client gets its reply when every part is finished, so its change is visible
everywhere.

A request that hits a lock waits briefly for the coordinator and then resolves the transaction
itself (`resolve`). Each leader's scan (`recover`) does the same for locks that no request hits.
"""

from __future__ import annotations

import contextlib
import errno
import stat
from collections.abc import Callable
from typing import Any

import msgspec
import trio

from cfs.core import levels
from cfs.core.api import meta
from cfs.core.api.meta import Attr, DirectoryEntry, Lease, OpResult
from cfs.core.api.methods import (
    META_GETATTR,
    META_INTERNAL,
    META_LOOKUP,
    Internal,
    Method,
    ReplyT,
    RequestT,
)
from cfs.core.errors import (
    CfsError,
    DeadlineExceeded,
    FsError,
    Locked,
    PlanAgain,
    Retryable,
    Unavailable,
    from_wire,
)
from cfs.core.ids import Ino, ShardId, group_of, shard_of
from cfs.core.kv import Reader
from cfs.core.meta import (
    commands,
    entries,
    places,
    queries,
    read,
    receipts,
    results,
    secondary,
    seeding,
    trash,
    tree_walks,
    watching,
)
from cfs.core.meta.commands import Adjust, Attach, CheckPlaces
from cfs.core.meta.conflict import has_remote_ancestors, inos_of, touched
from cfs.core.meta.event_queries import GetPlaces
from cfs.core.meta.operations import OPERATIONS
from cfs.fs.kv.prefetch import rehearse, restarting
from cfs.fs.meta.shard.leader import ShardLeader
from cfs.fs.meta.transactions import participant
from cfs.fs.meta.transactions.leaders import Leaders
from cfs.fs.meta.transactions.plan import NOREPLACE, Plan, home_of_directory, plan
from cfs.net.log import LOG
from cfs.net.periodic import run_periodically

STEP_S = 30.0
RESOLVE_AFTER_S = 2.0
"""How long a request waits on a cross-shard transaction's lock before resolving it."""


class Transactions:
    """Coordinates cross-shard transactions and resolves abandoned ones."""

    def __init__(
        self, *, shard_count: Callable[[], int], leader_of: Callable[[int], ShardLeader]
    ) -> None:
        self.leaders: Leaders
        self._shard_count = shard_count
        self._leader_of = leader_of

    async def call(
        self, group: int, method: Method[RequestT, ReplyT], request: RequestT, *, timeout_s: float
    ) -> ReplyT:
        """Call the leader of a Raft group; see `Leaders.call`."""
        return await self.leaders.call(group, method, request, timeout_s=timeout_s)

    def spans(self, leader: ShardLeader, op: Any) -> bool:
        """Return whether an operation currently involves any other shard."""
        if isinstance(op, meta.Create):
            return stat.S_ISDIR(op.mode) and not op.ino and self._home(leader, op) != leader.shard
        if not OPERATIONS[type(op)].names(op):
            return False
        if touched(leader.group.state, op).shards - {leader.shard}:
            return True
        return isinstance(op, meta.Rename) and has_remote_ancestors(leader.group.state, op)

    def _home(self, leader: ShardLeader, op: meta.Create) -> int:
        if not leader.spreader.spreads(op.parent):
            return leader.shard
        return home_of_directory(op.parent, op.name, self._shard_count())

    async def attempt(self, leader: ShardLeader, session: int, seq: int, op: Any) -> OpResult:
        """Make one attempt at a cross-shard operation.

        Raises FsError (its final result), Locked (plan again) or Retryable.

        Planning reads are not atomic. An error is final only if the records behind it are
        unchanged; otherwise they may never have held at the same time. An error that `op` can never
        return only means that the plan is stale.
        """
        if request_id := receipts.request_id_of(op):
            await restarting(receipts.check_new, leader.group.state, request_id)
        # Recall other sessions' delegations first, so that the plan sees all changes.
        here = [i for i in touched(leader.group.state, op).inos if not leader.owns(session, i)]
        await leader.recalls.recall(here, but=session, keep=Lease.READ)
        home = self._home(leader, op) if isinstance(op, meta.Create) else leader.shard
        if isinstance(op, meta.Create) and home == leader.shard:
            raise PlanAgain("the new directory stays in its parent's shard after all")
        space = _NamespaceReader(leader, self.leaders, session)
        try:
            txn_plan = await plan(space, op, home)
            if not txn_plan.order:
                return OpResult()
            if isinstance(op, meta.Unlink):
                await _hide_annex(leader.group.state, space, op, txn_plan)
            if leader.level >= levels.NOTIFICATIONS:
                await _add_relinks(space, op, home, txn_plan)
            await leader.recalls.rehearse(inos_of(txn_plan.steps.get(leader.shard, ())))
            await space.wait_for_writers(txn_plan)
            result = await self._begin(leader, session, seq, txn_plan, request_id)
        except FsError as error:
            if _is_impossible(op, error) or await space.changed():
                message = f"directory entries changed during the operation ({error}); try again"
                raise PlanAgain(message) from error
            raise
        if isinstance(op, meta.Create):
            leader.spreader.record(op.parent)
        return result

    async def visit(self, leader: ShardLeader, directory: int, name: bytes) -> None:
        """Update the places of an entry's inode in another shard; see `tree_walks`."""
        if txn_plan := await restarting(_plan_visit, leader, directory, name):
            await self._begin(leader, participant.NO_SESSION, 0, txn_plan, b"")

    async def _begin(
        self, leader: ShardLeader, session: int, seq: int, txn_plan: Plan, request_id: bytes
    ) -> OpResult:
        async with leader.freezer.transaction():
            if secondary.is_secondary(leader.group.state):  # since the request was admitted
                raise Unavailable("this site has become a secondary", taken=False)
            number = session.to_bytes(8, "big") + seq.to_bytes(8, "big")
            # the term keeps a later leader's attempts apart from an earlier one's
            where = leader.shard.to_bytes(2, "big") + leader.term.to_bytes(8, "big")
            leader.driven += 1
            txid = number + where + leader.driven.to_bytes(8, "big")
            done = leader.driving[txid] = trio.Event()
            try:
                return await self._drive(leader, txid, session, seq, txn_plan, request_id)
            finally:
                del leader.driving[txid]
                done.set()

    async def _drive(
        self,
        leader: ShardLeader,
        txid: bytes,
        session: int,
        seq: int,
        txn_plan: Plan,
        request_id: bytes,
    ) -> OpResult:
        others = sorted(s for s in txn_plan.steps if s != leader.shard)
        prepared: dict[int, int] = {}
        new = clock = 0
        try:
            for shard in others:
                prepared[shard] = 0
                steps = tuple(txn_plan.steps[shard])
                command = commands.TxnPrepare(
                    txid=txid, coordinator=leader.shard, steps=steps, session=session
                )
                result = await self._command(shard, command)
                assert isinstance(result, results.Prepared)
                prepared[shard] = result.token
                clock = max(clock, result.event_clock)
                new = _fill_new_ino(txn_plan, result) or new
            decided = await participant.decide(
                leader,
                commands.TxnDecide(
                    txid=txid,
                    commit=True,
                    session=session,
                    seq=seq,
                    answer=OpResult(ino=new),
                    steps=tuple(txn_plan.steps.get(leader.shard, ())),
                    request_id=request_id,
                    event_clock=clock,
                    created=new if request_id and leader.level >= levels.RECEIPT_INODES else 0,
                ),
            )
            if isinstance(decided, results.Failed):
                raise _replan(from_wire(decided.error))
            assert isinstance(decided, results.Decided)
            if not decided.commit:
                error = from_wire(decided.error) if decided.error else Unavailable("aborted")
                raise _replan(error)
        except trio.Cancelled as error:
            leader.background(self._abort, leader, txid, prepared, error)
            raise
        except CfsError as error:
            await leader.outliving(self._abort, leader, txid, prepared, error)
            raise
        # Decided: while it leads, this node finishes the parts even if the caller is cancelled.
        attrs = {(leader.shard, i): a for i, a in enumerate(decided.attrs)}
        attrs |= await leader.outliving(self._finish_parts, txid, prepared, decided.event_clock)
        ordered = [a for position in txn_plan.order if (a := attrs.get(position)) is not None]
        # A part that another shard's resolver finished returns no attributes.
        complete = len(ordered) == len(txn_plan.order)
        answer = OpResult(attrs=tuple(ordered) if complete else (), ino=new)
        leader.background(self._forget, leader, txid, others, answer)
        return answer

    async def _finish_parts(
        self, txid: bytes, prepared: dict[int, int], clock: int
    ) -> dict[tuple[int, int], Attr | None]:
        """Commit a cross-shard transaction in every shard that prepared it.

        Returns the attributes by (shard, step).
        """
        attrs: dict[tuple[int, int], Attr | None] = {}
        for shard, token in prepared.items():
            finish = commands.TxnFinish(txid=txid, commit=True, token=token, event_clock=clock)
            finished = await self._command(shard, finish)
            assert isinstance(finished, results.Finished)
            attrs.update({(shard, i): a for i, a in enumerate(finished.attrs)})
        return attrs

    async def _abort(
        self, leader: ShardLeader, txid: bytes, prepared: dict[int, int], cause: BaseException
    ) -> None:
        """Abort a cross-shard transaction in every reachable shard that prepared it.

        Unreachable shards resolve it later.
        """
        LOG.debug("transaction_abort", txid=txid.hex(), cause=str(cause))
        if not prepared:
            return
        with contextlib.suppress(CfsError):
            _, (decided,) = await leader.propose(commands.TxnDecide(txid=txid, commit=False))
            commit = isinstance(decided, results.Decided) and decided.commit
            clock = decided.event_clock if isinstance(decided, results.Decided) else 0
            for shard, token in prepared.items():
                finish = commands.TxnFinish(
                    txid=txid, commit=commit, token=token, event_clock=clock
                )
                await self._command(shard, finish)
            if not commit:
                await self._forget(leader, txid, list(prepared), None)

    async def _forget(
        self, leader: ShardLeader, txid: bytes, others: list[int], answer: OpResult | None
    ) -> None:
        with contextlib.suppress(CfsError):
            await leader.propose(commands.TxnForget(txid=txid, answer=answer))
            for shard in others:
                await self._command(shard, commands.TxnForget(txid=txid))

    async def _command(self, shard: int, command: commands.Command) -> results.Result:
        group = group_of(ShardId(shard))
        try:
            return await self.leaders.command(group, command, timeout_s=STEP_S)
        except Unavailable as error:  # from the shard's state; a missing leader is retried
            raise _replan(error) from error

    # --- resolving abandoned transactions

    async def resolve(self, txid: bytes, coordinator: int, shard: int) -> None:
        """Wait for a transaction's lock in a shard; after a timeout, resolve the transaction."""
        leader = self._leader_of(shard)
        if not txid:
            await trio.sleep(0.01)
            return
        if await participant.wait_unlocked(leader, txid, RESOLVE_AFTER_S):
            return
        await self._finish_here(leader, txid, coordinator)

    async def _finish_here(self, leader: ShardLeader, txid: bytes, coordinator: int) -> None:
        group = group_of(ShardId(coordinator))
        abort = commands.TxnDecide(txid=txid, commit=False)
        decided = await self.leaders.command(group, abort, timeout_s=STEP_S)
        assert isinstance(decided, results.Decided)
        parts = read.open_transactions(leader.group.state)
        token = next((p.token for p in parts if p.txid == txid), 0)
        finish = commands.TxnFinish(
            txid=txid, commit=decided.commit, token=token, event_clock=decided.event_clock
        )
        await participant.finish(leader, finish)
        LOG.info("transaction_resolve", txid=txid.hex(), commit=decided.commit)

    async def recover(self, leader: ShardLeader) -> None:
        """Periodically resolve transactions that their coordinator abandoned."""
        seen: set[bytes] = set()

        async def step() -> None:
            nonlocal seen
            still: set[bytes] = set()
            if not (transactions := read.open_transactions(leader.group.state)):
                await leader.group.changed()
            for open_ in transactions:
                if open_.txid in leader.driving:
                    continue
                if open_.txid not in seen:
                    still.add(open_.txid)
                    continue
                try:
                    await self._recover_one(leader, open_)
                except (Retryable, DeadlineExceeded) as error:
                    LOG.info("transaction_recover_failed", error=str(error))
                    still.add(open_.txid)
            seen = still

        await run_periodically(step, RESOLVE_AFTER_S, wait_first=True)

    async def _recover_one(self, leader: ShardLeader, open_: read.OpenTransaction) -> None:
        if open_.coordinator != leader.shard:
            await self._finish_here(leader, open_.txid, open_.coordinator)
            return
        # The participants are not recorded, so notify every shard; finishing is idempotent.
        result = await participant.decide(leader, commands.TxnDecide(txid=open_.txid, commit=False))
        assert isinstance(result, results.Decided)
        count = max(self._shard_count(), seeding.read_growth(leader.group.state).shard_count)
        others = [s for s in range(count) if s != leader.shard]
        for shard in others:
            finish = commands.TxnFinish(
                txid=open_.txid, commit=result.commit, event_clock=result.event_clock
            )
            await self._command(shard, finish)
        await self._forget(leader, open_.txid, others, None)


class _NamespaceReader:
    """Reads directory entries and inodes from any shard to plan a cross-shard transaction.

    Local reads come from the coordinator's state, remote ones by RPC.

    The requesting session keeps its leases, as it does in the coordinator's own shard. It has
    nothing queued, and a recall would wait in its kernel for this very request.
    """

    def __init__(self, leader: ShardLeader, leaders: Leaders, session: int) -> None:
        self._leader = leader
        self._leaders = leaders
        self._session = session
        self._seen: dict[tuple[int, bytes], int] = {}
        self._parents: dict[int, int] = {}
        """The parent of each directory read while planning the cross-shard transaction."""

    async def lookup(self, parent: int, name: bytes) -> DirectoryEntry | None:
        entry = await self._read_entry(parent, name)
        self._seen[parent, name] = entry.ino if entry is not None else 0
        return entry

    async def changed(self) -> bool:
        """Return whether the metadata read to plan a cross-shard transaction has changed since.

        It rereads every directory entry and directory parent.
        """
        try:
            for (parent, name), ino in self._seen.items():
                entry = await self._read_entry(parent, name)
                if (entry.ino if entry is not None else 0) != ino:
                    return True
            for directory, parent in self._parents.items():
                if shard_of(Ino(directory)) == self._leader.shard:
                    self._check_free(directory)
                if (await self._attr(directory)).parent != parent:
                    return True
        except FsError:
            return True  # it is gone
        return False

    async def wait_for_writers(self, txn_plan: Plan) -> None:
        """Recall the WRITE leases for which a part would wait while an earlier one is prepared."""
        leader = self._leader
        for shard in sorted(txn_plan.steps.keys() - {leader.shard})[1:]:
            for ino in filter(None, inos_of(txn_plan.steps[shard])):
                await self._attr(ino)
        here = inos_of(txn_plan.steps.get(leader.shard, ()))
        await leader.recalls.recall(here, but=self._session, keep=Lease.READ)

    async def _read_entry(self, parent: int, name: bytes) -> DirectoryEntry | None:
        shard = shard_of(Ino(parent))
        if shard == self._leader.shard:
            await rehearse(read.lookup, self._leader.group.state, parent, name)
            self._check_free((parent, name))
            return read.lookup(self._leader.group.state, parent, name)
        request = meta.Lookup(
            shard=shard, session=0, parent=parent, name=name, lease=False, on_behalf=self._session
        )
        reply = await self._leaders.call(group_of(shard), META_LOOKUP, request, timeout_s=STEP_S)
        entry: DirectoryEntry | None = reply.entry
        return entry

    async def attr(self, ino: int) -> Attr:
        attr = await self._attr(ino)
        if stat.S_ISDIR(attr.mode):
            self._parents[ino] = attr.parent
        return attr

    async def _attr(self, ino: int) -> Attr:
        shard = shard_of(Ino(ino))
        if shard == self._leader.shard:
            await rehearse(read.inode, self._leader.group.state, ino)
            try:
                return read.attr(self._leader.group.state, ino)
            except FsError:
                self._check_free(ino)  # a committed entry is visible before its inode exists
                raise
        request = meta.GetAttr(shard=shard, session=0, ino=ino, on_behalf=self._session)
        reply = await self._leaders.call(group_of(shard), META_GETATTR, request, timeout_s=STEP_S)
        attr: Attr = reply.attr
        return attr

    async def places(self, ino: int) -> tuple[commands.Place, ...]:
        shard = shard_of(Ino(ino))
        if shard == self._leader.shard:
            return await restarting(places.read, self._leader.group.state, ino)
        group, query = group_of(shard), queries.encode(GetPlaces(ino))
        request = Internal(group=group, command=query, read=True)
        reply = await self._leaders.call(group, META_INTERNAL, request, timeout_s=STEP_S)
        return msgspec.msgpack.decode(reply.result, type=places.Places).places

    def _check_free(self, target: int | tuple[int, bytes]) -> None:
        """Raise Locked if an unfinished transaction may have changed a directory entry or inode.

        Other shards wait, too.
        """
        if lock := self._leader.locked(target):
            txid, coordinator = lock
            raise Locked(f"a transaction holds {target!r}", txid=txid, coordinator=coordinator)


def _plan_visit(leader: ShardLeader, directory: int, name: bytes) -> Plan | None:
    state = leader.group.state
    entry = entries.find(state, directory, name)
    if entry is None or shard_of(Ino(entry.ino)) == leader.shard:
        return None
    above, txn_plan = places.read(state, directory), Plan()
    txn_plan.add(entry.ino, tree_walks.visit(state, directory, entry), answers=False)
    check = CheckPlaces(directory=directory, places=above, visited=name, ino=entry.ino)
    txn_plan.add(directory, check, answers=False)
    return txn_plan


async def _add_relinks(space: _NamespaceReader, op: Any, home: int, txn_plan: Plan) -> None:
    """Add the steps that follow an operation in subscribed trees. They involve no further shard."""
    changes = [step for steps in txn_plan.steps.values() for step in steps]
    above = {s.parent: await space.places(s.parent) for s in changes if isinstance(s, Attach)}
    for directory, found in above.items():
        txn_plan.add(directory, CheckPlaces(directory=directory, places=found), answers=False)
    for step in watching.relinks(changes, above.__getitem__, getattr(op, "cause", 0)):
        txn_plan.add_in(shard_of(Ino(step.ino)) if step.ino else home, step, answers=False)


async def _hide_annex(kv: Reader, space: _NamespaceReader, op: meta.Unlink, txn_plan: Plan) -> None:
    """Apply the trash's rules for annexes, because the file's own shard cannot see the annex."""
    if chain := await restarting(trash.annex_ancestors, lambda ino: read.inode(kv, ino), op.parent):
        shard, index = txn_plan.order[0]
        step = txn_plan.steps[shard][index]
        assert isinstance(step, Adjust)
        entry = await restarting(trash.annex_entry, kv, chain, await space.attr(step.ino), op.name)
        txn_plan.steps[shard][index] = msgspec.structs.replace(step, thrown_from=entry)


def _is_impossible(op: Any, error: FsError) -> bool:
    """Return whether an error is invalid for an operation, as EEXIST is for a plain rename."""
    plain = isinstance(op, meta.Rename) and not op.flags & NOREPLACE
    return plain and error.errno == errno.EEXIST


def _replan(error: CfsError) -> CfsError:
    """Convert a metadata shard's Unavailable error into a request to plan the transaction again.

    Here Unavailable means a stale plan; the result is `PlanAgain`.
    """
    if type(error) is not Unavailable:
        return error
    return PlanAgain(error.message)


def _fill_new_ino(txn_plan: Plan, prepared: results.Prepared) -> int:
    """Point a cross-shard create's planned directory entry at the newly allocated inode.

    Returns the inode number, or 0.
    """
    new: int = next((i for i in prepared.inos if i), 0)
    if not new:
        return 0
    for steps in txn_plan.steps.values():
        for index, step in enumerate(steps):
            if isinstance(step, Attach) and step.ino == 0:
                steps[index] = msgspec.structs.replace(step, ino=new)
    return new
