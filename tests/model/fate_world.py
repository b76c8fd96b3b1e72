"""Explores every order of the events that decide the fate of one file's uncommitted data.

A program on one client writes the file, with or without a lock, while a rival reads, writes and
locks. The product's code makes the decisions: the file's `Fate`, the client's lease machine, the
shard's records of the lease and the last writer, and the ledger. This module stands in for the
network, the flush and the sessions.

The lock is on the file itself, or on another file in another shard. A shard revokes a lease or a
lock only while the client does not trust it, and the client learns of each loss in a step of its
own before it trusts that shard again.

The world knows what each write was based on and what the rival has seen, and tells the client
nothing of it. No write may overwrite a change of the rival, or appear after the rival has looked
under its lock. No write may be discarded without a rival, or stay undecided. An fsync must fail if
and only if there is a loss to report.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from msgspec.structs import astuple, replace

from cfs.core.errors import FsError
from cfs.core.leases import leader as rules
from cfs.core.leases.client import Action, ClientLease
from cfs.core.leases.fate import Fate, Grant, State, Tenure, Verdict
from cfs.core.ledger import EARLIER, Entry, Ledger, Mode
from cfs.core.meta import last_writer
from cfs.core.meta.records import Holder, Inode
from tests.model.lease_world import WRITE, Value, Violation

CLIENT, RIVAL = 1, 2
FILE, OTHER_FILE = 7, 8
"""The inodes, each of which also stands for its shard."""
PROGRAM, HANDLE, LOCK_HANDLE = 100, 1, 2
HELD, RELEASED, NONE = "held", "released", "none"
"""The lock as the client sees it. A released one is still on record, as under a blanket lock."""
EMPTY = Inode(
    mode=0, nlink=1, uid=0, gid=0, atime_ns=0, mtime_ns=0, ctime_ns=0, btime_ns=0, generation=0
)


class Write(Value):
    """The facts about a write that the shard has not stored."""

    is_locked: bool
    is_outdated: bool = False
    """Whether the rival has changed the file since."""
    is_passed: bool = False
    """Whether the rival has used the file since, while it held the lock."""
    is_exposed: bool = False
    """Whether its program's lock has left the shard's record."""
    is_stored: bool = False


class World(Value, cache_hash=True):
    locked: int
    inherits: bool
    """Whether the writer has inherited the lock, so that its loss does not stop that program."""
    writes_left: int
    rivals_left: int
    faults_left: int

    # the shards
    holder: Holder | None = Holder(CLIENT, 1)
    inode: tuple[int, int, int] = (1, 0, 0)
    """The data version, the last writer, and the version since which it has written."""
    lock_owner: int = CLIENT
    notices: frozenset[str] = frozenset()
    """The losses of which the client has not learned."""

    # the network
    commit: str = ""
    """A commit that is `sent` or `abandoned`, or its reply: `stored` or `stale`."""
    committed_version: int = 0
    """The data version in that reply."""
    grant: tuple[int, ...] = ()
    """The token of an `Acquire`; in its reply, also the data version and `own_since`."""

    # the client
    lease: tuple[Any, ...] = astuple(ClientLease(modes=WRITE))
    newest: int = 1
    floor: int = 0
    untrusted: frozenset[int] = frozenset()
    lock: str = HELD
    fate: tuple[Any, ...] = astuple(Fate())
    base_version: int = 1
    sent: tuple[Write, ...] = ()
    unsent: tuple[Write, ...] = ()
    ledger: tuple[tuple[Entry, int, int, int], ...] = ()
    has_unreported_loss: bool = False

    @property
    def writes(self) -> tuple[Write, ...]:
        return (*self.sent, *self.unsent)

    @property
    def is_leased(self) -> bool:
        return bool(ClientLease(*self.lease).modes & WRITE)

    @property
    def is_flushing(self) -> bool:
        return self.commit not in {"", "abandoned"}

    @property
    def verdict(self) -> Verdict:
        return Fate(*self.fate).verdict(is_leased=self.is_leased)

    def with_fate(self, event: Callable[[Fate], object]) -> World:
        event(fate := Fate(*self.fate))
        return replace(self, fate=astuple(fate))

    def with_lease(self, event: Callable[[ClientLease], object]) -> World:
        event(lease := ClientLease(*self.lease))
        return replace(self, lease=astuple(lease))

    def with_ledger(self, event: Callable[[Ledger], object]) -> tuple[World, bool]:
        """Return the world after a call of the ledger, and whether that has raised no error."""
        entries: list[Any] = []
        ledger = Ledger(lambda *entry: entries.append(entry))
        ledger.opened(HANDLE, FILE, Mode.WRITE)
        ledger.opened(LOCK_HANDLE, self.locked, Mode.WRITE)
        for entry in self.ledger:
            ledger.replay(*entry)
        try:
            event(ledger)
        except FsError:
            return replace(self, ledger=tuple(entries)), False
        return replace(self, ledger=tuple(entries)), True

    def with_writes(self, **facts: bool) -> World:
        def note(writes: tuple[Write, ...]) -> tuple[Write, ...]:
            return tuple(replace(write, **facts) for write in writes)

        return replace(self, sent=note(self.sent), unsent=note(self.unsent))

    def without_lease(self) -> World:
        return self.with_lease(lambda lease: lease.lose(self.newest))


Steps = Iterator[tuple[str, World]]


def explore(start: World) -> tuple[int, set[tuple[State, Verdict]]]:
    """Visit every world within the bounds of `start`. Raises Violation.

    Returns their number, and the states and verdicts that the data had.
    """
    parents: dict[World, tuple[World, str] | None] = {start: None}
    queue, seen = deque([start]), set()
    while queue:
        world = queue.popleft()
        seen.add((Fate(*world.fate).state, world.verdict))
        try:
            following = list(_progress(world))
            _require(bool(following) or not world.writes, "data stays undecided")
            following += [*_program(world), *_rival(world), *_faults(world)]
        except Violation as violation:
            raise Violation("\n".join([*_path(parents, world), str(violation)])) from None
        for step, after in following:
            if after not in parents:
                parents[after] = world, step
                queue.append(after)
    return len(parents), seen


def _require(holds: bool, problem: str) -> None:  # noqa: FBT001
    if not holds:
        raise Violation(problem)


def _path(parents: dict[World, tuple[World, str] | None], world: World) -> list[str]:
    steps = []
    while (parent := parents[world]) is not None:
        world, step = parent
        steps.append(step)
    return steps[::-1]


# --- the program


def _program(world: World) -> Steps:
    is_trusted = not world.untrusted & {FILE, world.locked if world.lock == HELD else FILE}
    if world.writes_left and is_trusted and ClientLease(*world.lease).is_writable:
        yield "write", _write(replace(world, writes_left=world.writes_left - 1))
    if world.lock == HELD and world.locked not in world.untrusted:
        yield "unlock", replace(world, lock=RELEASED)
    if not world.writes:
        after, succeeds = world.with_ledger(lambda ledger: ledger.check_fsync(HANDLE, FILE))
        _require(not (succeeds and world.has_unreported_loss), "an fsync hides a loss")
        _require(succeeds or world.has_unreported_loss, "an fsync fails without a loss")
        yield "fsync", replace(after, has_unreported_loss=False)


def _write(world: World) -> World:
    def check(ledger: Ledger) -> None:
        ledger.check_program(PROGRAM)
        ledger.check_write(HANDLE)

    after, is_allowed = world.with_ledger(check)
    if not is_allowed:
        return after
    is_locked = world.lock == HELD
    locks = (FILE,) if is_locked and world.locked == FILE else ()
    tenure = Tenure(frozenset({world.locked} if is_locked and not world.inherits else ()))
    after = after.with_fate(lambda fate: fate.write(PROGRAM, locks, tenure))
    write = Write(is_locked, is_exposed="lock" in world.notices)
    return replace(after, unsent=tuple(sorted({*after.unsent, write})))


# --- the client and the shards


def _progress(world: World) -> Steps:
    """Yield the steps that the client and the shards take of their own accord."""
    yield from _flushing(world)
    yield from _acquiring(world)
    yield from _returning(world)
    if world.lock == RELEASED and world.locked not in world.untrusted:
        after = _expose(replace(world, lock=NONE, lock_owner=0))
        after = after.with_fate(lambda fate: fate.locks_ended(world.locked, _holders(world)))
        yield "the lock is handed back", after
    if ClientLease(*world.lease).recalled and not (world.is_leased and world.writes):
        after = world.with_lease(
            lambda lease: lease.surrender(world.newest, world.floor, downgrades=False)
        )
        after = after.with_lease(lambda lease: lease.answer(world.newest))
        yield "the recall is answered", replace(after, holder=None)


def _holders(world: World) -> tuple[int, ...]:
    return () if world.inherits else (PROGRAM,)


def _expose(world: World) -> World:
    return world.with_writes(is_exposed=True)


def _flushing(world: World) -> Steps:
    may_send = world.writes and not world.commit and FILE not in world.untrusted
    if may_send and world.verdict is Verdict.STORE:
        after = replace(world, commit="sent", sent=tuple(sorted({*world.writes})), unsent=())
        yield "send", after.with_fate(Fate.send)
    elif world.commit in {"sent", "abandoned"}:
        is_awaited = world.commit == "sent"
        if world.holder is not None:
            yield "apply", replace(_apply(world), commit="stored" * is_awaited)
        else:
            yield "refuse", replace(world, commit="stale" * is_awaited)
    elif world.commit == "stored":
        after = replace(world, commit="", sent=(), base_version=world.committed_version)
        yield "the commit is answered", after.with_fate(Fate.stored if after.unsent else Fate.clean)
    elif world.commit == "stale":
        yield "the refusal arrives", replace(world, commit="").without_lease()


def _apply(world: World) -> World:
    for write in world.sent:
        _require(not write.is_outdated, "a write overwrites a change of the rival")
        _require(
            write.is_stored or not (write.is_locked and write.is_passed),
            "a write appears under the rival's lock",
        )
    after = _changed(world, CLIENT)
    sent = tuple(replace(write, is_stored=True) for write in world.sent)
    return replace(after, sent=sent, committed_version=after.inode[0])


def _changed(world: World, session: int) -> World:
    inode = last_writer.changing(_inode(world), session)
    return replace(world, inode=(inode.data_version + 1, inode.writer, inode.writer_since))


def _inode(world: World) -> Inode:
    version, writer, since = world.inode
    return replace(EMPTY, data_version=version, writer=writer, writer_since=since)


def _acquiring(world: World) -> Steps:
    lease = ClientLease(*world.lease)
    if not world.grant:
        is_wanted = world.writes or world.writes_left
        is_ready = not (world.commit or world.untrusted or world.is_leased or lease.recalled)
        if is_wanted and is_ready and lease.acquire() is Action.SEND:
            token = world.newest + 1
            yield "acquire", replace(world, lease=astuple(lease), newest=token, grant=(token,))
    elif len(world.grant) == 1:
        if FILE not in world.untrusted and not lease.recalled:
            (token,), own_since = world.grant, last_writer.own_since(_inode(world), CLIENT)
            holder = rules.acquired(world.holder, CLIENT, token)
            yield "grant", replace(world, holder=holder, grant=(token, world.inode[0], own_since))
    elif lease.judge(world.grant[0], world.floor, WRITE) is not Action.WAIT:
        yield "the grant arrives", _granted(replace(world, grant=()), *world.grant)


def _granted(world: World, token: int, version: int, own_since: int) -> World:
    fate, lease = Fate(*world.fate), ClientLease(*world.lease)
    lease.acquire_ended()
    is_guarded = world.lock != NONE and fate.is_under(world.locked, _holders(world))
    grant = Grant(
        base_version=world.base_version,
        data_version=version,
        own_since=own_since or version,
        is_permitted=True,
        knows_locks=not (is_guarded and world.locked in world.untrusted),
    )
    verdict = fate.granted(grant) if world.writes else Verdict.STORE
    if (
        verdict is Verdict.WAIT
        or lease.granted(token, world.floor, WRITE, world.newest) is not Action.CACHE
    ):
        return replace(world, lease=astuple(lease))
    world = replace(world, lease=astuple(lease), base_version=version)
    return _discard(world) if verdict is Verdict.DISCARD else world


def _discard(world: World) -> World:
    is_needed = any(w.is_outdated or (w.is_exposed and w.is_locked) for w in world.writes)
    _require(is_needed, "data is discarded without a rival")
    world, _ = world.with_ledger(lambda ledger: ledger.lost(FILE, EARLIER))
    return replace(world.with_fate(Fate.clean), sent=(), unsent=(), has_unreported_loss=True)


def _returning(world: World) -> Steps:
    if "lease" in world.notices:
        after = replace(world, notices=world.notices - {"lease"})
        yield "the client learns of its lease", after.without_lease()
    if "lock" in world.notices:
        yield (
            "the client learns of its lock",
            _lose_lock(replace(world, notices=world.notices - {"lock"})),
        )
    for shard in world.untrusted:
        if not world.notices & {
            name for name, at in (("lease", FILE), ("lock", world.locked)) if at == shard
        }:
            floor = world.newest if shard == FILE else world.floor
            yield (
                f"the client trusts shard {shard}",
                replace(world, untrusted=world.untrusted - {shard}, floor=floor),
            )


def _lose_lock(world: World) -> World:
    """Do as `LockTable._lose`, with the callbacks that it makes."""

    def stop(ledger: Ledger) -> None:
        ledger.fence(LOCK_HANDLE)
        ledger.stop(PROGRAM, LOCK_HANDLE)

    world = world.with_fate(lambda fate: fate.locks_lost(world.locked))
    world = world.with_fate(lambda fate: fate.locks_ended(world.locked, _holders(world)))
    if world.lock == HELD and not world.inherits:
        world = world.with_ledger(stop)[0]
        world = world.with_fate(lambda fate: fate.holder_stopped(PROGRAM, world.locked))
    world = replace(world, lock=NONE)
    return world.without_lease() if world.verdict is Verdict.DISCARD else world


# --- the rival and the faults


def _rival(world: World) -> Steps:
    if not world.rivals_left:
        return
    spent = replace(world, rivals_left=world.rivals_left - 1)
    if world.holder is None:
        seen = spent.with_writes(is_passed=True) if world.lock_owner == RIVAL else spent
        yield "the rival reads", seen
        yield "the rival writes", _changed(seen.with_writes(is_outdated=True), RIVAL)
    elif FILE in world.untrusted:
        yield "the lease is revoked", _revoke_lease(spent)
    elif not ClientLease(*world.lease).recalled:
        yield "recall", spent.with_lease(lambda lease: lease.recall(world.newest, writes=True))
    is_kept = world.locked == FILE and world.holder is not None
    if world.lock_owner == CLIENT and world.locked in world.untrusted:
        after = _expose(replace(spent, lock_owner=RIVAL, notices=world.notices | {"lock"}))
        yield "the lock is revoked", _revoke_lease(after) if is_kept else after
    elif not world.lock_owner and not is_kept:
        yield "the rival locks", replace(spent, lock_owner=RIVAL)


def _revoke_lease(world: World) -> World:
    return replace(world, holder=None, notices=world.notices | {"lease"})


def _faults(world: World) -> Steps:
    if not world.faults_left:
        return
    spent = replace(world, faults_left=world.faults_left - 1)
    for shards in ({FILE}, {world.locked}, {FILE, world.locked}):
        yield (
            f"stall in shards {sorted(shards)}",
            replace(spent, untrusted=world.untrusted | shards),
        )
    if world.is_flushing:
        commit = "abandoned" if world.commit == "sent" else ""
        yield "the flush times out", replace(spent, commit=commit)
