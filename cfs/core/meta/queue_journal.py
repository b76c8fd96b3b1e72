"""Validation and replay of queue journals, which hold synced changes of delegated directories.

A record's operations have their sequence numbers, so its replay and the client's own request are
retries of each other. A record is *live* until its last number is answered or acknowledged, or its
session loses a lease. The leader replays it before such a loss.

No replica checks the operations when it takes a record. The client has checked them under its
leases, and the replay refuses any that those leases do not cover. `docs/design/journals.md` lists
why nothing else refuses one.
"""

from __future__ import annotations

import errno
import stat
from collections.abc import Iterable, Iterator

import msgspec

from cfs.core.api.journal import OPERATIONS_MAX, JournalId, Operations
from cfs.core.api.meta import ClientOp, Create, Link, Refusal, Rename, Rmdir, Unlink
from cfs.core.api.volumes import DIRECTORY
from cfs.core.errors import Locked
from cfs.core.ids import DEFAULT_VOLUME, ROOT_INO
from cfs.core.kv import Reader
from cfs.core.meta import entries, leases, locks, read, secondary, sessions
from cfs.core.meta.commands import ClientOps, ReplayQueue
from cfs.core.meta.conflict import touched
from cfs.core.meta.draft import Draft
from cfs.core.meta.operations import OPERATIONS
from cfs.core.meta.results import QueueReplayed

_SEQUENCE_END = 1 << 62
_UNLEASED = Refusal(errno=errno.ESTALE, message="no lease covers this journaled operation")


def may_hold(op: ClientOp) -> bool:
    """Return whether an operation changes only names, and needs no check by the leader."""
    if not isinstance(op, Create | Link | Rename | Rmdir | Unlink):
        return False
    if op.request_id or (isinstance(op, Create | Rmdir) and op.volume):
        return False
    return (ROOT_INO, DIRECTORY) not in OPERATIONS[type(op)].names(op)


def is_valid(journal: JournalId, body: Operations) -> bool:
    """Return whether a record's operations fit its journal."""
    first, stop = journal.first_seq, body.first_seq + len(body.ops)
    fits = 0 < first <= body.first_seq < stop <= first + OPERATIONS_MAX < _SEQUENCE_END
    return journal.is_queue and fits


def is_open(kv: Reader, journal: JournalId, revocations: int | None = None) -> bool:
    """Return whether a journal's session lasts, and has lost no lease since `revocations`."""
    session = sessions.find(kv, journal.session)
    if session is None or not session.open or session.opened_hlc != journal.opened:
        return False
    is_informed = revocations is None or session.revocations <= revocations
    return is_informed and not secondary.is_secondary(kv)


def is_live(kv: Reader, journal: JournalId, body: Operations) -> bool:
    """Return whether a record has an operation that is still to be applied."""
    return (
        is_valid(journal, body)
        and is_open(kv, journal, body.revocations)
        and sessions.is_open(kv, journal.session, body.first_seq + len(body.ops) - 1)
    )


def has_quotas(kv: Reader) -> bool:
    """Return whether a quota was ever announced to the shard, which then takes no records."""
    totals = read.totals(kv)
    return bool(totals.limits or totals.quota_term)


def replays(
    kv: Reader, records: Iterable[tuple[JournalId, Operations]], bytes_max: int
) -> Iterator[ReplayQueue]:
    """Yield a command for each journal with live records, up to the first gap.

    Records after a gap were never durable.
    """
    journals: dict[JournalId, dict[int, Operations]] = {}
    for journal, body in records:
        if is_live(kv, journal, body):
            journals.setdefault(journal, {})[body.first_seq] = body
    for journal, bodies in sorted(journals.items(), key=lambda item: item[0].first_seq):
        first, size = min(bodies), 0
        ops: list[ClientOp] = []
        while (following := bodies.get(first + len(ops))) is not None:
            size += len(msgspec.msgpack.encode(following))
            if size > bytes_max:
                break
            ops += following.ops
        numbers = range(first, first + len(ops))
        due = next((seq for seq in numbers if sessions.is_open(kv, journal.session, seq)), None)
        if due is not None and _follows_on(kv, journal, due):
            whole = msgspec.structs.replace(bodies[first], ops=tuple(ops))
            yield ReplayQueue(journal=journal, operations=whole)


def replay(draft: Draft, command: ReplayQueue) -> QueueReplayed:
    """Apply a journal's operations in order, and store their replies for the client."""
    journal, body = command.journal, command.operations
    orphans: list[int] = []
    ops = body.ops if is_live(draft, journal, body) else ()
    for seq, op in enumerate(ops, body.first_seq):
        if not sessions.is_open(draft, journal.session, seq):
            continue
        if not _follows_on(draft, journal, seq):
            break
        try:
            checked = op if _is_leased(draft, journal.session, op) else _UNLEASED
        except Locked:
            return QueueReplayed(orphans=tuple(orphans), is_blocked=True)
        request = ClientOps(
            session=journal.session, first_seq=seq, acked=0, ops=(checked,), volume=DEFAULT_VOLUME
        )
        (result,) = sessions.run(draft, request)
        if result.error is not None and sessions.is_open(draft, journal.session, seq):
            return QueueReplayed(orphans=tuple(orphans), is_blocked=True)
        orphans += (attr.ino for attr in result.attrs if not attr.nlink)
    return QueueReplayed(orphans=tuple(orphans), is_blocked=False)


def _follows_on(kv: Reader, journal: JournalId, seq: int) -> bool:
    """Return whether an operation is its journal's first, or the one before it has succeeded."""
    if seq == journal.first_seq:
        return True
    before = sessions.answer(kv, journal.session, seq - 1)
    if before is None:
        return not sessions.is_open(kv, journal.session, seq - 1)
    return before.error is None


def _is_leased(draft: Draft, session: int, op: ClientOp) -> bool:
    """Return whether the session holds WRITE on all that an operation changes.

    Raises `Locked` while the state lacks the outcome of a transaction, which the client may know.
    """
    row = OPERATIONS[type(op)]
    if not may_hold(op) or not all(map(draft.is_local, row.reaches(op))):
        return False
    for name in row.names(op):
        locks.check_name_free(draft, *name)
    for name in row.ends(op):
        if (slot := entries.find(draft, *name)) is not None and slot.kind == stat.S_IFDIR:
            locks.check_removable(draft, slot.ino)
    return all(leases.holder(draft, ino) == session for ino in touched(draft, op).inos)
